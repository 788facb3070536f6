"""A leadership transfer is not reported as an outage, and a lasting lack of a leader is reported without delay."""

import attrs
import pytest

from shardraft.admin.view import is_mid_election, view_of
from shardraft.requests.admin import DISK_STALLED, Readiness
from shardraft_router import open_router
from tests.admin.test_view import process, shard
from tests.router.server import serving

FOLLOWING_1 = attrs.evolve(shard(1, "follower"), leader=1)
WAITING = shard(1, "follower", term=4)
CAMPAIGNING = shard(1, "candidate", term=4)
CUT_OFF = shard(1, "pre-candidate")
LEADING = shard(1, "leader", term=4)


def view(*replicas):
    return view_of([process(host, replica) for host, replica in enumerate(replicas, start=1)])


@pytest.mark.parametrize(
    ("replicas", "expected"),
    [
        pytest.param((WAITING, CAMPAIGNING, WAITING), True, id="the successor campaigns"),
        pytest.param((WAITING, FOLLOWING_1, WAITING), True, id="the successor replied before it campaigned"),
        pytest.param((WAITING, LEADING, FOLLOWING_1), False, id="the successor has won"),
        pytest.param((WAITING, CUT_OFF, CUT_OFF), False, id="the voters cannot reach each other"),
        pytest.param((WAITING, CAMPAIGNING), False, id="a voter is down"),
        pytest.param((CUT_OFF, CUT_OFF, CUT_OFF, FOLLOWING_1), False, id="a removed replica names its last leader"),
    ],
)
def test_only_a_brief_lack_of_a_leader_counts_as_an_election(replicas, expected):
    assert is_mid_election(view(*replicas)) is expected


def test_a_follower_whose_disk_has_stalled_is_no_sign_of_an_election():
    stalled = attrs.evolve(process(2, FOLLOWING_1), readiness=Readiness(False, DISK_STALLED, "a sync has hung"))
    assert not is_mid_election(view_of([process(1, CUT_OFF), stalled, process(3, CUT_OFF)]))


@pytest.mark.trio
async def test_the_view_waits_for_the_end_of_a_transfer(monkeypatch):
    samples = [view(WAITING, CAMPAIGNING, WAITING), view(WAITING, LEADING, WAITING), view(CUT_OFF, CUT_OFF, CUT_OFF)]

    async def next_sample(*_, **__):
        return samples.pop(0)

    monkeypatch.setattr("shardraft_router.runtime.cluster_view._collect_once", next_sample)
    async with serving() as server, open_router(server.endpoints) as router:
        assert (await router.admin.view()).all_led
        assert not (await router.admin.view()).all_led
