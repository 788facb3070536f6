"""Real processes that found a cluster or wait, and that share one command line."""

import base64
import io
import json
import re
import shutil
import ssl
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, redirect_stdout, suppress
from http.client import HTTPConnection, HTTPSConnection

import pytest

from shardraft.cli.main import run
from shardraft.errors import ShardraftError
from shardraft.levels import FEATURE_LEVEL, LEVEL_MIN
from shardraft.shards.parts import is_drawn_id
from shardraft_router.blocking import Stale, command, open_router
from tests.drills.drill import cleared, drill, printed_findings, reported
from tests.eventually import eventually
from tests.process.cluster import ProcessCluster, ServerProcess, free_endpoint

pytestmark = pytest.mark.slow


class Counter:
    def __init__(self):
        self.count = 0

    @command
    def add(self):
        self.count += 1


@contextmanager
def closing_cluster(directory, hosts=3):
    cluster = ProcessCluster(directory, hosts=hosts, shards=1)
    try:
        yield cluster
    finally:
        cluster.destroy()


@pytest.fixture
def cluster(tmp_path):
    with closing_cluster(tmp_path) as cluster:
        yield cluster


def restart_with(cluster, host, *arguments, kind="host"):
    if host in cluster.processes:
        cluster.processes[host].destroy()
    endpoint = cluster.endpoints.setdefault(host, free_endpoint())
    process = cluster.processes[host] = ServerProcess(kind, host, endpoint, cluster.directory / str(host), *arguments)
    process.start()
    return process


@pytest.mark.parametrize("arguments", [(), ("--rejoin-if-empty",)])
def test_two_emptied_hosts_wait_for_the_third_instead_of_founding(cluster, arguments):
    for process in cluster.processes.values():
        process.more_arguments = arguments
    cluster.start()
    cluster.wait_until_ready()
    cluster.destroy()
    for host in (1, 2):
        shutil.rmtree(cluster.processes[host].data_dir)
        cluster.start(host)
    for host in (1, 2):
        cluster.processes[host].wait_for_event("founding-waits", reason="these hosts: 3")
        assert "every --peer host" in eventually(lambda host=host: cluster.status(host)).readiness.strict_reason
    cluster.start(3)
    if arguments:
        cluster.processes[1].wait_for_event("rejoin-waits", reason="was emptied")
    else:
        cluster.processes[1].wait_for_event("failed", reason="knew it with another one")


def test_a_backup_and_a_recovery_find_the_survivor_through_an_emptied_host(cluster, tmp_path, capsys):
    """A tunnel or a Kubernetes Service may lead to any host."""
    for process in cluster.processes.values():
        process.more_arguments = ("--rejoin-if-empty",)
    cluster.start()
    with open_router(cluster.voter_endpoints, timeout_seconds=30) as router:
        router.put("seat", b"ann")
    cluster.wait_until_ready()
    for host in (1, 2):
        cluster.processes[host].kill()
        shutil.rmtree(cluster.processes[host].data_dir)
    http = free_endpoint()
    cluster.processes[1].more_arguments += (f"--http={http}", "--http-tunnel")
    cluster.start(1, 2)
    cluster.processes[1].wait_for_event("rejoin-waits", reason="was emptied")
    emptied = ["--endpoint", cluster.voter_endpoints[0], "--timeout=30"]
    for name, options in (("direct", emptied), ("tunnel", [f"--endpoint=http://{http}", "--timeout=30"])):
        assert run(["get", "seat", "--stale", *options]) == 0
        assert run(["backup", "--stale", str(tmp_path / name), *options]) == 0
        assert "1 key in 1 shard" in "".join(capsys.readouterr())
    assert run(["recover", "--lost=1,2", *emptied]) == 0
    with open_router(cluster.voter_endpoints[2], timeout_seconds=30) as router:
        assert router.get("seat") == b"ann"


