"""Checks of the fields that say where a reading came from, and who contends for a lock."""

import re
from collections import defaultdict

from tests.system import keyspace
from tests.system.checks.judgment import Judgment
from tests.system.checks.locks import breaks
from tests.system.checks.streams import Versions
from tests.system.world import HOSTS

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

    A gateway does not name the server that has answered.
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
            is_held = lease.began < listing.began and listing.ended < min(lease.ended, lease.valid_until)
            # A router that closes releases its locks before their blocks end.
            if is_held and (lease.lock, lease.fencing) not in broken and not begun[lease.name].closes_early:
                yield Judgment(fencings[:1] == [lease.fencing], "the holder is not listed first", [listing, lease])


def contenders_name_their_clients(history, world):
    """A new leader knows no names, so an empty name is undecided. A long series fails if all are empty."""
    blocks = history.grouped("block", "name")
    for listing in history.of("contenders"):
        for contender in (each for each in listing.queue or () if "client" in each):
            client = contender["client"]
            for block in blocks[contender["name"]]:
                holds = bool(_GATEWAY_NAME.fullmatch(client)) if block.node == "http" else client == block.process
                yield Judgment(holds if client else None, f"{client} did not write the claim", [listing, block])
