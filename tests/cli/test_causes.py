"""The commands and errors that name the client behind a load or a lock."""

import json
import os
import shlex
import socket

import pytest
from click.testing import CliRunner

from shardraft import testing
from shardraft.cli.main import group
from shardraft.cli.shards import load_between
from shardraft.requests.clients import NAME_CHARACTERS_MAX
from shardraft.requests.locks import REQUESTED_CLAIMS_MAX, ClaimClientsRequest
from shardraft.types import Endpoint
from shardraft_router.blocking import InvalidArgument, LeaseLost, LockHeld, Put, Stale, open_router
from tests.eventually import eventually
from tests.process.cluster import process_cluster
from tests.process.wire_client import ask

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", params=["hash", "range"])
def hosts(request):
    with testing.cluster(hosts=1, shards=2, partitioning=request.param) as running:
        yield running


def connect(hosts, name=None):
    return open_router(hosts.endpoints, timeout_seconds=60, client_name=name)


def printed(hosts, *arguments):
    arguments = [*map(str, arguments), "--endpoint", hosts.endpoint, "--timeout=60"]
    result = CliRunner().invoke(group, arguments, catch_exceptions=False, standalone_mode=False)
    assert not result.return_value, result.output
    return result.output


@pytest.mark.parametrize("name", ["", "a\nb", "\udcff", "x" * (NAME_CHARACTERS_MAX + 1)], ids=range(4))
def test_an_invalid_client_name_is_refused(hosts, name):
    with pytest.raises(InvalidArgument, match="client_name"):
        connect(hosts, name)


def test_clients_are_listed_with_their_cost_and_polls(hosts):
    def listed():
        return {each["client_name"]: each for each in json.loads(printed(hosts, "clients", "--json"))["clients"]}

    def is_ranked_by_rows():
        for _ in range(10):
            web.get("rows/1")
        dashboard.count(prefix="rows/")
        return [name for name in listed() if name in ("[b]web", "dashboard")] == ["dashboard", "[b]web"]

    with connect(hosts) as loader:
        loader.put_many({f"rows/{number}": b"" for number in range(6000)})
    with connect(hosts, "[b]web") as web, connect(hosts, "dashboard") as dashboard:
        eventually(is_ranked_by_rows)
        assert "[b]web" in printed(hosts, "clients")
        with web.watch(prefix="quiet/"):
            eventually(lambda: listed()["[b]web"]["polls"] == 1)
        eventually(lambda: listed()["[b]web"]["polls"] == 0)


def test_the_keys_of_a_transaction_count_in_the_cost(hosts):
    def is_charged():
        router.batch([Put(bytes([number]) + b"/key", b"") for number in range(256)])
        (own,) = (each for each in router.admin.clients()[0].connections if each.client_name == "batches")
        return own.cost_per_second > 2 * own.requests_per_second

    with connect(hosts, "batches") as router:
        eventually(is_charged)


def test_reads_are_counted(hosts):
    with connect(hosts) as router:
        router.count(prefix="absent")
        before = router.admin.survey()
        router.get_many(["a", "b", "c"])
        router.read("a", Stale())
        (after,) = router.admin.survey()
    assert load_between(before, [after], 0.5).reads_of([(1, 1), (1, 2)]) >= 8  # A slow read may be sent again.
    for command in ("shards", "hosts"):
        assert json.loads(printed(hosts, command, "--json"))[command][0]["reads_per_second"] == 0


def test_the_client_that_last_renewed_a_claim_is_named(hosts):
    own = f"{socket.gethostname()}:{os.getpid()}"
    with connect(hosts) as worker, connect(hosts, "other") as other, worker.lock("named", ttl_seconds=600) as lease:
        with pytest.raises(LockHeld, match=f"held by client {own}$"):
            other.lock("named", wait_seconds=0).acquire()
        assert [(each.name, each.client_name) for each in other.contenders("named")] == [(b"", own)]
        other.keep(lease.key, 600)
        assert worker.contenders("named")[0].client_name == "other"
        assert worker.contenders("named", client_names=False)[0].client_name == ""