def test_a_backup_and_a_recovery_refuse_an_empty_host_whose_peers_are_in_two_clusters(cluster, tmp_path, capsys):
    for host in (2, 3):
        restart_with(cluster, host, f"--peer={host}={cluster.endpoints[host]}", "--shards=1")
    cluster.start(1)
    eventually(lambda: all(cluster.status(host) for host in (1, 2, 3)))
    for arguments in (["backup", "--stale", str(tmp_path / "backup")], ["recover", "--lost=1,2"]):
        assert run([*arguments, "--timeout=30", "--endpoint", cluster.voter_endpoints[0]]) == 1
        assert "the endpoints belong to different clusters" in capsys.readouterr().err


def restore_only_the_third_host(cluster, backup, *arguments_of_first):
    """Leave host 1 waiting on an empty directory, host 2 down, and host 3 with a restored copy. Returns the ticket."""
    cluster.start()
    with open_router(cluster.voter_endpoints, timeout_seconds=30) as router:
        router.put("seat", b"ann")
    cluster.wait_until_ready()
    assert run(["backup", str(backup), "--endpoint", cluster.voter_endpoints[0], "--timeout=30"]) == 0
    cluster.destroy()
    for process in cluster.processes.values():
        process.more_arguments = ("--rejoin-if-empty",)
        shutil.rmtree(process.data_dir)
    with redirect_stdout(io.StringIO()) as output:
        assert run(["restore", str(backup), "--id=3", f"--data-dir={cluster.processes[3].data_dir}", "--json"]) == 0
    cluster.processes[1].more_arguments += arguments_of_first
    cluster.start(1, 3)
    cluster.processes[1].wait_for_event("rejoin-waits", reason="was emptied")
    return json.loads(output.getvalue())["ticket"]


def restore_the_second_host(cluster, backup, ticket):
    directory = cluster.processes[2].data_dir
    assert run(["restore", str(backup), "--id=2", f"--data-dir={directory}", f"--ticket={ticket}"]) == 0
    cluster.start(2)


def test_an_emptied_host_of_a_restored_cluster_asks_for_the_survivor(cluster, tmp_path, capsys):
    first, _, third = cluster.voter_endpoints
    restore_only_the_third_host(cluster, tmp_path / "old")
    for arguments in (["backup", "--stale", str(tmp_path / "new")], ["recover", "--lost=1,2"]):
        assert run([*arguments, "--timeout=30", "--endpoint", first]) != 0
        assert "clients need a host that has its data" in capsys.readouterr().err
        assert run([*arguments, "--timeout=30", "--endpoint", f"{first},{third}"]) == 0
    with open_router(third, timeout_seconds=30) as router:
        assert router.get("seat") == b"ann"


def test_health_reports_an_emptied_host_of_a_restored_cluster_and_no_second_cluster(cluster, tmp_path, capsys):
    first, _, third = cluster.voter_endpoints
    restore_only_the_third_host(cluster, tmp_path / "old")
    with open_router(first, timeout_seconds=30) as router:  # `deploy` judges a host by this status.
        eventually(lambda: router.status_of(first).readiness.code == "joining")

    def is_accurate(endpoint):
        assert run(["health", "--timeout=30", "--endpoint", endpoint]) != 0
        text = capsys.readouterr().out
        return "host 1 is empty" in text and not re.search(r"another cluster|\[refused|addresses-unreachable", text)

    eventually(lambda: is_accurate(first) and is_accurate(third))

    def is_advised(*arguments):
        assert run([*arguments, "--timeout=1", "--endpoint", first]) != 0
        text = "".join(capsys.readouterr())
        return "clients need a host that has its data" in text and "is the cluster running" not in text

    eventually(lambda: is_advised("status") and is_advised("get", "seat"))


def test_a_router_that_waits_for_an_emptied_host_of_a_restored_cluster_to_start_works(cluster, tmp_path):
    ticket = restore_only_the_third_host(cluster, tmp_path / "old")
    restore_the_second_host(cluster, tmp_path / "old", ticket)
    cluster.wait_until_ready()
    cluster.processes[1].kill()
    shutil.rmtree(cluster.processes[1].data_dir)
    with open_router(cluster.voter_endpoints[0], timeout_seconds=60) as router:
        cluster.processes[1].start()
        assert router.get("seat") == b"ann"


