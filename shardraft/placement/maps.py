"""Merges the shard maps in the hosts' reports."""

from __future__ import annotations

from collections.abc import Sequence

import attrs

from shardraft.requests.placement import HostReport
from shardraft.shards.labels import HostLabel
from shardraft.shards.marks import Mark, MarkKind, newest
from shardraft.shards.shard_map import ShardMap
from shardraft.shards.splits import Split
from shardraft.types import HostId, ShardId


def latest_intent(replies: Sequence[HostReport]) -> tuple[Split, ...]:
    """Return the newest list of completed and planned splits (``HostReport.intent``); empty if no host reports one."""
    intents = [reply.intent for reply in replies if reply.intent]
    return max(intents, key=lambda intent: intent[-1].epoch) if intents else ()


def _known_splits(replies: Sequence[HostReport]) -> tuple[Split, ...]:
    """Return the splits in the newest ``HostReport.intent`` that are known to be complete.

    The last split of that list is included only if a replica reports that it has carried it out. The hosts' maps are
    not enough, because a replica that has installed a snapshot can be ahead of its host's map.
    """
    intent = latest_intent(replies)
    if not intent:
        return ()
    reported = [(each.shard, each.epoch, each.end) for reply in replies for each in reply.replicas]
    return intent if (intent[-1].parent, intent[-1].epoch, intent[-1].boundary) in reported else intent[:-1]


def _reported_label(reply: HostReport, stored: HostLabel) -> HostLabel:
    """Return the label of the reporting host, with a new version if it differs from the ``stored`` one."""
    if (reply.domain, reply.leader_priority) == (stored.domain, stored.leader_priority):
        return stored
    return HostLabel(reply.host, stored.version + 1, reply.domain, reply.leader_priority)


def map_of(replies: Sequence[HostReport]) -> ShardMap:
    """Merge the shard maps of all reports. A host's address comes from the first map with the highest epoch."""
    joined = replies[0].shard_map
    for reply in replies[1:]:
        joined = joined.joined_with(reply.shard_map)
    labels = [_reported_label(reply, joined.label_of(reply.host)) for reply in replies]
    joined = joined.with_labels(tuple([label for label in labels if label.version]))
    splits = _known_splits(replies)
    if splits and splits[-1].epoch > joined.epoch:
        joined = joined.with_splits(splits)
    return attrs.evolve(joined, marks=newest(mark for reply in replies for mark in reply.shard_map.marks))


def _removed_members(replies: Sequence[HostReport]) -> list[HostId]:
    """Return the hosts that a current leader's host records as removed, but that are in that leader's configuration.

    Such a removal was refused by the shard's hosts, or the id is in use again. Both facts must come from one report,
    because a correct removal may happen between two reports.
    """
    terms: dict[ShardId, int] = {}
    for reply in replies:
        for report in reply.replicas:
            terms[report.shard] = max(report.term, terms.get(report.shard, 0))
    hosts: set[HostId] = set()
    for reply in replies:
        led = [each for each in reply.replicas if each.leads and each.term == terms[each.shard]]
        hosts |= reply.shard_map.removed_hosts() & {member.host for each in led for member in each.membership.members}
    return sorted(hosts)


def map_to_push(replies: Sequence[HostReport], *settings: tuple[MarkKind, HostId, int]) -> ShardMap:
    """Return the merged shard map to push to all hosts.

    Each of ``settings`` is the kind, host and value of an operator setting (a ``Mark``) to add, such as a drain. A host
    that has neither replied nor holds a replica is omitted. It may have been removed from the cluster, and be listed
    only by a host that was down at the time.
    """
    shard_map = map_of(replies)
    for member_host in _removed_members(replies):
        shard_map = shard_map.with_removal(member_host, is_removed=False)
    needed = {member.host for shard in shard_map.shards for member in shard.membership.members}
    needed.update([reply.host for reply in replies])
    version = shard_map.marks[-1].version if shard_map.marks else 0
    added = [Mark(kind, host, version + 1 + number, value) for number, (kind, host, value) in enumerate(settings)]
    marks = newest([*shard_map.marks, *added])
    return attrs.evolve(shard_map, hosts=tuple([each for each in shard_map.hosts if each.host in needed]), marks=marks)
