"""Checks that a lock has one holder at a time."""

from itertools import pairwise

from tests.system.checks.judgment import Judgment


def breaks(history):
    """Return the operator's attempts to break a lock, by the lock and the fencing number."""
    return {(event.lock, event.fencing): event for event in reversed(history.of("break"))}


def leases_never_overlap(history, world):
    broken = breaks(history)
    for lock, leases in history.grouped("lease", "lock").items():
        valid = sorted((lease for lease in leases if lease.valid_until), key=lambda lease: lease.fencing)
        for earlier, later in pairwise(valid):
            end = min(earlier.valid_until, earlier.ended)
            if breaking := broken.get((lock, earlier.fencing)):
                end = min(end, breaking.began)
            holds = end <= later.began and earlier.fencing < later.fencing
            yield Judgment(holds, f"{lock} had two holders", [later, earlier])


def holders_write_in_turn(history, world):
    """No write that the manual's table of late writes excludes has landed after a write of a later holder."""
    broken, covered = breaks(history), history.grouped("covered write", "lock")
    for lock, writes in history.grouped("guarded write", "lock").items():
        guarded = sorted((write for write in writes if write.is_ok), key=lambda write: write.fencing)
        uncertain = [write.fencing for write in writes if write.may_have_applied and not write.is_ok]
        for earlier, later in pairwise(guarded):
            between = sum(earlier.fencing < fencing < later.fencing for fencing in uncertain)
            holds = earlier.revision < later.revision and 0 < later.number - earlier.number <= 1 + between
            yield Judgment(holds, f"the holders of {lock} did not count in turn", [later, earlier])
        for write in covered[lock]:
            following = next((each for each in guarded if each.fencing > write.fencing), None)
            if following and write.is_ok and write.ended < write.valid_until and (lock, write.fencing) not in broken:
                yield Judgment(write.revision < following.revision, "the release overtook a write", [write, following])
