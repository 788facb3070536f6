"""A real learner with parts, with and without its supervisor."""

from contextlib import ExitStack, closing
from http.client import HTTPConnection
from itertools import islice

import pytest

from shardraft.cli import main
from shardraft.types import Endpoint
from shardraft_router import Stale, StatusReply
from shardraft_router.blocking import open_router
from tests.eventually import eventually
from tests.gateway.calling import Caller
from tests.ports import reserve_ports
from tests.process.server_process import ServerProcess

pytestmark = pytest.mark.slow

ITEMS = {b"%d-key" % number: b"%d" % number for number in range(20)}


def test_one_address_leads_to_all_data_after_a_restart_without_the_voters(tmp_path, capsys):
    voter, first, second, _, http = (Endpoint("127.0.0.1", port) for port in reserve_ports(5))

    def started(process):
        stack.callback(process.destroy)
        process.start()
        return process

    def learner(*options):
        return started(ServerProcess("learner", 101, first, tmp_path / "learner", f"--parent={voter}", *options))

    with ExitStack() as stack:
        host = started(ServerProcess("host", 1, voter, tmp_path / "host", f"--peer=1={voter}", "--shards=2"))
        assert learner("--part=3/3").exit_code() == 2
        with open_router(str(voter), timeout_seconds=30) as router:
            router.put_many(ITEMS)
            supervisor = learner("--processes=2")
            supervisor.wait_for_event("all-processes-ready")
            eventually(lambda: [each.lag_entries for each in router.admin.view().learners] == [0, 0])
            eventually(lambda: router.admin.health().verdict == "healthy")
        assert (supervisor.stop(), host.stop()) == (0, 0)
        assert main.run(["shrink", f"--data-dir={supervisor.data_dir}"]) == 0
        assert "learner-1101: state" in capsys.readouterr().out
        learner("--part=1/2")
        learner("--part=2/2", f"--http={http}")
        with open_router(str(second), timeout_seconds=30) as router:
            readings = {key: router.read(key, policy=Stale()) for key in ITEMS}
            assert {key: each.value for key, each in readings.items()} == ITEMS
            assert {each.served_by for each in readings.values()} == {str(first), str(second)}
            assert len(list(router.scan(prefix=b"", policy=Stale()))) == len(ITEMS)
            statuses = [each for each in router.status() if isinstance(each, StatusReply)]
            assert {each.host: [held.shard for held in each.shards] for each in statuses} == {101: [1], 1101: [2]}
        with open_router(str(second), timeout_seconds=30) as router:
            assert [each.host for each in router.admin.view().learners] == [101, 1101]
        with closing(HTTPConnection(http.host, http.port, timeout=30)) as gateway:
            for key, value in ITEMS.items():
                gateway.request("GET", f"/v1/kv/{key.decode()}?policy=stale")
                assert gateway.getresponse().read() == value
        assert main.run(["backup", "--stale", str(tmp_path / "backup"), f"--endpoint={second}"]) == 0


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("down", "directory", "options"), [(101, ".", ["--http-processes=2"]), (1101, "learner-1101", [])]
)
def test_a_part_in_a_crash_loop_is_named_and_the_gateway_serves_the_other(tmp_path, capsys, down, directory, options):
    voter, first, second, http = (Endpoint("127.0.0.1", port) for port in reserve_ports(4))
    host = ServerProcess("host", 1, voter, tmp_path / "host", f"--peer=1={voter}", "--shards=2")
    options = [f"--parent={voter}", "--processes=2", f"--http={http}", "--http-tunnel", *options]
    learner = ServerProcess("learner", 101, first, tmp_path / "learner", *options)
    running, endpoint = (1101, second) if down == 101 else (101, first)
    call, url = Caller(http.port), f"http://{http}"
    with ExitStack() as stack:
        for process in (host, learner):
            stack.callback(process.destroy)
            process.start()
        with open_router(str(voter), timeout_seconds=30) as router:
            router.put_many(ITEMS)
            eventually(lambda: [each.lag_entries for each in router.admin.view().learners] == [0, 0])
            eventually(lambda: router.admin.health().verdict == "healthy")
            router.prefer(str(endpoint))
            key = eventually(lambda: [k for k in ITEMS if router.read(k, policy=Stale()).served_by == str(endpoint)])[0]
        assert learner.stop() == 0
        (learner.data_dir / directory / "state").rename(tmp_path / "damaged")
        learner.start()
        with open_router(str(voter), timeout_seconds=30) as router:
            eventually(lambda: [each.parent for each in router.admin.view().learners] == [1])
            assert [each.host for each in router.admin.view().unreachable] == [down]
            assert (down,) in [each.hosts for each in router.admin.health().findings]
        assert main.run(["tree", f"--endpoint={voter}"]) == 0
        assert f"2 parts, part {down} down" in capsys.readouterr().out
        eventually(lambda: call("GET", "/readyz").status == 200)
        assert f"{first if down == 101 else second} does not answer".encode() in call("GET", "/readyz").body
        check_watches_deliver_all_shards(call, url)
        assert learner.stop() in (0, 1)  # The damaged part may be in the middle of a start, which then fails.
        assert host.stop() == 0
        learner.start()
        learner.wait_for_event("started", host=running)
        assert call("GET", f"/v1/kv/{key.decode()}?policy=stale").body == ITEMS[key]
        assert f'shardraft_ready{{host="{running}"}}'.encode() in call("GET", "/metrics").body
        assert [each["id"] for each in call("GET", "/v1/tree").json["parts"] if each["state"] == "down"] == [down]
        assert [each["id"] for each in call("GET", "/v1/status").json["learners"]] == [running]
        with open_router(url, timeout_seconds=30) as router:
            assert router.read(key, policy=Stale()).value == ITEMS[key]


def read_until(events, line):
    assert any(each.startswith(line) for each in events)


def check_watches_deliver_all_shards(call, url):
    """Watch over HTTP and through the tunnel, and write every key. The voter must stand in for the missing part."""
    with open_router(url, timeout_seconds=30) as router, router.watch() as changes:
        with call.open("GET", "/v1/watch?prefix=") as events:
            read_until(events, b"event: ready")
            router.put_many(ITEMS)
            for _ in ITEMS:
                read_until(events, b"event: put")
        assert {each.key for each in islice(changes, len(ITEMS))} == ITEMS.keys()
