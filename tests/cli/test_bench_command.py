"""``shardraft bench``: its limits and its report, and runs against real clusters."""

import json
import os
import re
import shlex
import signal
import subprocess
from collections import Counter
from contextlib import contextmanager, suppress
from multiprocessing import Pipe
from types import SimpleNamespace

import attrs
import pytest

from shardraft import testing
from shardraft.benchmark.load import Measurement
from shardraft.benchmark.processes import run_step
from shardraft.benchmark.workloads import VALUE_HEADER, WORKLOADS
from shardraft.cli import bench, bench_report, deleting, main
from shardraft.platform.processes import usable_cores
from shardraft_router.blocking import open_router
from tests.benchmark.test_measuring import SETTINGS
from tests.dev_cluster import SHARDRAFT, dev_cluster
from tests.eventually import eventually

SHORT = ("bench", "--duration=0.05", "--keys=60", "--in-flight=2", "--processes=1", "--timeout=60")
OTHER_KEYS = {b"a": b"1", b"shardraft-bench": b"2", b"z": b"3"}


@pytest.fixture(scope="module")
def dev(tmp_path_factory):
    with dev_cluster(tmp_path_factory.mktemp("bench"), "--shards=2", "--learners=1", "--http-tunnel") as running:
        yield running


@pytest.fixture
def router(dev):
    """Also checks that the test leaves no key of the benchmark, and changes no other key."""
    with open_router(dev.endpoints, timeout_seconds=60) as opened:
        revisions = opened.put_many(OTHER_KEYS)
        yield opened
        assert dict(opened.scan()) == OTHER_KEYS
        assert {key: opened.read(key).revision for key in OTHER_KEYS} == revisions


@contextmanager
def running_puts(dev, router, *options):
    """Start the benchmark, and yield its process once it has overwritten a key."""
    command = [*SHARDRAFT, *SHORT, "--yes", "--json", "--workloads=put", "--rate=50", *options]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, env=dev.environment, text=True, start_new_session=True, **pipes) as process:
        try:
            eventually(lambda: any(VALUE_HEADER.unpack_from(v)[1] for _, v in router.scan(prefix="shardraft-bench-")))
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (f"--keys={bench.KEYS_MAX + 1}", "--keys"),
        (f"--duration={bench.DURATION_SECONDS_MAX + 1}", "--duration"),
        (f"--in-flight={bench.IN_FLIGHT_MAX + 1}", "--in-flight"),
        (f"--processes={bench.PROCESSES_MAX + 1}", "--processes"),
        (f"--workloads=put --keys=1024 --value-bytes={bench.STORED_BYTES_MAX // 1024}", "the limit is 1 GiB"),
        ("--duration=nan", "--duration"),
        ("--keys=10 --processes=2", "raise --keys"),
        ("--workloads=put,puts", "stale-get"),
    ],
)
def test_invalid_options_are_refused(options, message, cluster, capsys):
    assert main.run(["bench", "--endpoint", cluster.endpoints[0], *options.split()]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    ("fields", "codes"),
    [
        ({}, set()),
        ({"cpu_share": bench_report.CPU_BOUND_SHARE}, {"client_cpu"}),
        ({"unsent_calls": 2}, {"rate_missed"}),
        ({"accesses_by_shard": Counter({3: 100})}, {"one_shard"}),
    ],
)
def test_the_notes_name_what_limited_the_run(fields, codes, monkeypatch, capsys):
    monkeypatch.setattr(bench_report, "usable_cores", lambda: 1)
    report = bench_report.Report(attrs.evolve(SETTINGS, in_flight={"put": 1}), {1: "host:1"}, {}, as_json=True)
    report.add("put", Measurement(calls=100, seconds=1, **fields), {})
    report.finish(0)
    value = json.loads(capsys.readouterr().out)
    assert {note["code"] for note in value["notes"]} == codes | (
        {"plain_client"} if "plain" in value["build"] else set()
    )
    assert value["workloads"][0]["hosts"] == [{"id": 1, "role": "host", "requests": None}]


