"""Checks of the fields that say where a reading came from, who contends for a lock, and why a call failed."""

import re
from collections import defaultdict

from tests.system import keyspace
from tests.system.checks.judgment import Judgment
from tests.system.checks.keys import DRIFT_FACTOR
from tests.system.checks.locks import breaks
from tests.system.checks.streams import Versions
from tests.system.history import NOT_APPLIED, UNKNOWN
from tests.system.world import HOSTS

RETRY_MS_MAX = 1000
_GATEWAY_NAME = re.compile(r".+:\d+")
"""The default client name, HOSTNAME:PID. Programs use the names of their processes."""


def readings_report_true_indexes(history, world):
    """An applied index determines the state of a tag on every replica, also across splits.

    So if a reading shows a revision, each reading with that index or a higher one has the tag's changes up to it.
    """
    versions, by_tag = Versions(history), defaultdict(list)
    for read in history.of("read"):
        if read.index is not None:
            ((key, (value, revision)),) = read.found.items()
            by_tag[keyspace.tag_of(key)].append((read.index, revision, key, value, read))
    for readings in by_tag.values():
        highest, witness = -1, None
        for index, revision, key, value, read in sorted(readings, key=lambda each: (each[0], -each[1])):
            if revision > highest:
                highest, witness = revision, read
            needed = max((each for each in versions.of_key[key] if each <= highest), default=0)
            holds = versions.latest_revision(key, value, read.ended) >= needed and index >= (value is not None)
            yield Judgment(holds, f"the index {index} does not fit the revision {revision} of {key}", [read, witness])


def readings_report_true_tiers(history, world):
    """A learner's tier has no upper bound, because in an outage it may follow its former descendant.

    A gateway does not name the server that has answered. ``inspect_tiers`` checks the exact tier.
    """
    for read in history.of("read"):
        if read.server is not None:
            if read.tier == 0:
                holds = read.server in (*HOSTS, "gateway")
            else:
                holds = read.tier > 0 and read.server.startswith(("learner", "gateway")) and not read.needs_leader
            yield Judgment(holds, f"{read.server} cannot serve this read from tier {read.tier}", [read])


def contenders_match_their_claims(history, world):
    blocks, leases, broken = history.of("block"), history.grouped("lease", "lock"), breaks(history)
    for listing in (each for each in history.of("contenders") if each.is_ok):
        begun = {each.name: each for each in blocks if each.lock == listing.lock and each.began < listing.ended}
        fencings = [each["fencing"] for each in listing.queue]
        yield Judgment(fencings == sorted(set(fencings)), "the queue is out of order", [listing])
        is_known = all(each["name"] in begun for each in listing.queue)
        holds = is_known and len(listing.queue) <= listing.length <= len(begun)
        yield Judgment(holds, "the queue has a claim that nobody made", [listing])
        for lease in leases[listing.lock]:
            if lease.fencing in fencings:
                listed = listing.queue[fencings.index(lease.fencing)]
                keys = {listed.get("key"), lease.key} - {None}  # A gateway reports no keys.
                holds = listed["name"] == lease.name and len(keys) <= 1
                yield Judgment(holds, "the contender differs from its lease", [listing, lease])
            if _is_held_during(listing, lease, begun, broken):
                yield Judgment(fencings[:1] == [lease.fencing], "the holder is not listed first", [listing, lease])


def _is_held_during(call, lease, blocks, broken):
    is_valid = lease.began < call.began and call.ended < min(lease.ended, lease.valid_until)
    # A router that closes releases its locks before their blocks end.
    return is_valid and (lease.lock, lease.fencing) not in broken and not blocks[lease.name].closes_early


def refusals_name_the_holder(history, world):
    """A gateway's refusal has no fencing number."""
    leases, broken = history.grouped("lease", "lock"), breaks(history)
    blocks = {each.name: each for each in history.of("block")}
    for block in blocks.values():
        if block.error == "LockHeld" and block.node != "http":
            held = [each for each in leases[block.lock] if _is_held_during(block, each, blocks, broken)]
            holds = block.found_revision > 0 and all(each.fencing == block.found_revision for each in held)
            yield Judgment(holds, "the refusal does not have the holder's fencing number", [block, *held])


def contenders_name_their_clients(history, world):
    """A new leader knows no names, so an empty name is undecided. A long series fails if all are empty."""
    blocks = history.grouped("block", "name")
    for listing in history.of("contenders"):
        for contender in (each for each in listing.queue or () if "client" in each):
            client = contender["client"]
            for block in blocks[contender["name"]]:
                holds = bool(_GATEWAY_NAME.fullmatch(client)) if block.node == "http" else client == block.process
                yield Judgment(holds if client else None, f"{client} did not write the claim", [listing, block])


def errors_have_true_fields(history, world):
    """An error names no replica, and may repeat the refusal of an earlier call. So its numbers only have bounds."""
    for shards in history.of("shards"):
        for event in (each for each in history.events if each.error):
            bounds = {
                "retry_after_ms": (1, RETRY_MS_MAX),
                "age_seconds": (0, DRIFT_FACTOR * (event.ended - shards.began)),
                "applied_index": (0, shards.last_index),
                "first_index": (0, shards.last_index + 1),
            }
            for name, (least, most) in bounds.items():
                if name in event:
                    yield Judgment(least <= event[name] <= most, f"{name} is not {least} to {most}", [event])
            if event.shard is not None:
                key = event.kind == "write" and event.conflicting_key
                possible = shards.of_tag[keyspace.tag_of(key)] if key in (event.written or ()) else shards.ids
                yield Judgment(event.shard in possible, f"the shard is none of {possible}", [event])
            if event.error == "PartialWrite" and event.written:
                holds = sorted([*event.revisions, *event.not_applied, *event.unknown]) == sorted(event.written)
                holds &= event.applied == (UNKNOWN if event.unknown else NOT_APPLIED)
                yield Judgment(holds, "the outcomes of the keys do not fit the call", [event])


def splits_match_the_shard_map(history, world):
    for shards in history.of("shards"):
        for split in history.of("split"):
            yield Judgment(split.reply in shards.splits, "the shard map has no such split", [split, shards])
        holds = len(shards.ids) == world.shards + len(shards.splits)
        yield Judgment(holds, "the splits do not explain the number of shards", [shards])
