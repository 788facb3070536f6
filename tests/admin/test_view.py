"""The cluster view that ``status`` and the readiness check of ``dev`` build from the status replies of processes."""

from __future__ import annotations

import attrs

from shardraft.admin.view import Unreachable, change_of, level_in_words, view_of
from shardraft.cli.status import _print_tables, as_value, describe_disk_status
from shardraft.levels import LEVEL_MIN
from shardraft.local.layout import Layout, LocalNode, is_cluster_ready
from shardraft.requests import DiskStatus, FollowerStatus, LevelStatus, Refused, ShardStatus, StatusReply
from shardraft.types import Endpoint, Member, Membership

THREE = Membership.of({1: 1, 2: 2, 3: 3})
STAGING = Membership((*THREE.members, Member(4, 9)), (1, 2, 3), staging=(4,), leaving=(3,))
JOINT = Membership((*THREE.members, Member(4, 9)), (1, 2, 4), voters_outgoing=(1, 2, 3))


def shard(
    number: int,
    role: str,
    *,
    term: int = 3,
    commit: int = 10,
    applied: int = 10,
    membership: Membership = THREE,
    index: int = 0,
    followers: tuple[FollowerStatus, ...] = (),
) -> ShardStatus:
    return ShardStatus(
        shard=number,
        role=role,
        term=term,
        leader=0,
        replica=1,
        commit_index=commit,
        applied_index=applied,
        flushed_index=0,
        first_index=1,
        last_index=commit,
        log_bytes=2_000_000,
        revision=7,
        sessions=1,
        membership=membership,
        membership_index=index,
        followers=followers,
    )


def process(host: int, *shards: ShardStatus, tier: int = 0, parent: int = 0) -> StatusReply:
    return StatusReply(
        request_id=1,
        host=host,
        version="0.1.0",
        tier=tier,
        parent=parent,
        uptime_ms=1000,
        shards=shards,
        children=(),
    )


HEALTHY = [
    process(1, shard(1, "leader"), shard(2, "follower")),
    process(2, shard(1, "follower"), shard(2, "leader")),
    process(3, shard(1, "follower"), shard(2, "follower")),
    process(101, shard(1, "learner"), shard(2, "learner"), tier=1, parent=1),
    process(201, shard(1, "learner"), shard(2, "learner"), tier=2, parent=101),
]
LAYOUT = Layout(
    2,
    "token",
    tuple(LocalNode(host, 0, 0, Endpoint("h", host)) for host in (1, 2, 3)),
    (LocalNode(101, 1, 1, Endpoint("h", 101)), LocalNode(201, 2, 101, Endpoint("h", 201))),
)


def replaced(reply: StatusReply) -> list[StatusReply]:
    return [reply if reply.host == each.host else each for each in HEALTHY]


def test_terms_and_indexes_come_from_the_leader() -> None:
    first, second = view_of(HEALTHY).shards
    assert (first.leader, second.leader) == (1, 2)
    assert (first.term, first.commit_index, first.applied_index, first.revision) == (3, 10, 10, 7)


def test_the_leader_with_the_higher_term_is_reported() -> None:
    deposed = process(3, shard(1, "leader", term=2), shard(2, "follower"))
    assert view_of(replaced(deposed)).shards[0].leader == 1


def test_lag_counts_the_committed_entries_that_are_not_applied() -> None:
    slow = process(3, shard(1, "follower", applied=4), shard(2, "follower"))
    assert view_of(replaced(slow)).shards[0].behind == ((2, 0), (3, 6))
    lagging = process(101, shard(1, "learner", applied=7), shard(2, "learner", applied=9), tier=1, parent=1)
    assert [learner.lag_entries for learner in view_of(replaced(lagging)).learners] == [4, 0]


def test_a_learner_ahead_of_the_leaders_reply_has_no_lag() -> None:
    ahead = process(101, shard(1, "learner", applied=12), shard(2, "learner"), tier=1, parent=1)
    assert view_of(replaced(ahead)).learners[0].lag_entries == 0


def test_without_a_leader_the_lag_is_unknown() -> None:
    leaderless = process(1, shard(1, "candidate", term=4), shard(2, "follower"))
    view = view_of(replaced(leaderless))
    assert (view.shards[0].leader, view.shards[0].term, view.all_led) == (0, 4, False)
    assert [learner.lag_entries for learner in view.learners] == [None, None]


def test_a_learner_that_does_not_follow_every_shard_has_an_unknown_lag() -> None:
    partial = process(201, shard(1, "learner"), tier=2, parent=101)
    assert view_of(replaced(partial)).learners[1].lag_entries is None


def test_an_empty_view_is_not_all_led() -> None:
    assert not view_of([]).all_led


def test_a_cluster_works_when_all_shards_have_leaders_and_no_replica_lags() -> None:
    assert is_cluster_ready(LAYOUT, HEALTHY)


def test_a_cluster_does_not_work_while_a_process_or_leader_is_missing_or_lags() -> None:
    for missing in HEALTHY:
        assert not is_cluster_ready(LAYOUT, [reply for reply in HEALTHY if reply is not missing])
    assert not is_cluster_ready(LAYOUT, replaced(process(1, shard(1, "follower"), shard(2, "follower"))))
    assert not is_cluster_ready(LAYOUT, replaced(process(3, shard(1, "follower", applied=9), shard(2, "follower"))))
    behind = process(201, shard(1, "learner", applied=9), shard(2, "learner"), tier=2, parent=101)
    assert not is_cluster_ready(LAYOUT, replaced(behind))