def test_an_emptied_host_remembers_a_restore_while_its_peers_are_down(cluster, tmp_path):
    restore_only_the_third_host(cluster, tmp_path / "old")
    cluster.destroy()
    cluster.start(1)
    with open_router(cluster.voter_endpoints[0], timeout_seconds=1) as router:

        def names_the_cause():
            with pytest.raises(ShardraftError) as raised:
                router.get("seat")
            return re.search("no host has sent the shard map.*start or check these hosts: 2, 3", str(raised.value))

        eventually(names_the_cause)


def test_the_gateway_of_an_emptied_host_of_a_restored_cluster_says_why_it_waits(cluster, tmp_path):
    http = free_endpoint()
    restore_only_the_third_host(cluster, tmp_path / "old", f"--http={http}")

    def says_why_it_waits():
        with suppress(OSError), closing(HTTPConnection(str(http), timeout=30)) as connection:
            connection.request("GET", "/readyz")
            return re.search(b"host 1 (is empty|was emptied)", connection.getresponse().read())

    eventually(says_why_it_waits)


def test_newcomers_that_reach_an_emptied_host_of_a_restored_cluster_work_once_it_has_rejoined(cluster, tmp_path):
    """The emptied host derives a cluster id from its options, which nobody else may adopt."""
    first, backup = cluster.voter_endpoints[0], tmp_path / "old"
    ticket = restore_only_the_third_host(cluster, backup)
    learner = restart_with(cluster, 9, f"--parent={first}", kind="learner")
    joining = restart_with(cluster, 4, f"--join={first}")
    with open_router(first, timeout_seconds=60) as router:
        with pytest.raises(ShardraftError):
            router.get("seat", timeout_seconds=1)
        learner.wait_for_event("waiting-for-founding")
        joining.wait_for_event("connection-refused", text="host 1 is empty")
        restore_the_second_host(cluster, backup, ticket)
        assert router.get("seat") == b"ann"
    for newcomer in (9, 4):
        cluster.processes[newcomer].wait_for_event("founding-id-stored")
        with open_router(str(cluster.endpoints[newcomer]), timeout_seconds=30) as router:
            assert router.get("seat") == b"ann"


def test_a_longer_peer_list_founds_nothing_and_its_advice_works(cluster):
    first, longer = cluster.voter_endpoints[0], cluster.processes[1]
    restart_with(cluster, 1, f"--peer=1={first}", "--shards=1")
    with open_router(first, timeout_seconds=30) as router:
        router.put("seat", b"ann")
    cluster.start(2, 3)
    for host in (2, 3):
        cluster.processes[host].wait_for_event("founding-waits", reason="--join")
    cluster.processes[1].kill()
    cluster.processes[1] = longer
    longer.start()
    assert longer.exit_code() == 1
    assert "restore the original --peer list here, and start the new hosts with --join" in str(longer.events)

    restart_with(cluster, 1, f"--peer=1={first}", "--shards=1")
    for host, option in ((2, f"--join={first}"), (3, f"--peer=1={first}")):
        restart_with(cluster, host, option).wait_for_event("founding-id-stored")
        with open_router(str(cluster.endpoints[host]), timeout_seconds=30) as router:
            assert router.get("seat") == b"ann"
    cluster.processes[3].wait_for_event("joining-founders")


def test_a_host_waits_with_advice_while_the_cluster_advertises_only_unreachable_loopback_addresses(cluster):
    # The unused port imitates the loopback address of another container. In capitals, the name counts as remote.
    first, join = cluster.endpoints[1], f"--join=LOCALHOST:{cluster.endpoints[1].port}"
    restart_with(cluster, 1, f"--peer=1={cluster.endpoints[3]}", f"--advertise={cluster.endpoints[3]}", "--shards=1")
    second = restart_with(cluster, 2, join)
    second.wait_for_event("connection-refused", text="restart host 1 with a reachable address in --advertise")
    restart_with(cluster, 1, f"--peer=1={first}", f"--advertise={first}", "--shards=1")
    second.wait_for_event("founding-id-stored")


