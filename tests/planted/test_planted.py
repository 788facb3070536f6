"""Every known bug has a patch that still applies to the source tree, and the simulator finds the bug."""

from __future__ import annotations

import shutil
from pathlib import Path

import attrs
import pytest

from shardraft.sim.options import SimulationOptions
from tests.planted.changes import is_affected
from tests.planted.finder import find, load
from tests.planted.patches import TREE, Hunk, PatchRefused, PlantedBug, apply, planted_bugs, read

BUGS = planted_bugs()
NAMES = [bug.name for bug in BUGS]

SEEDS_TRIED = 40
"""Number of seeds to try when the saved seed does not find a bug.

A change to the simulator changes the run of every seed, but most bugs are found within a few seeds.
"""

KNOWN = {
    "readiness": ["ready-before-caught-up"],
    "terms and votes": (
        "vote-not-persisted",
        "vote-forgotten-at-start",
        "vote-before-fsync",
        "candidacy-before-fsync",
        "term-not-persisted",
        "two-votes-in-a-term",
        "vote-for-a-shorter-log",
        "pre-vote-raises-the-term",
        "pre-vote-taken-for-a-later-term",
        "early-pre-vote-deposes-a-live-leader",
    ),
    "replication and the commit rule": (
        "ack-before-fsync",
        "leader-counts-itself-early",
        "unmatched-tail-acknowledged",
        "unmatched-tail-committed",
        "committed-entries-truncated",
        "older-term-committed-by-counting",
        "previous-term-unchecked",
        "heartbeat-commits-what-was-not-matched",
    ),
    "slow disks": (
        "slow-leader-steps-down-among-equals",
        "election-times-out-before-its-syncs",
        "slow-host-taken-for-hung",
        "ttls-run-while-disks-hang",
        "followers-count-a-hang",
    ),
    "fairness": (
        "participant-ignores-reservations",
        "any-session-passes-a-reservation",
        "expiry-ignores-reservations",
        "reservation-delays-an-overdue-key",
        "split-ignores-reservations",
        "reservations-without-a-recess",
        "batch-needs-all-recesses-at-once",
        "refused-write-leaves-no-placeholder",
        "refused-read-leaves-no-placeholder",
        "slow-hold-taken-for-stuck",
        "many-shards-reserved-in-turn",
        "reservation-not-renewed-for-commit",
        "reservation-ignores-the-leader-hint",
    ),
    "watches": (
        "resume-skips-inside-an-entry",
        "woken-poll-stays-parked",
        "streamed-page-skips-a-change",
        "progress-without-a-proof",
        "progress-past-an-undelivered-change",
        "only-the-last-entry-wakes-polls",
        "watch-waits-across-a-copy",
        "retried-batch-told-twice",
        "watcher-ignores-its-floor",
        "watch-age-ignores-unsent-changes",
        "watch-delivers-part-of-a-batch",
        "gate-ignores-holds",
        "gate-ignores-blockers",
        "token-omits-the-rest-of-its-group",
    ),
    "state machines": (
        "results-lost-across-a-snapshot",
        "call-ids-lost-across-a-snapshot",
        "machine-query-does-not-wait",
    ),
    "members": (
        "two-changes-at-once",
        "change-before-own-commit",
        "staging-voter-counted",
        "joint-majority-of-one-half",
        "configuration-missing-from-copies",
        "configuration-outlives-its-entry",
        "uncommitted-number-refutes-a-leader",
        "host-answers-for-a-stopped-replica",
        "removal-told-by-former-peers-alone",
        "silent-follower-forgotten-at-rest",
    ),
    "the planner": (
        "dead-on-one-word",
        "silence-from-the-election",
        "step-for-any-configuration",
        "evenness-before-domains",
        "evenness-ignores-room",
        "no-hysteresis",
        "change-never-given-up",
        "failed-target-chosen-again",
        "every-drain-admitted",
        "healed-into-a-majority",
        "healed-onto-one-machine",
        "machines-of-a-domain-ignored",
    ),
    "reads and leases": (
        "stale-read-of-a-deposed-leader",
        "read-before-own-commit",
        "read-outlives-its-term",
        "vote-within-a-lease",
        "lease-from-the-answer",
        "lease-forgotten-at-start",
        "lease-kept-while-handing-over",
        "lapsed-lease-answers",
        "short-list-accepts-an-earlier-proof",
        "lease-not-shortened-by-rho",
        "read-joins-an-earlier-round",
    ),
    "whole reads": (
        "read-without-round-three",
        "round-three-without-earlier-writes",
        "round-three-ignores-read-keys",
        "repair-ignores-holds",
        "summary-ignores-deletions",
        "revisions-remembered-too-late",
        "count-never-repaired",
    ),
    "proofs and tokens": (
        "ask-counts-before-own-commit",
        "ask-counts-two-of-five",
        "ask-reused-by-the-leader",
        "proof-aged-by-a-clock-that-sleeps",
        "proof-aged-by-a-perfect-clock",
        "proof-aged-from-its-receipt",
        "proof-asked-before-the-reader-came",
        "proof-before-own-commit",
        "proof-counts-before-it-is-applied",
        "new-learner-trusts-its-parent",
        "new-replica-serves-at-once",
        "part-serves-an-unheld-shard",
        "proof-of-a-former-ask",
        "proof-without-a-round",
        "token-forgets-what-was-read",
        "token-not-waited-for",
    ),
    "log, state and snapshots": (
        "flush-past-what-is-persisted",
        "overwritten-entries-look-persisted",
        "compaction-past-the-flushed-state",
        "applied-index-ahead-of-the-state",
        "applied-index-behind-the-state",
        "replay-past-the-commit-index",
        "vote-lost-with-the-log",
        "log-not-reconciled-at-start",
        "log-reset-before-the-state",
        "install-not-swept",
        "index-cache-outlives-a-flush",
        "start-believes-the-page-cache",
        "wiped-disk-let-in",
        "old-copy-let-in",
    ),
    "cluster identity": ("identity-check-skipped", "rejoin-as-former-replica"),
    "the read tree": ("cut-off-parent-kept", "first-answer-moves-a-learner", "learner-backlog-compacted"),
    "recovery": (
        "recovery-drops-the-tail",
        "recovery-repeats-revisions",
        "recovery-skips-fencing",
        "recovery-from-who-holds-least",
    ),
    "feature levels": (
        "level-taken-in-too-early",
        "level-forgotten-at-start",
        "level-used-before-fsync",
    ),
    "sessions and revisions": (
        "sessions-missing-from-copies",
        "session-limits-from-own-settings",
        "no-session-deduplication",
        "highest-sequence-instead-of-a-set",
        "one-revision-per-entry",
    ),
    "expiry and locks": (
        "log-time-goes-back",
        "expiry-removes-a-newer-value",
        "expiry-ends-with-the-time-slice",
        "outage-expires-everybody",
        "lock-lease-from-a-repeated-sending",
        "former-holder-writes-late",
        "release-overtakes-a-write",
        "release-misses-a-paused-put",
        "release-overtakes-a-queued-write",
        "try-gives-up-at-the-front",
        "release-wakes-nobody",
        "session-freed-too-early",
        "session-ended-despite-a-duplicate",
    ),
    "splits": (
        "child-made-twice",
        "child-without-sessions",
        "empty-child-left-unfilled",
        "empty-child-serves-reads",
        "keys-stay-after-a-snapshot",
        "members-change-in-a-young-split",
        "prepare-ignores-the-range",
        "range-checked-before-the-wait",
        "replay-with-the-present-range",
        "snapshot-skips-a-young-split",
        "split-during-a-transaction",
        "split-over-a-tombstone",
        "split-resets-the-vote",
        "split-waits-a-fixed-time",
        "splits-ignore-aborted-transactions",
        "split-during-a-backup",
        "backup-ignores-a-split",
        "recovery-reuses-an-epoch",
        "recovery-relies-on-its-hold",
        "host-accepts-a-map-without-its-split",
        "vote-request-creates-no-child",
    ),
    "in-memory replicas": ("replica-age-from-a-polls-arrival", "replica-trusts-its-scan"),
    "transactions": ("single-read-not-validated", "reservation-ignored", "group-applied-in-part"),
    "transactions across shards": (
        "write-ignores-holds",
        "get-ignores-holds",
        "zero-age-read-ignores-holds",
        "scan-misses-held-new-key",
        "held-key-expires",
        "held-key-never-expires",
        "checked-keys-not-held",
        "range-check-misses-an-insert",
        "range-not-held",
        "condition-checked-before-hold",
        "held-key-refusal-is-certain",
        "apply-sent-before-commit",
        "apply-sent-before-begin",
        "inherited-record-aborted-on-silence",
        "inherited-record-applied-early",
        "inherited-record-counts-any-refusal",
        "refusal-not-stored",
        "number-gap-missing",
        "number-beyond-the-gap",
        "refusal-sent-before-abort",
        "abort-overrides-commit",
        "end-before-all-receipts",
        "acknowledged-at-commit",
        "transaction-begins-twice",
        "receipt-not-kept",
        "late-prepare-accepted",
        "open-list-reopens-transaction",
        "hold-times-out",
        "participant-never-asks",
        "holds-missing-from-flush",
        "holds-missing-from-snapshot",
        "prepares-in-parallel",
        "blocked-tries-again",
        "new-leader-prepares-in-order",
        "blocked-keeps-its-holds",
        "last-vote-commits",
        "limited-wait-never-ends",
        "vote-truncated-at-its-share",
        "too-large-scan-not-validated",
        "unconfirmed-read-not-validated",
        "second-read-ignores-deletions",
        "backup-trusts-its-pause",
        "backup-ignores-open-transactions",
    ),
    "cuts": (
        "cut-ignores-holds",
        "cut-never-lowered",
        "cut-fixed-after-one-round",
        "get-many-ignores-needs",
        "forgotten-parts-trusted",
        "cut-below-its-policy",
        "linearizable-cut-ignores-holds",
        "pin-keeps-the-last-record",
        "exact-cut-shows-plain-writes",
        "flush-skips-its-lookups",
        "past-not-saved",
        "token-has-the-hold-index",
    ),
    "archives": (
        "replayed-commit-before-prepare",
        "replayed-apply-before-commit",
        "replayed-apply-before-prepare",
        "replayed-open-list-before-commit",
        "replay-ignores-receipts",
        "replayed-end-before-apply",
        "replayed-splits-out-of-order",
        "replay-not-finished",
        "finished-part-reuses-revisions",
    ),
    "clients": (
        "backoff-loses-a-write",
        "copied-routers-share-ids",
        "write-on-an-unconfirmed-connection",
        "granted-place-not-kept",
        "slow-link-taken-for-silent",
        "refusal-fails-neighbours",
        "halves-lose-their-positions",
        "reused-address-blocks-stale-reads",
        "late-learner-missed",
        "first-address-kept-forever",
    ),
}
"""The planted bugs by area: violations of the protocol, and bugs known from Raft's papers and other systems."""