def test_the_json_has_shards_learners_and_unreachable_processes() -> None:
    silent = [Unreachable(4, "h:4", "connection refused")]
    value = as_value(view_of(HEALTHY, None, silent))
    assert [host["leads"] for host in value["hosts"]] == [1, 1, 0]
    assert value["shards"][0] == {
        "shard": 1,
        "leader": 1,
        "term": 3,
        "commit_index": 10,
        "applied_index": 10,
        "revision": 7,
        "log_bytes": 2_000_000,
        "followers": [{"id": 2, "lag_entries": 0}, {"id": 3, "lag_entries": 0}],
        "missing": [],
        "voters": [1, 2, 3],
        "voters_outgoing": [],
        "staging": [],
        "leaving": [],
    }
    version = value["hosts"][0]["version"]
    assert value["learners"][1] == {"id": 201, "tier": 2, "parent": 101, "lag_entries": 0, "version": version}
    assert value["unreachable"] == [{"endpoint": "h:4", "reason": "connection refused"}]


def test_the_table_shows_the_version_of_each_learner(capsys) -> None:
    _print_tables(view_of(replaced(attrs.evolve(HEALTHY[-1], version="0.2.0"))))
    rows = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert ["101", "1", "1", "0", "0.1.0"] in rows
    assert ["201", "2", "101", "0", "0.2.0"] in rows


def change(*statuses: ShardStatus) -> str:
    return change_of(view_of([process(host, each) for host, each in enumerate(statuses, start=1)]).shards[0])


def test_a_membership_change_is_described_with_the_lag_of_staging_replicas() -> None:
    far = FollowerStatus(replica=4, match_index=3, silent_ms=5, copying=False)
    copied = FollowerStatus(replica=4, match_index=0, silent_ms=5, copying=True)
    assert change(shard(1, "leader")) == ""
    assert change(shard(1, "leader", membership=STAGING, followers=(far,))) == "staging 9 (7 behind), then 3 leaves"
    copying = shard(1, "leader", membership=STAGING, followers=(copied,))
    assert change(copying) == "staging 9 (receiving a snapshot), then 3 leaves"
    assert change(shard(1, "leader", membership=JOINT)) == "joint: 1 2 3 -> 1 2 9"


def test_without_a_leader_the_latest_known_configuration_is_shown() -> None:
    old, new = shard(1, "follower", membership=THREE, index=4), shard(1, "follower", membership=STAGING, index=8)
    for statuses in ((old, new), (new, old)):
        assert change(*statuses) == "staging 9 (lag unknown), then 3 leaves"


def test_the_json_describes_a_membership_change_by_host_ids() -> None:
    far = FollowerStatus(replica=4, match_index=3, silent_ms=5, copying=False)
    (shown,) = as_value(view_of([process(1, shard(1, "leader", membership=STAGING, followers=(far,)))]))["shards"]
    assert (shown["voters"], shown["leaving"]) == ([1, 2, 3], [3])
    assert shown["staging"] == [{"id": 9, "lag_entries": 7, "copying": False}]


def test_the_status_names_the_hosts_that_block_the_feature_level() -> None:
    """Host 2 runs an older version, host 3 is held at level 0, and host 4 is unreachable."""
    new = LevelStatus(known=1, awaited=(2, 3, 4))
    replies = [
        attrs.evolve(HEALTHY[0], level=new),
        HEALTHY[1],
        attrs.evolve(HEALTHY[2], level=attrs.evolve(new, hold=0)),
    ]
    view = view_of(replies)
    assert level_in_words(view.level) == (
        "feature level 0 is in use; 1 waits, since host 2 runs an older version, host 3 is held at 0, "
        "host 4 cannot be reached"
    )
    assert as_value(view)["feature_level"] == {
        "in_use": 0,
        "known": 1,
        "required": LEVEL_MIN,
        "awaited": [
            {"id": 2, "reason": "runs an older version"},
            {"id": 3, "reason": "is held at 0"},
            {"id": 4, "reason": "cannot be reached"},
        ],
    }
    risen = [attrs.evolve(reply, level=LevelStatus(known=1, raised=1, in_use=1)) for reply in HEALTHY]
    assert level_in_words(view_of(risen).level) == "feature level 1 is in use"


def test_the_feature_level_is_unknown_if_no_host_answers(capsys) -> None:
    view = view_of([], None, [Unreachable(1, "h:1", "refused")])
    _print_tables(view)
    assert "the feature level is unknown" in capsys.readouterr().out
    assert as_value(view)["feature_level"] == {"in_use": None, "known": None, "required": LEVEL_MIN, "awaited": []}


def test_the_status_shows_free_disk_space_and_refused_writes() -> None:
    reason = "its disk has 100 MiB left, and 256 MiB are needed"
    low = attrs.evolve(process(3), room=DiskStatus(100 << 20, Refused.PUTS, reason))
    view = view_of([process(1), attrs.evolve(process(2), room=DiskStatus(7 << 30)), low])
    shown = [(host["free_bytes"], host["refuses"], host["reason"]) for host in as_value(view)["hosts"]]
    assert shown == [(None, None, None), (7 << 30, None, None), (100 << 20, "puts", reason)]
    assert (
        describe_disk_status(low)
        == f"host 3 is low on disk space: {reason}; it refuses puts where no majority has space"
    )


def test_the_long_numbers_of_a_restored_cluster_are_shortened(capsys) -> None:
    index = 1_885_601_449_397_068
    _print_tables(view_of([process(1, shard(1, "leader", commit=index, applied=index - 1))]))
    printed = capsys.readouterr().out
    assert printed.partition("1 2 3")[2].split()[1:4] == ["...397,068", "...397,067", "7"]
    assert "--json has all" in printed
