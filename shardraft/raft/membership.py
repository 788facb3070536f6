"""Group configurations: their transitions, their encoding and their quorums (section 6; thesis 4).

All functions here are pure. ``raft.reconfiguration`` decides when the leader may take a step. A membership change
consists of steps, each of which is one ``MEMBERSHIP`` entry::

    voters ---- replicas to add? ----> the same voters, and the new replicas staging
       |                                         |  caught up
       +------------------------------>----------+--- one voter differs ----> the voters wanted
                                                 +--- more ----> joint ---- committed ----^

*Staging* replicas receive the log, but are part of no quorum. The leader leaves a joint configuration automatically, as
soon as it is committed.

A joint configuration has two *halves*, ``voters`` and ``voters_outgoing``, and a decision needs a majority of each
(thesis 4.3). An empty half agrees to everything, so a plain configuration is treated as a joint one without outgoing
voters.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping, Sequence
from enum import Enum
from typing import Final

import attrs

from shardraft.errors import Conflict, InvalidArgument
from shardraft.types import INTEGER_MAX, NO_HOST, NO_REPLICA, HostId, Member, Membership, ReplicaId

FORMAT_VERSION: Final = 1
UNKNOWN: Final = Membership((), ())
"""The empty configuration with which a newly added replica starts, until it receives one from the leader."""

_ID_MAX: Final = 2**32 - 1
_COUNTS: Final = struct.Struct("<BxHHHHH")
_MEMBER: Final = struct.Struct("<II")


class MembershipError(ValueError):
    """The bytes are not a valid configuration: they are damaged, inconsistent, or in a newer format."""


@attrs.frozen(slots=True)
class MembershipChange:
    """A request to add and remove voters in one change.

    With both ``add`` and ``remove``, voters are replaced without the number of voters dropping in between.
    """

    add: tuple[Member, ...] = ()
    """The new replicas. Each needs an id that the shard has never used, and a host without a replica of the shard."""
    remove: tuple[ReplicaId, ...] = ()
    """The ids of the replicas to remove. Removing any staging replica cancels the entire change that added it."""


# Configuration transitions


class EditKind(Enum):
    """What one edit does to one replica."""

    VOTE = "vote"
    """Make the replica a voter."""
    STAGE = "stage"
    """Make the replica staging: it receives the log without voting. It keeps any vote in ``voters_outgoing``."""
    REMOVE = "remove"
    """Remove the replica. An outgoing voter remains a member until the joint configuration is left."""


@attrs.frozen(slots=True)
class Edit:
    """A change to the status of one replica. ``host`` is required if the replica is not a member yet.

    Edits are idempotent: an edit that changes nothing is not an error.
    """

    kind: EditKind
    replica: ReplicaId
    host: HostId = NO_HOST


def simple(membership: Membership, edits: Sequence[Edit]) -> Membership:
    """Return the configuration after ``edits``, which may add or remove at most one voter (thesis 4.1).

    Every majority of the old voters then overlaps every majority of the new voters. Raises ``Conflict`` if
    ``membership`` is joint, and ``InvalidArgument`` if more than one voter changes or none remains.
    """
    if membership.is_joint:
        raise Conflict("the configuration is joint; it has to be left first")
    result = _edited(membership, edits)
    if len(set(result.voters) ^ set(membership.voters)) > 1:
        raise InvalidArgument("more than one voter changes, which takes a joint configuration")
    return result


def enter_joint(membership: Membership, edits: Sequence[Edit]) -> Membership:
    """Return the joint configuration of the current voters and the voters after ``edits`` (section 6).

    Raises ``Conflict`` if ``membership`` is already joint, and ``InvalidArgument`` if either half would have no voters.
    """
    if membership.is_joint:
        raise Conflict("the configuration is joint already")
    if not membership.voters:
        raise InvalidArgument("a configuration without voters cannot be half of a joint one")
    return _edited(attrs.evolve(membership, voters_outgoing=membership.voters), edits)


def leave_joint(membership: Membership) -> Membership:
    """Return the configuration without its outgoing voters. Raises ``Conflict`` if ``membership`` is not joint."""
    if not membership.is_joint:
        raise Conflict("the configuration is not joint")
    hosts = {member.replica: member.host for member in membership.members}
    return _configuration(hosts, set(membership.voters), (), set(membership.staging))


def _edited(membership: Membership, edits: Sequence[Edit]) -> Membership:
    hosts = {member.replica: member.host for member in membership.members}
    voters, staging = set(membership.voters), set(membership.staging)
    for edit in edits:
        if not NO_REPLICA < edit.replica <= _ID_MAX:
            raise InvalidArgument(f"{edit.replica} is not a replica id")
        voters.discard(edit.replica)
        staging.discard(edit.replica)
        if edit.kind is EditKind.REMOVE:
            continue
        (voters if edit.kind is EditKind.VOTE else staging).add(edit.replica)
        if hosts.setdefault(edit.replica, edit.host) == NO_HOST:
            raise InvalidArgument(f"replica {edit.replica} is not a member and no host was named for it")
    if not voters:
        raise InvalidArgument("no voter would remain")
    return _configuration(hosts, voters, membership.voters_outgoing, staging)


def _configuration(
    hosts: dict[ReplicaId, HostId],
    voters: set[ReplicaId],
    voters_outgoing: tuple[ReplicaId, ...],
    staging: set[ReplicaId],
) -> Membership:
    """Build a configuration whose members are exactly the given voters, outgoing voters and staging replicas."""
    replicas = sorted(voters | set(voters_outgoing) | staging)
    members = tuple(Member(replica, hosts[replica]) for replica in replicas)
    return Membership(members, tuple(sorted(voters)), voters_outgoing, tuple(sorted(staging)))


# The steps of a requested change


def begin_change(membership: Membership, change: MembershipChange, members_max: int) -> Membership:
    """Return the configuration of the first step of ``change``.

    New replicas start as staging, and ``leaving`` records the voters to remove when they are promoted, so that any
    later leader can complete the change. Raises ``InvalidArgument`` for an invalid change, and ``Conflict`` while
    another change is in progress.
    """
    if membership.is_joint:
        raise Conflict("another change of the membership is not finished")
    if membership.staging:
        return _cancel_change(membership, change)
    _check_change(membership, change, members_max)
    if not change.add:
        return _step(membership, [Edit(EditKind.REMOVE, replica) for replica in change.remove])
    staged = _edited(membership, [Edit(EditKind.STAGE, member.replica, member.host) for member in change.add])
    return attrs.evolve(staged, leaving=tuple(sorted(change.remove)))


def promote(membership: Membership) -> Membership:
    """Return the next configuration, which makes the staging replicas voters and removes the ``leaving`` voters."""
    edits = [Edit(EditKind.VOTE, replica) for replica in membership.staging]
    return _step(membership, edits + [Edit(EditKind.REMOVE, replica) for replica in membership.leaving])


def _step(membership: Membership, edits: list[Edit]) -> Membership:
    """Apply a single edit directly, and several edits through a joint configuration."""
    return simple(membership, edits) if len(edits) == 1 else enter_joint(membership, edits)


def _cancel_change(membership: Membership, change: MembershipChange) -> Membership:
    """Return the configuration without any staging replicas, which cancels the change in progress.

    Raises ``Conflict`` unless ``change`` only removes staging replicas.
    """
    if change.add or not change.remove or not set(change.remove) <= set(membership.staging):
        raise Conflict(f"replicas {_listed(membership.staging)} are staging; remove them to give that change up")
    return simple(membership, [Edit(EditKind.REMOVE, replica) for replica in membership.staging])


def _check_change(membership: Membership, change: MembershipChange, members_max: int) -> None:
    if not change.add and not change.remove:
        raise InvalidArgument("a change names at least one replica")
    for replica in change.remove:
        if replica not in membership.voters:
            raise InvalidArgument(f"replica {replica} is not a member")
    if len(set(change.remove)) < len(change.remove):
        raise InvalidArgument("a replica to remove is named twice")
    replicas = {member.replica for member in membership.members}
    hosts = {member.host for member in membership.members}
    for member in change.add:
        if not NO_REPLICA < member.replica <= _ID_MAX or not NO_HOST < member.host <= _ID_MAX:
            raise InvalidArgument(f"replica {member.replica} on host {member.host}: invalid replica id or host id")
        if member.replica in replicas:
            raise InvalidArgument(f"replica {member.replica} is a member already, or named twice")
        if member.host in hosts:
            raise InvalidArgument(f"host {member.host} would hold two replicas of this shard: choose another host")
        replicas.add(member.replica)
        hosts.add(member.host)
    if not change.add and set(change.remove) == set(membership.voters):
        raise InvalidArgument("no voter would remain")
    if len(replicas) > members_max:
        raise InvalidArgument(f"the group would have {len(replicas)} replicas, {members_max} at most")


def _listed(replicas: Iterable[ReplicaId]) -> str:
    return ", ".join(map(str, replicas))


# The payload of a MEMBERSHIP entry


def encode_membership(membership: Membership) -> bytes:
    """Encode a configuration. Equal configurations have equal encodings. The layout is little-endian::

    format u8 | pad u8 | members u16 | voters u16 | voters_outgoing u16 | staging u16 | leaving u16
    | (replica u32, host u32) of each member | replica u32 of each item of the other four lists, in that order
    """
    lists = (membership.voters, membership.voters_outgoing, membership.staging, membership.leaving)
    numbers = [replica for replicas in lists for replica in replicas]
    return b"".join(
        [
            _COUNTS.pack(FORMAT_VERSION, len(membership.members), *map(len, lists)),
            *[_MEMBER.pack(member.replica, member.host) for member in membership.members],
            struct.pack(f"<{len(numbers)}I", *numbers),
        ]
    )


def decode_membership(encoded: bytes) -> Membership:
    """Decode a configuration. Raises ``MembershipError`` unless the bytes are the encoding of a valid configuration."""
    if len(encoded) < _COUNTS.size:
        raise MembershipError("a configuration is shorter than its header")
    if encoded[0] != FORMAT_VERSION:
        raise MembershipError(f"configuration format {encoded[0]} is not the one this program reads ({FORMAT_VERSION})")
    _, members, *counts = _COUNTS.unpack_from(encoded)
    end = _COUNTS.size + members * _MEMBER.size
    if len(encoded) != end + 4 * sum(counts) or encoded[1]:
        raise MembershipError("a configuration has another length than it says")
    numbers = iter(struct.unpack_from(f"<{sum(counts)}I", encoded, end))
    lists = [tuple(next(numbers) for _ in range(count)) for count in counts]
    pairs = _MEMBER.iter_unpack(encoded[_COUNTS.size : end])
    membership = Membership(tuple(Member(replica, host) for replica, host in pairs), *lists)
    _check_possible(membership)
    return membership


def _check_possible(membership: Membership) -> None:
    """Raise ``MembershipError`` for a configuration that no sequence of changes can produce."""
    replicas = tuple(member.replica for member in membership.members)
    hosts = {member.host for member in membership.members}
    voters, staging = set(membership.voters), set(membership.staging)
    lists = (membership.voters, membership.voters_outgoing, membership.staging, membership.leaving)
    possible = (
        all(tuple(sorted(set(numbers))) == numbers for numbers in (replicas, *lists))
        and len(hosts) == len(replicas)
        and NO_HOST not in hosts
        and NO_REPLICA not in replicas
        and bool(voters)
        and voters.isdisjoint(staging)
        and set(replicas) == voters | set(membership.voters_outgoing) | staging
        and set(membership.leaving) <= voters
        and not (membership.leaving and (membership.is_joint or not staging))
    )
    if not possible:
        raise MembershipError("a configuration contradicts itself")


class VoteResult(Enum):
    """The outcome of an election, given the votes received so far."""

    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def majority_index(voters: tuple[ReplicaId, ...], reached: dict[ReplicaId, int]) -> int:
    """Return the highest value in ``reached``, such as a match index, that a majority of ``voters`` has reached.

    A voter missing from ``reached`` is at 0. Without voters the result is ``INTEGER_MAX``, so that an empty voter set
    never limits a joint quorum.
    """
    if not voters:
        return INTEGER_MAX
    if len(voters) == 3:  # Fast path for the usual group size: the median, without building a list.
        first, second, third = reached.get(voters[0], 0), reached.get(voters[1], 0), reached.get(voters[2], 0)
        return max(min(first, second), min(max(first, second), third))
    ascending = sorted([reached.get(voter, 0) for voter in voters])
    return ascending[(len(ascending) - 1) // 2]


def quorum_index(
    voters: tuple[ReplicaId, ...], voters_outgoing: tuple[ReplicaId, ...], reached: dict[ReplicaId, int]
) -> int:
    """Return the highest value that a majority of ``voters`` and a majority of any ``voters_outgoing`` have reached.

    For match indexes, this is the highest index that a quorum has stored. For rounds, it is the latest round that a
    quorum has acknowledged. For reply times, it is the time since which a quorum has replied.
    """
    index = majority_index(voters, reached)
    if voters_outgoing:
        index = min(index, majority_index(voters_outgoing, reached))
    return index


def majority_vote(voters: tuple[ReplicaId, ...], votes: Mapping[ReplicaId, bool]) -> VoteResult:
    """Return the outcome of ``votes`` among ``voters``.

    Without voters the result is ``WON``, so that an empty voter set never blocks a joint quorum (section 6; thesis
    4.3).
    """
    if not voters:
        return VoteResult.WON
    granted = refused = 0
    for voter in voters:
        vote = votes.get(voter)
        granted += vote is True
        refused += vote is False
    quorum = len(voters) // 2 + 1
    if granted >= quorum:
        return VoteResult.WON
    return VoteResult.LOST if len(voters) - refused < quorum else VoteResult.PENDING


def quorum_vote(
    voters: tuple[ReplicaId, ...], voters_outgoing: tuple[ReplicaId, ...], votes: Mapping[ReplicaId, bool]
) -> VoteResult:
    """Return the outcome of ``votes`` in a configuration that may be joint (section 6).

    The vote is won if both the new and the outgoing voters grant it by a majority, and lost if it is lost in either
    set.
    """
    halves = (majority_vote(voters, votes), majority_vote(voters_outgoing, votes))
    if VoteResult.LOST in halves:
        return VoteResult.LOST
    return VoteResult.PENDING if VoteResult.PENDING in halves else VoteResult.WON