def test_every_known_bug_is_planted() -> None:
    assert sorted(NAMES) == sorted(name for names in KNOWN.values() for name in names)


@pytest.mark.parametrize("bug", BUGS, ids=NAMES)
def test_the_patch_still_applies(bug: PlantedBug, tmp_path: Path) -> None:
    for path in {hunk.path for hunk in bug.hunks}:
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(TREE / path, tmp_path / path)
    for path in apply(bug, tmp_path):
        patched = path.read_text()
        assert patched != (TREE / path.relative_to(tmp_path)).read_text()
        compile(patched, str(path), "exec")


@pytest.mark.planted
@pytest.mark.parametrize("bug", BUGS, ids=NAMES)
def test_the_simulator_finds_the_bug(bug: PlantedBug, record_property) -> None:
    saved = load().get(bug.name)
    found = find(bug, saved, SEEDS_TRIED)
    if found.seed != saved:
        record_property("stale seed", bug.name)
    assert found.seed is not None, (
        f"{bug.name} hides from its kept seed and from {SEEDS_TRIED} others; what they see instead: {found.other};"
        " see how `make planted-bugs` fares, which tries 500"
    )


# Tests of the patching and search tools.


def harmless(old: str, new: str) -> PlantedBug:
    """Return a planted bug that replaces one line of ``raft/membership.py`` and does not violate election safety."""
    hunk = Hunk("shardraft/raft/membership.py", (old,), (new,))
    return PlantedBug("harmless", "none.", "nothing.", ("election safety",), "--shards 1 --seconds 1", (hunk,))