@pytest.mark.parametrize(("processes", "has_note"), [(1, False), (2, True)])
def test_a_note_says_that_the_processes_outnumber_their_cores(processes, has_note, monkeypatch, capsys):
    monkeypatch.setattr(bench_report, "usable_cores", lambda: 1)
    settings = attrs.evolve(SETTINGS, in_flight={"put": 1}, processes=processes)
    report = bench_report.Report(settings, {1: "host:1"}, {}, as_json=False)
    report.add("put", Measurement(calls=100, seconds=1, cpu_share=0.4), {})
    report.finish(0)
    assert ("note: The client ran 2 processes on 1 core," in capsys.readouterr().out) is has_note


@pytest.mark.parametrize(
    ("files", "cores"),
    [
        ({"slice/cpu.max": "25000 50000", "slice/unit/cpu.max": "max 100000"}, 0.5),
        ({"cpu,cpuacct/cpu.cfs_quota_us": "25000", "cpu,cpuacct/cpu.cfs_period_us": "100000"}, 0.25),
        ({"cpu,cpuacct/cpu.cfs_quota_us": "-1", "cpu,cpuacct/cpu.cfs_period_us": "100000"}, 3),
    ],
)
def test_the_affinity_and_the_quota_of_a_control_group_bound_the_cores(files, cores, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _pid: {0, 2, 5}, raising=False)
    groups = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in {"proc/self/cgroup": "1:cpu,cpuacct:/unit\n0::/slice/unit", **groups}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert usable_cores(tmp_path) == cores


def status_with(*shards, tier=0, **gauges):
    return SimpleNamespace(tier=tier, shards=[SimpleNamespace(shard=each) for each in shards], counters=gauges.items())


def test_the_warning_compares_the_share_of_each_process_with_its_quota_and_disk():
    statuses = {
        1: status_with(1, state_used_bytes=100, state_limit_bytes=700, disk_data_bytes=100, disk_limit_bytes=700),
        2: status_with(1, 2, state_used_bytes=100, state_limit_bytes=700),
        3: status_with(2, disk_data_bytes=100, disk_limit_bytes=400),
        4: status_with(1, 2),
        101: status_with(1, 2, tier=1, state_used_bytes=900, state_limit_bytes=800, state_quota_bytes=9000),
    }
    assert list(bench_report.shortages(statuses, {1: 500, 2: 500}, is_dev=False)) == [
        "host 2 needs up to 1,000 B, and has 600 B left in its quota (state_bytes_max)",
        "host 3 needs up to 500 B, and has 300 B left on its disk",
        "learner 101 needs up to 1,000 B, and has 0 B left in its quota (state_bytes_max)",
    ]


def test_all_copies_of_a_dev_cluster_must_fit_one_disk():
    statuses = dict.fromkeys((1, 2), status_with(1, disk_data_bytes=0, disk_limit_bytes=900))
    assert list(bench_report.shortages(statuses, {1: 500}, is_dev=False)) == []
    assert list(bench_report.shortages(statuses, {1: 500}, is_dev=True)) == [
        "the cluster needs up to 1,000 B, and has 900 B left on its disk"
    ]


@pytest.mark.slow
def test_the_warning_about_space_precedes_the_confirmation():
    with testing.cluster(hosts=1, config={"limits": {"state_bytes_max": 64 << 20}}) as small:
        command = [*SHARDRAFT, "bench", "--workloads=put", "--endpoint", small.endpoint, "--timeout=60"]
        fitting, too_large = (
            subprocess.run([*command, size], stdin=subprocess.DEVNULL, capture_output=True, text=True).stderr
            for size in ("--value-bytes=100", "--value-bytes=10000")
        )
    assert "logs need disk space too" in fitting
    assert "warning" not in fitting
    assert re.search(r"(?s)warning: .*host 1 needs up to 95.8 MiB.*state_bytes_max.*nothing was written", too_large)