def test_an_empty_founder_with_other_options_delays_the_founding_until_they_are_corrected(cluster):
    third = cluster.processes[3]
    third.more_arguments = ("--shards=2",)
    cluster.start()
    cluster.processes[1].wait_for_event("founding-waits", reason="give every founder the same --peer ids, --shards")
    third.kill()
    third.more_arguments = ()
    third.start()
    third.wait_for_event("failed", reason="you can also empty it")
    third.exit_code()
    shutil.rmtree(third.data_dir)
    third.start()
    cluster.wait_until_ready()


CALLS = (
    lambda router: router.get("key"),
    lambda router: router.read("key", Stale()),
    lambda router: router.put("key", b"value", ttl_seconds=60),
    lambda router: router.add("count"),
    lambda router: router.delete_prefix("key", partial=True),
    lambda router: list(router.scan(prefix="key")),
    lambda router: router.transact(lambda transaction: transaction.get("key")),
    lambda router: router.lock("job", ttl_seconds=60).acquire(),
    lambda router: next(iter(router.watch(prefix="key", outage_seconds_max=1).__enter__())),
    lambda router: router.machine("counter", Counter).__enter__(),
)


def test_every_call_names_the_founder_that_has_not_started(cluster):
    def names_founder(call):
        with open_router(cluster.voter_endpoints, timeout_seconds=1) as router, pytest.raises(ShardraftError) as raised:
            call(router)
        return "start or check these hosts: 3" in str(raised.value)

    cluster.start(1, 2)
    with ThreadPoolExecutor(len(CALLS)) as threads:
        list(threads.map(lambda call: eventually(lambda: names_founder(call)), CALLS))


@pytest.mark.parametrize("is_gone", [False, True])
@drill("host-unreachable")
def test_health_names_the_founder_that_has_not_started(cluster, is_gone):
    cluster.start(1, 2)
    for host in (1, 2):
        eventually(lambda host=host: cluster.status(host) and cluster.status(host).level.unstarted_founders == (3,))
    findings = printed_findings(cluster.endpoints[1])
    finding = reported(findings, "host-unreachable", remedy="start host 3 with the same peers")
    assert "founder 3 has not started" in finding.reason
    assert [each for each in findings() if "shardraft recover" in each.remedy] == []
    if is_gone:
        cluster.destroy()
        for host in (1, 2):
            shutil.rmtree(cluster.processes[host].data_dir)
        peers = [f"--peer={host}={cluster.endpoints.setdefault(host, free_endpoint())}" for host in (1, 2, 4)]
        for host in (1, 2, 4):
            restart_with(cluster, host, *peers, "--shards=1")
    else:
        cluster.start(3)
    cleared(findings, "host-unreachable")
    with open_router(cluster.voter_endpoints[0], timeout_seconds=30) as router:
        router.lock("job", ttl_seconds=60).acquire().release()


@pytest.mark.parametrize("is_held", [False, True])
@pytest.mark.parametrize("founders", [1, 3])
def test_a_new_cluster_has_the_current_level_from_its_founding_unless_a_founder_is_held(tmp_path, founders, is_held):
    with closing_cluster(tmp_path, founders) as cluster:
        cluster.processes[founders].more_arguments = (f"--hold-feature-level={LEVEL_MIN}",) * is_held
        cluster.start()
        with open_router(cluster.voter_endpoints, timeout_seconds=30) as router:
            router.put("seat", b"ann")
        levels = [eventually(lambda host=host: cluster.status(host)).level for host in cluster.hosts]
        assert max(level.in_use for level in levels) == (LEVEL_MIN if is_held else FEATURE_LEVEL)
        if founders > 1 and not is_held:
            logs = [[each["event"] for each in process.events] for process in cluster.processes.values()]
            founded = [log[: log.index("founding-id-stored")] for log in logs if "founding-id-stored" in log]
            assert any("level-changed" in log for log in founded), "the level rose only after the founding"