DOCSTRING = '    """The outcome of an election, given the votes received so far."""'


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        (None, True),
        ({"README.md", "shardraft/raft/membership.py"}, True),
        ({"shardraft/sim/world.py", "tests/planted/caught.json"}, False),
        ({"tests/planted/harmless.patch"}, True),
        ({"shardraft/raft/log.py", "tests/planted/other.patch", "tests/sim/splits/split_scenarios.py"}, False),
    ],
)
def test_a_bug_is_affected_only_by_its_patch_and_the_patched_files(changed, expected) -> None:
    assert is_affected(harmless(DOCSTRING, ""), changed) == expected


def test_a_patch_for_other_lines_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "shardraft" / "raft"
    path.mkdir(parents=True)
    shutil.copy(TREE / "shardraft/raft/membership.py", path)
    with pytest.raises(PatchRefused, match="stand 0 times"):
        apply(harmless("No such line.", ""), tmp_path)
    with pytest.raises(PatchRefused, match=r"stand [2-9] times"):
        apply(harmless("    if not voters:", ""), tmp_path)


@pytest.mark.parametrize(
    "text",
    [
        "Mistake: m\nBreaks: b\n\n--- a/x\n+++ b/x\n",
        "Mistake: m\nBreaks: b\nCaught by: c\n",
        "Mistake: m\nBreaks: b\nCaught by: c\nSeed: 5\n\n--- a/x\n+++ b/x\n",
    ],
    ids=["nothing catches it", "nothing is changed", "an unknown line"],
)
def test_a_malformed_patch_file_is_refused(text: str, tmp_path: Path) -> None:
    path = tmp_path / "some.patch"
    path.write_text(text)
    with pytest.raises(PatchRefused):
        read(path)


def test_the_world_line_is_parsed_into_simulation_options() -> None:
    bug = attrs.evolve(harmless(DOCSTRING, ""), world='--spares 2 --learners 0 --kinds "add member,crash leader"')
    options = bug.options(7)
    kinds = ("add member", "crash leader")
    assert options == SimulationOptions(
        seed=7, spares=2, learners=(), kinds=kinds, modes=(), whole_reads=False, cut_reads=False
    )
    with pytest.raises(PatchRefused, match="no option --speed"):
        attrs.evolve(bug, world="--speed 3").options(7)


def test_a_patch_that_breaks_nothing_is_not_found() -> None:
    found = find(harmless(DOCSTRING, '    """Who wins."""'), None, seeds_max=2)
    assert (found.seed, found.passed, found.other) == (None, 2, None)


def test_an_unrelated_exception_does_not_count_as_finding_the_bug() -> None:
    line = "    quorum = len(voters) // 2 + 1"
    found = find(harmless(line, "    quorum = voters.nothing"), None, seeds_max=1)
    assert (found.seed, found.passed) == (None, 0)
    assert found.other is not None
    assert "AttributeError" in found.other