@pytest.mark.slow
@pytest.mark.replaces_code
@pytest.mark.parametrize(("has_terminal", "exit_code"), [(True, 1), (False, 0)])
def test_after_a_warning_about_space_a_dev_cluster_asks_in_a_terminal(dev, has_terminal, exit_code, monkeypatch):
    monkeypatch.setattr(bench, "is_dev_cluster", lambda *_: True)
    monkeypatch.setattr(bench, "shortages", lambda *_, **__: ["too little space"])
    monkeypatch.setattr(os, "isatty", lambda descriptor: has_terminal and descriptor == 0)
    monkeypatch.setattr(bench.click, "confirm", lambda *_, **__: False)
    assert main.run([*SHORT, "--workloads", "get", "--endpoint", ",".join(dev.endpoints)]) == exit_code


@pytest.mark.replaces_code
@pytest.mark.parametrize(("cores", "processes"), [(0.5, 1), (2, 2), (6, 3)])
def test_the_default_number_of_processes_follows_the_usable_cores(cores, processes, monkeypatch):
    monkeypatch.setattr(bench, "usable_cores", lambda: cores)
    monkeypatch.setattr(os, "cpu_count", lambda: 6)
    options = bench.bench_command.make_context("bench", []).params
    assert bench._settings(SimpleNamespace(endpoints=(), timeout_seconds=1), options).processes == processes


@pytest.mark.replaces_code
def test_an_interrupted_cleanup_counts_the_keys_of_both_attempts(monkeypatch):
    def delete_prefix(_router, _prefix, progress):
        monkeypatch.setattr(bench, "_delete_prefix", lambda *_: 5)
        progress.update(3)
        raise KeyboardInterrupt

    monkeypatch.setattr(bench, "_delete_prefix", delete_prefix)
    assert bench._delete_keys(None, b"prefix/") == 8


@pytest.mark.slow
@pytest.mark.replaces_code
def test_creating_and_deleting_the_keys_shows_progress(dev, router, monkeypatch, capsys):
    monkeypatch.setattr(deleting, "PROGRESS_LINE_SECONDS", 0)
    options = ["--yes", "--workloads=get,list", "--processes=2", "--endpoint", ",".join(dev.endpoints)]
    assert main.run([*SHORT, *options]) == 0
    lines = re.findall(r"(\w+) (\d+) keys so far", capsys.readouterr().err)
    # The reports of the two processes may arrive together.
    assert [count for verb, count in lines if verb == "created"] in (["30", "60"], ["60"])
    assert lines[-1] == ("deleted", "60")


def test_a_step_reports_the_keys_that_all_processes_have_created_so_far():
    (first, first_child), (second, second_child) = Pipe(), Pipe()
    counts = []
    with first, first_child, second, second_child:
        for message in (30, Measurement()):
            first_child.send(message)
        for message in (20, 10, Measurement()):
            second_child.send(message)
        run_step([first, second], lambda _seconds, keys: counts.append(keys))
    assert counts == [50, 60, 60]


@pytest.mark.slow
@pytest.mark.replaces_code
def test_a_failure_to_print_the_progress_does_not_prevent_the_cleanup(router, monkeypatch):
    def write(_text):
        raise BrokenPipeError

    router.put("shardraft-bench-0/key", b"value")
    with monkeypatch.context() as patch:
        patch.setattr(deleting, "PROGRESS_LINE_SECONDS", 0)
        patch.setattr("sys.stderr", SimpleNamespace(isatty=lambda: False, write=write))
        assert bench._delete_keys(router, b"shardraft-bench-0/") == 1


def test_the_requests_of_a_restarted_or_unreachable_host_are_unknown():
    def status(uptime_ms, requests):
        return SimpleNamespace(uptime_ms=uptime_ms, counters=[("read_requests_total", requests)])

    before = dict.fromkeys((1, 2, 3), status(100, 5))
    assert bench_report.requests_between(before, {1: status(200, 9), 2: status(50, 9)}) == {1: 4}