def test_pods_with_one_command_line_and_one_secret_serve_before_and_after_a_renewal(cluster, tmp_path, capsys):
    def mount_secrets(*options):
        assert run(["certificates", "secrets", "db", "--namespace=prod", f"--dir={tmp_path / 'ca'}", *options]) == 0
        for secret in json.loads(capsys.readouterr().out)["items"]:
            (folder := tmp_path / secret["metadata"]["name"]).mkdir(exist_ok=True)
            for name, content in secret["data"].items():
                (folder / name).write_bytes(base64.b64decode(content))

    def probe(path):
        context = ssl.create_default_context(cafile=tmp_path / "db-client" / "ca.crt")
        with suppress(OSError), closing(HTTPSConnection(str(http), context=context, timeout=10)) as connection:
            connection.request("GET", path)
            return connection.getresponse().status

    def id_of_new_learner():
        address = str(free_endpoint())
        options = [f"--listen={address}", f"--data-dir={tmp_path / 'learner'}", *of_learners]
        with subprocess.Popen([sys.executable, "-m", "shardraft", "learner", *options]) as learner:
            try:
                return eventually(
                    lambda: getattr(router.status_of(address), "parent", 0) and router.status_of(address),
                    within_seconds=60,
                ).host
            finally:
                learner.kill()

    mount_secrets("--init")
    first, http = cluster.voter_endpoints[0], free_endpoint()
    of_hosts = [f"--peer=1={first}", "--shards=1", "--rejoin-if-empty", f"--certificates={tmp_path / 'db-hosts'}"]
    of_learners = [f"--parent={first}", f"--certificates={tmp_path / 'db-learners'}"]
    of_gateway = [f"--http={http}", f"--http-certificates={tmp_path / 'db-gateway'}"]
    restart_with(cluster, 2, *of_hosts, *of_gateway)
    restart_with(cluster, 1, *of_hosts)
    eventually(lambda: probe("/readyz?strict=true") == 200, within_seconds=60)
    with open_router(first, certificates=tmp_path / "db-client", timeout_seconds=30) as router:
        router.put("key", b"value")
        drawn = id_of_new_learner()
        mount_secrets()
        assert is_drawn_id(drawn)
        assert id_of_new_learner() == drawn
    learner = ServerProcess("learner", 2, free_endpoint(), tmp_path / "mistaken", *of_learners)
    cluster.processes[101] = learner
    learner.start()
    learner.wait_for_event("connection-refused", text="an id that no voter host has")
    assert run(["learner", f"--listen={free_endpoint()}", f"--data-dir={tmp_path / '2'}", *of_learners]) != 0
    assert "belongs to voter host 2" in capsys.readouterr().err

    cluster.destroy()
    http = free_endpoint()
    (config := tmp_path / "short.toml").write_text("[limits]\nready_grace_ms = 100\n")
    restart_with(cluster, 2, *of_hosts, *of_gateway, f"--http={http}", f"--config={config}")
    eventually(lambda: probe("/readyz") == 200, within_seconds=60)
    assert probe("/readyz?strict=true") == 503
    assert (probe("/readyz?strict=false&other=1"), probe("/readyz?strict=maybe")) == (200, 400)


@drill("founding-conflict")
@pytest.mark.parametrize("shards", [1, 2])
def test_health_reports_endpoints_of_different_clusters(cluster, shards):
    first, second = cluster.endpoints[1], cluster.endpoints[2]
    restart_with(cluster, 1, f"--peer=1={first}", "--shards=1")
    # The same options give the same cluster id, as for two hosts without --id. Only the founding ids differ then.
    other = ServerProcess("host", 1, second, cluster.directory / "2", f"--peer=1={second}", f"--shards={shards}")
    cluster.processes[2].destroy()
    cluster.processes[2] = other
    other.start()
    with open_router(str(first), timeout_seconds=30) as router:
        router.put("seat", b"ann")
    findings = printed_findings(first, second, cluster.endpoints[3])
    finding = reported(findings, "founding-conflict", remedy="empty data directories, with a new --id and --join")
    assert finding.severity == "degraded"
    assert str(cluster.endpoints[3]) not in finding.reason, "an endpoint that is down proves nothing"
    other.kill()
    shutil.rmtree(other.data_dir)
    restart_with(cluster, 2, f"--join={first}").wait_for_event("founding-id-stored")
    cleared(findings, "founding-conflict")
    with open_router(str(second), timeout_seconds=30) as router:
        assert router.get("seat") == b"ann"
