"""Each kind of call works as the first call of a router that is connected only to a learner."""

import pytest

from shardraft import testing
from shardraft_router.blocking import Bounded, Stale, open_router
from tests.eventually import eventually


@pytest.fixture(scope="module")
def learner():
    with testing.cluster(hosts=1, learners=(1,)) as cluster, open_router(cluster.endpoints) as router:
        router.put("old/key", b"value")
        (address,) = router.learners()
        router.prefer(address.endpoint)
        eventually(lambda: router.read("old/key", Bounded(0)).tier == 1)
        yield address.endpoint


def inside(block, check):
    with block as entered:
        return check(entered)


CALLS = {
    "get": lambda router: router.get("old/key") == b"value",
    "stale read": lambda router: router.read("old/key", Stale()).tier == 1,
    "causal read": lambda router: router.read("old/key", router.causal()).value == b"value",
    "get_many": lambda router: len(router.get_many(["old/key", "absent"])) == 1,
    "scan": lambda router: len(list(router.scan(prefix="old/"))) == 1,
    "count": lambda router: router.count(prefix="old/") == 1,
    "put": lambda router: router.put("put", b"1", ttl_seconds=60) > 0,
    "delete_prefix": lambda router: router.delete_prefix("absent/") == 0,
    "add": lambda router: router.add("counter", 2) == 2,
    "absent keys": lambda router: router.transact(lambda each: each.get_many(["{x}a", "{x}b"])) == {},
    "range": lambda router: router.transact(lambda each: len(list(each.scan(prefix="old/")))) == 1,
    "commit": lambda router: router.transact(lambda each: [each.put(key, b"1") for key in "abc"]) and router.get("c"),
    "lock": lambda router: inside(router.lock("lock"), lambda _: len(router.contenders("lock")) == 1),
    "contenders": lambda router: router.contenders("free") == [],
    "register": lambda router: inside(router.register("service", b"here"), lambda _: router.get("service")),
    "follow": lambda router: inside(router.follow(prefix="old/"), lambda each: each.next(60).value == b"value"),
    "replica": lambda router: inside(router.open_replica(prefix="old/"), lambda each: each.get("old/key")),
    "status": lambda router: len(router.status()) == 2,
}


@pytest.mark.parametrize("name", CALLS)
def test_the_first_call_of_a_router(learner, name):
    with open_router(learner, timeout_seconds=60) as router:
        assert CALLS[name](router)
