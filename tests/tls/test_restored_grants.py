"""In-memory replicas and machines fail while their router's certificate lacks a grant, and recover when it is back."""

from contextlib import suppress

import pytest

from shardraft import testing
from shardraft.access.grants import Grant
from shardraft.errors import PermissionDenied
from shardraft.tls.authority import Authority
from shardraft_router.blocking import Stale
from tests.eventually import eventually
from tests.tls.test_grants import Counter, connect

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster():
    with testing.cluster(hosts=1, shards=4, tls=True) as cluster:
        yield cluster


def issue(cluster, role, prefix=b""):
    return Authority(cluster.data_dir / "certificates").issue("web", [Grant(role, prefix)])


def outcome(call, *arguments):
    with suppress(PermissionDenied):
        return call(*arguments)
    return PermissionDenied


@pytest.mark.parametrize("policy", [None, Stale()])
def test_a_replica_loads_again_when_its_grant_is_back(cluster, policy, caplog):
    with (
        connect(cluster, cluster.certificates) as admin,
        connect(cluster, issue(cluster, "read", b"flags/")) as router,
    ):
        admin.put_many({"flags/beta": b"off", "flags/old": b"on"})
        with router.open_replica("flags/", policy) as flags:
            issue(cluster, "read", b"routes/")
            with pytest.raises(PermissionDenied):
                flags.wait_for_change(flags.version)
            assert (outcome(flags.get, "flags/beta"), outcome(flags.get_all)) == (PermissionDenied, PermissionDenied)
            admin.put("flags/beta", b"on")
            admin.delete("flags/old")
            issue(cluster, "read", b"flags/")
            eventually(lambda: outcome(flags.get_all) is not PermissionDenied)
            assert flags.get_all(Stale()) == {b"flags/beta": b"on"}
            admin.put("flags/beta", b"later")
            eventually(lambda: flags.get("flags/beta", Stale()) == b"later")
    assert caplog.text.count("has stopped until the router has another certificate") == 1


def test_a_replica_without_a_grant_does_not_open(cluster):
    with connect(cluster, issue(cluster, "read", b"routes/")) as router:
        replica = router.open_replica("flags/")
        with pytest.raises(PermissionDenied):
            replica.open()
        eventually(lambda: router._find()[0]._background is None)


def test_a_machine_loads_again_when_its_grant_is_back(cluster):
    def total():
        return outcome(counter.query, lambda state: state.total, Stale())

    with (
        connect(cluster, cluster.certificates) as admin,
        admin.machine("counter", Counter) as other,
        connect(cluster, issue(cluster, "write")) as router,
        router.machine("counter", Counter) as counter,
    ):
        counter.do(Counter.add)
        issue(cluster, "write", b"routes/")
        eventually(lambda: total() is PermissionDenied)
        other.do(Counter.add)
        issue(cluster, "write")
        eventually(lambda: total() == 2)
        assert counter.do(Counter.add) == 3