@pytest.mark.slow
def test_only_the_default_dev_cluster_needs_no_confirmation(dev, router, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    refused = dev.shardraft(*SHORT)
    assert (refused.returncode, refused.stdout) == (2, b"")
    for text in (dev.endpoints[0], "Other clients will slow down", "watches and archives", "give --yes"):
        assert text in refused.stderr.decode()
    (tmp_path / "shardraft").mkdir()
    (tmp_path / "shardraft/dev").symlink_to(dev.data_dir)
    done = dev.shardraft(*SHORT, "--processes=2")
    assert done.returncode == 0, done.stderr
    for workload in WORKLOADS.values():
        assert re.search(rf"\n{workload.description} +4 +[\d,]+( +[\d,.]+ ms){{2}} +0 ", done.stdout.decode())
    assert b"\nhost 3 " in done.stdout


@pytest.mark.slow
def test_a_run_through_a_tunnel(dev, router):
    done = dev.shardraft(*SHORT, "--yes", "--json", f"--endpoint=http://{dev.ready_info['http']}")
    assert done.returncode == 0, done.stderr
    assert [each["name"] for each in json.loads(done.stdout)["workloads"] if each["calls"]] == list(WORKLOADS)


@pytest.mark.slow
def test_a_certificate_that_is_limited_to_a_prefix(tmp_path):
    with dev_cluster(tmp_path, "--tls", "--hosts=1", "--shards=1", "--learners=0", "--no-http") as dev:
        authority = dev.data_dir / "certificates"
        main.run(["certificates", "client", "shop", "--role=write", "--prefix=shop/", f"--dir={authority}"])
        command = (*SHORT, "--yes", f"--certificates={authority / 'shop'}")
        assert b"give --prefix" in dev.shardraft(*command).stderr
        done = dev.shardraft(*command, "--prefix=shop/")
    assert done.returncode == 0, done.stderr
    assert b"All keys were in shard 1" in done.stdout


@pytest.mark.slow
@pytest.mark.replaces_code
def test_a_run_outlasts_a_killed_host(dev, router, monkeypatch):
    victims = [dev.pids[0]]

    def run_step_and_kill(*arguments):
        result = run_step(*arguments)
        if victims:
            os.kill(victims.pop(), signal.SIGKILL)
        return result

    monkeypatch.setattr(bench, "run_step", run_step_and_kill)
    assert main.run([*SHORT, "--yes", "--endpoint", ",".join(dev.endpoints)]) == 0


@pytest.mark.slow
@pytest.mark.replaces_code
def test_a_wrong_value_gives_a_nonzero_exit_code(dev, router, monkeypatch, capsys):
    def run_step_and_overwrite(*arguments):
        result = run_step(*arguments)
        router.put_many({key: b"wrong" for key, _ in router.scan(prefix="shardraft-bench-")})
        return result

    monkeypatch.setattr(bench, "run_step", run_step_and_overwrite)
    assert main.run([*SHORT, "--yes", "--workloads=get", "--endpoint", ",".join(dev.endpoints)]) == 1
    assert "wrong values, first at shardraft-bench-" in capsys.readouterr().err


@pytest.mark.slow
def test_ctrl_c_deletes_the_keys(dev, router):
    with running_puts(dev, router, "--duration=1h", "--rate=100000") as process:
        os.killpg(process.pid, signal.SIGINT)
        output, errors = process.communicate()
    assert (process.returncode, json.loads(output)["complete"]) == (130, False)
    assert "Traceback" not in errors


@pytest.mark.slow
def test_after_a_kill_the_load_stops_and_the_printed_command_deletes_the_keys(dev, router):
    with running_puts(dev, router, "--duration=1h") as process:
        process.kill()
        _, errors = process.communicate()  # This also waits for the client process, which shares the pipes.
    assert dev.shardraft(*shlex.split(re.search(r"shardraft (delete .*)", errors)[1])).stdout == b"deleted 60 keys\n"