def test_the_errors_of_a_lock_escape_control_characters_in_names(hosts):
    with connect(hosts, "holder") as router:
        lease = router.lock("two\nlines", name="\x1b[2J", ttl_seconds=600).acquire()
        with pytest.raises(LockHeld) as held:
            router.lock("two\nlines", wait_seconds=0).acquire()
        assert str(held.value) == r"the lock {two\nlines} is held by \x1b[2J (client holder)"
        router.delete(lease.key)
        with pytest.raises(LeaseLost) as lost:
            lease.release()
        assert r"the lock {two\nlines} is lost" in str(lost.value)


def test_a_long_queue_is_named_in_several_requests(hosts):
    count = REQUESTED_CLAIMS_MAX + 1
    with connect(hosts, "many") as router, router.lock("long", ttl_seconds=600) as lease:
        router.put_many({lease.key[:-32] + b"%032x" % number: b"" for number in range(1, count)}, ttl_seconds=600)
        assert [each.client_name for each in router.contenders("long")] == ["many"] * count
        (lock,) = json.loads(printed(hosts, "locks", "long", "--json"))["locks"]
        assert (lock["client_name"], lock["fencing"], lock["waiting"]) == ("many", lease.fencing, count - 1)
    reply = ask(Endpoint.of(hosts.endpoint), ClaimClientsRequest(1, (b"key",) * count))
    assert isinstance(reply.error, InvalidArgument)


@pytest.mark.parametrize("name", [b"stuck/it's $(a) {b,c}", b"stuck/\x1b\xff"])
def test_deleting_the_printed_key_frees_a_lock(hosts, name):
    with connect(hosts, "hung") as router:
        lease = router.lock(name, name="nightly", ttl_seconds=600).acquire()
        (row,) = (line for line in printed(hosts, "locks", "stuck/").splitlines() if "hung" in line)
        _, fencing, _, _, waiters, *arguments = shlex.split(row.partition("nightly")[2])
        assert (row.isprintable(), int(fencing), waiters) == (True, lease.fencing, "0")
        printed(hosts, "delete", *arguments)
        assert printed(hosts, "locks", "stuck/") == "no locks found\n"


def test_json_has_the_revision_and_the_ttl_and_can_be_imported(hosts, tmp_path):
    with connect(hosts) as router:
        revisions = [router.put("ttl/a", b"abcd"), router.put("ttl/b", b"2", ttl_seconds=600)]
        scanned = printed(hosts, "scan", "ttl/", "--json")
        for lines in (scanned.splitlines(), [printed(hosts, "get", key, "--json") for key in ("ttl/a", "ttl/b")]):
            lasting, expiring = map(json.loads, lines)
            assert [lasting["revision"], expiring["revision"]] == revisions
            assert (lasting["ttl_seconds"], 0 < expiring["ttl_seconds"] <= 601) == (None, True)
        router.delete_prefix("ttl/")
        (tmp_path / "saved").write_text(scanned)
        printed(hosts, "import", tmp_path / "saved")
        assert router.get("ttl/a") == b"abcd"
        assert router.read("ttl/b").ttl_seconds


def test_a_new_router_finds_the_clients_at_leaders_that_have_moved():
    def are_all_named():
        for lease in leases:
            router.keep(lease.key, 600)
        return [each["client_name"] for each in json.loads(printed(hosts, "locks", "--json"))["locks"]] == ["w"] * 16

    with testing.cluster(shards=3) as hosts, connect(hosts, "w") as router:
        leases = [router.lock(f"{{{number}}}/job", ttl_seconds=600).acquire() for number in range(16)]
        for shard in (1, 2, 3):
            router.admin.transfer(shard, shard % 3 + 1)
        eventually(are_all_named)


def test_a_learner_lists_its_clients_without_the_voters(tmp_path):
    with process_cluster(tmp_path, hosts=1, shards=1, learners={101: [1]}) as cluster:
        cluster.processes[1].kill()
        with open_router(str(cluster.endpoints[101]), timeout_seconds=60, client_name="edge") as router:
            learner, voter = router.admin.clients()
        assert "edge" in [each.client_name for each in learner.connections]
        assert voter.endpoint == str(cluster.endpoints[1])
