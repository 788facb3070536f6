"""What an operator or the steward asks of a shard's voters, as a change for Raft, or a refusal in words."""

from __future__ import annotations

from typing import Final

from shardraft.errors import Conflict, InvalidArgument, Overloaded
from shardraft.host.voter import Voter, live_followers
from shardraft.raft.membership import MembershipChange
from shardraft.requests import ChangeMembersRequest
from shardraft.shards.survey import MoveRequest
from shardraft.types import NO_HOST, NO_REPLICA, HostId, Member, Membership, ReplicaId

_RETRY_MS: Final = 50


def change_members(voter: Voter, request: ChangeMembersRequest, now_us: int) -> None:
    """Propose the first step toward what is asked, unless it is so already or on its way.

    ``voter`` leads. Raises ``InvalidArgument`` for what makes no sense, ``Conflict`` for another change
    while one is under way and for one after which no majority would be alive, and ``Overloaded`` while the
    leader is too young, or is handing over, to begin any.
    """
    raft = voter.raft
    if request.add == request.remove:
        raise InvalidArgument("a change names a host to add or one to remove, or two different ones")
    if _is_under_way(raft.membership, request.add, request.remove):
        return
    _propose(voter, (request.add,) if request.add else (), (request.remove,) if request.remove else (), now_us)


def move(voter: Voter, request: MoveRequest, now_us: int) -> None:
    """Take the step of a plan, unless the shard has changed since it was made (``Conflict``); else as above."""
    raft = voter.raft
    if request.membership_index != raft.membership_index:
        raise Conflict("the voters have changed since this step was planned")
    if request.lead:
        raft.transfer(raft.membership.replica_on(request.lead), now_us, keep=True)
    elif len(request.add) + len(request.remove) > raft.config.members_max:
        raise InvalidArgument(f"a change names {raft.config.members_max} hosts at most")
    else:
        _propose(voter, request.add, request.remove, now_us)


def _propose(voter: Voter, add: tuple[HostId, ...], remove: tuple[HostId, ...], now_us: int) -> None:
    raft = voter.raft
    leading = raft.leading
    assert leading is not None, "only a leader is asked"
    if not leading.committed_own_term or raft.transferee != NO_REPLICA:
        raise Overloaded("the leader has just been elected, or is handing over", retry_after_ms=_RETRY_MS)
    change = _change(voter, add, remove)
    _check_quorum(voter, change, now_us)
    raft.propose_membership(change, now_us)
    voter.raft.has_ready = True


def _is_under_way(membership: Membership, add: HostId, remove: HostId) -> bool:
    """Whether the configuration is the one that is asked for, or a step toward it."""
    added, removed = membership.replica_on(add), membership.replica_on(remove)
    if added in membership.staging and added != NO_REPLICA:
        return removed == NO_REPLICA if remove == NO_HOST else removed in membership.leaving
    joins = add == NO_HOST or added in membership.voters
    goes = removed not in membership.voters and removed not in membership.staging
    return joins and goes


def _change(voter: Voter, add: tuple[HostId, ...], remove: tuple[HostId, ...]) -> MembershipChange:
    membership, first = voter.raft.membership, next_replica(voter)
    for host in remove:
        if membership.replica_on(host) == NO_REPLICA:
            raise InvalidArgument(f"host {host} holds no replica of shard {voter.shard}")
    members = tuple([Member(first + number, host) for number, host in enumerate(add)])
    return MembershipChange(members, tuple([membership.replica_on(host) for host in remove]))


def next_replica(voter: Voter) -> ReplicaId:
    """A number that no replica of the shard ever had: above all that the log and the state know.

    See docs/protocol.md, "Members".
    """
    configurations = [voter.raft.membership, *voter.raft.configurations.since(0)]
    known = [member.replica for each in configurations for member in each.members]
    return max([*known, voter.machine.last_replica]) + 1


def _check_quorum(voter: Voter, change: MembershipChange, now_us: int) -> None:
    """Refuse a change after which the shard could not commit: more of its voters would be silent than it bears."""
    raft = voter.raft
    voters = [replica for replica in raft.membership.voters if replica not in change.remove]
    followers = live_followers(voter, now_us)
    live = {raft.replica, *(progress.replica for progress in followers if progress.has_answered)}
    silent = [replica for replica in voters if replica not in live]
    count = len(voters) + len(change.add)
    if voters and count - len(silent) <= count // 2:
        if any(progress.replica in silent for progress in followers):
            text = "the leader has just been elected and has not heard from all voters yet"
            raise Overloaded(text, retry_after_ms=_RETRY_MS)
        hosts = ", ".join(str(raft.membership.host_of(replica)) for replica in silent)
        raise Conflict(f"of {count} voters then, host {hosts} would be silent: the shard would lose its quorum")
