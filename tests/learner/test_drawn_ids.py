"""Learners of one template: they draw their ids, and their shared certificate would allow any other."""

import gc
from random import Random
from types import FunctionType, ModuleType, SimpleNamespace

import pytest

from shardraft.host.events import ConnectionClosed, LinkFrameReceived
from shardraft.learner.messages import ChildHello
from shardraft.server.network import links
from shardraft.server.startup.boot import stored_or_drawn_id
from tests.host.cluster import Cluster
from tests.learner.parent import Parent
from tests.router.cluster import FakeCluster, World, at


def test_a_thousand_learners_that_come_and_go_leave_nothing_behind(tmp_path):
    parent, random = Parent(), Random(0)
    ids = [101, *(stored_or_drawn_id(tmp_path, random) for _ in range(1000))]
    assert len(set(ids)) == len(ids)
    for connection, host in enumerate(ids, 1):
        parent.child(connection, host=host)
        parent.attach(connection, 0, 0)
        parent.feed.detach(connection)
    assert (parent.feed.descendants, parent.feed.former_descendants, len(parent.feed.children())) == ((), (101,), 0)


def integers_in(root):
    """Return all integers that ``root`` refers to, directly or indirectly."""
    seen, pending = {}, [root]
    while pending:
        each = pending.pop()
        if id(each) not in seen and not isinstance(each, type | ModuleType | FunctionType):
            seen[id(each)] = each
            pending += gc.get_referents(each)
    return {each for each in seen.values() if isinstance(each, int)}


@pytest.mark.slow
@pytest.mark.replaces_code  # The garbage collector does not see the fields of all compiled objects.
def test_no_host_remembers_any_of_a_thousand_departed_learners(tmp_path):
    cluster, random = Cluster(), Random(0)
    cluster.run(3)
    parent, hosts = cluster.processes[1].host, [each.host for each in cluster.processes.values()]
    ids = [stored_or_drawn_id(tmp_path, random) for _ in range(1000)]
    for connection, learner in enumerate(ids, 10_000):
        parent.step(LinkFrameReceived(cluster.now_us, connection, (ChildHello(learner, f"pod{connection}:1", ()),)))
        cluster.run(0.01)
        if learner == ids[-1]:
            assert learner in integers_in(hosts)
        parent.step(ConnectionClosed(cluster.now_us, connection))
    cluster.run(70)
    assert not integers_in(hosts).intersection(ids)


@pytest.mark.trio
async def test_a_learner_remembers_a_limited_number_of_failed_parents(monkeypatch):
    async def fail():
        return False

    monkeypatch.setattr(links, "ParentLink", lambda *_: SimpleNamespace(run_once=fail, is_restored=False))
    parents = links.ParentLinks(SimpleNamespace(inbox=SimpleNamespace(put=lambda event: None)), ())
    for port in range(2 * links.FAILED_PARENTS_MAX):
        await parents._attempt(f"learner:{port}")
    assert len(parents._failed) == links.FAILED_PARENTS_MAX


@pytest.mark.parametrize(("tier", "voters"), [(0, [1, 2, 3]), (1, [1, 3])])
def test_a_router_does_not_take_a_learner_with_the_id_and_address_of_a_voter_for_that_voter(tier, voters):
    seen = World(FakeCluster(shards=1)).ready()
    seen.cut(at(2))
    seen.core.host_connected(at(2), 2, tier, seen.now_us)
    assert [link.host for link in seen.core._links.voter_links()] == voters
