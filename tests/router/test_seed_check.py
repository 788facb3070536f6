"""How long a router with a single host waits for its other seeds, and which of their answers make it refuse."""

from random import Random

import pytest

from shardraft.errors import ProtocolError
from shardraft.requests import ReadRequest
from shardraft.wire.client import CapnpBatchCodec
from shardraft.wire.hello import HelloReply
from shardraft_router.core import NEVER_US, RouterCore, RouterLimits
from shardraft_router.runtime.cluster_choice import ClusterChoice
from shardraft_router.runtime.seed_check import GREETING_WAIT_US_MAX, SeedCheck
from shardraft_router.values import LINEARIZABLE, consistency_of
from tests.host.guards import OTHER, OURS
from tests.router.cluster import FakeCluster

BEGAN_US = 1000


class FirstRead:
    """A router's first read, just after the first of its two seeds has sent the shard map."""

    def __init__(self, hosts=1):
        cluster = FakeCluster(hosts=hosts, shards=1, addresses={host: f"host:{host}" for host in range(1, hosts + 1)})
        seeds = ["host:1", "other:1"]
        self.core = RouterCore(
            session=bytes(16), random=Random(0), limits=RouterLimits(), codec=CapnpBatchCodec(), endpoints=seeds
        )
        self.choice = ClusterChoice(self.core, print, 60)
        self.check = SeedCheck(self.core, self.choice, lambda: None)
        self.core.dial_all_seeds()
        self.core.flush(BEGAN_US)
        self.core.take()
        self.choice.accepted("host:1", HelloReply(host=1, founding_id=OURS))
        self.core.host_connected("host:1", 1, 0, BEGAN_US)
        self.core.flush(BEGAN_US)
        for endpoint, request in self.core.take().requests:
            self.core.received(endpoint, cluster.answer(endpoint, request), BEGAN_US)
        self.call = self.core.read(b"key", consistency_of(LINEARIZABLE), NEVER_US)

    def is_sent(self, after_us):
        self.core.flush(BEGAN_US + after_us)
        requests = self.check.screen(self.core.take(), BEGAN_US + after_us)
        return any(isinstance(request, ReadRequest) for _, request in requests)


def test_a_read_waits_for_a_silent_seed_up_to_a_limit():
    read = FirstRead()
    assert [read.is_sent(each) for each in (0, GREETING_WAIT_US_MAX - 1, GREETING_WAIT_US_MAX)] == [False, False, True]


def test_a_cluster_of_several_hosts_causes_no_wait():
    assert FirstRead(hosts=3).is_sent(0)


def test_a_withheld_read_is_not_sent_on_a_later_connection():
    read = FirstRead()
    assert not read.is_sent(0)
    read.check.closed("host:1")
    assert not read.is_sent(GREETING_WAIT_US_MAX)


@pytest.mark.parametrize("state", [{}, {"is_stranded": True}, {"is_cut_off": True}])
def test_a_learner_of_another_cluster_causes_a_refusal_unless_it_may_predate_a_restore(state):
    read = FirstRead()
    assert not read.is_sent(0)
    with pytest.raises(ProtocolError):
        read.choice.accepted("other:1", HelloReply(host=101, tier=1, founding_id=OTHER, **state))
    assert (read.is_sent(1), read.call.error is None) == (bool(state), bool(state))
