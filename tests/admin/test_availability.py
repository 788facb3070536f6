"""The intended differences between the rows of the table that says which voters count."""

import pytest

from shardraft.admin.availability import DISQUALIFYING, Need
from shardraft.admin.contact import contact_of
from shardraft.admin.view import view_of
from tests.admin.test_health import cluster, losing, with_refusals

STOPS = {Need.STOP, Need.STOP_OF_FULL_HOSTS, Need.PUTS_AFTER_STOP}
PUTS = {Need.PUTS, Need.PUTS_AFTER_STOP, Need.FAILOVER, Need.REPLACEMENT}
RUNNING = set(Need) - {Need.MEMBERSHIP, Need.RETURN}


@pytest.mark.parametrize(
    ("view", "unmet"),
    [
        pytest.param(view_of(cluster()), set(), id="healthy"),
        pytest.param(view_of(cluster(match_index=1)), STOPS, id="behind"),
        pytest.param(view_of(cluster(copying=True)), STOPS | {Need.COMMIT, Need.FAILOVER}, id="stalled"),
        pytest.param(with_refusals(cluster(), 0, 0, 1), PUTS, id="low"),
        pytest.param(with_refusals(cluster(), 0, 0, 2), PUTS | {Need.DELETES, Need.STOP}, id="full"),
        pytest.param(view_of(losing(cluster(), 3)), RUNNING, id="down"),
        pytest.param(
            view_of(losing(cluster(), 3, is_running=True)),
            RUNNING - {Need.RUNNING_HOST, Need.ELECTION, Need.COMMIT},
            id="unjudged",
        ),
    ],
)
def test_the_needs_for_which_the_third_voter_does_not_count(view, unmet):
    availability, (shard,) = contact_of(view).availability, view.shards
    assert all(availability.has_quorum(shard, need) for need in Need)
    assert {need for need in DISQUALIFYING if not availability.has_quorum(shard, need, without=[2])} == unmet
