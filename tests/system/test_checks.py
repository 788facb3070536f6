"""Each check accepts a good history, and rejects one that differs in a single event."""

import math

import pytest

from tests.system import checks
from tests.system.histories import (
    BEAT,
    KEY,
    OTHER_KEY,
    WORLD,
    abandoned_wait,
    call,
    changes,
    event,
    fault,
    judged,
    read,
    stream,
    ttls,
    write,
)
from tests.system.history import NOT_APPLIED, UNKNOWN
from tests.system.keyspace import QUIET_KEY

ANN, BOB = "accounts/{0}", "accounts/{1}"
TWO_WRITES = [write(1, "a", 1), write(2, "b", 2)]
A, B, C = (KEY, "a", 1), (KEY, "b", 2), (KEY, "c", 3)
TRANSFERRED = {ANN: "990 1", BOB: "1010 1", "receipts/1": "1"}
CUT = fault("cut links", 0, 99)


def add(began, total, **fields):
    return call("add", began, counter="counters/1", total=total, **fields)


def transfer(began, version, **fields):
    return call("transfer", began, versions={ANN: version, BOB: version}, receipt="receipts/1", **fields)


def audit(began, version, total=2000):
    return call("audit", began, versions={ANN: version, BOB: version}, accounts=2, total=total)


def long_audit(**fields):
    return call("long audit", 1, **{"accounts": 2, "total": 2000, "changes": 6, "transfers": 3} | fields)


def snapshot(contents):
    return event("snapshot", 9, as_of=8, until=9, contents=contents)


def copy(contents, **fields):
    return event("copy", 9, contents=contents, **fields)


def lease(began, ended, fencing, valid_until=10):
    return event("lease", began, ended, lock="first", name="claim", key="k", fencing=fencing, valid_until=valid_until)


def block(began, ended, **fields):
    return call("block", began, ended, lock="first", name="claim", has_many_requests=True, **fields)


def locked_write(kind, fencing, revision, **fields):
    return call(f"{kind} write", fencing, lock="first", fencing=fencing, revision=revision, valid_until=10, **fields)


def breaking(began):
    return event("break", began, lock="first", fencing=1, is_done=True)


def hold(**fields):
    return event("hold", 0, 30, ttl=10, lock="held", fencing=1, **fields)


def beat(began, **fields):
    return write(began, "beat", 5, BEAT, probe="puts", **fields)


def beat_arrives(moment):
    return changes(moment, (BEAT, "beat", 5))


def age(moment, as_of, **fields):
    return event("age", moment, stream="stream", as_of=as_of, seconds=as_of and moment - as_of, **fields)


def heartbeat(moment, due, seconds):
    return event("age", moment, process="http.1", stream="stream", as_of=due - seconds, seconds=seconds)


def reading_at(index, value, revision, key=KEY):
    return call("read", 9, found={key: (value, revision)}, index=index)


def served(server, tier, **fields):
    return read(1, None, 0, server=server, tier=tier, **fields)


def conflict(key, **fields):
    return write(1, "a", None, if_revision=1, outcome=NOT_APPLIED, error="Conflict", conflicting_key=key, **fields)


def contenders(*queue, began=2, length=None):
    """Each contender is given by the fields in which it differs from the holder."""
    queue = [{"name": "claim", "fencing": 1} | each for each in queue]
    return call("contenders", began, lock="first", queue=queue, length=length or len(queue))


def command(code, errors=""):
    return event("command", 1, 2, words=["backup", "-"], code=code, errors=errors)


def failure(**fields):
    return call("count", 1, outcome=NOT_APPLIED, error="Unavailable", **fields)


def partial_write(**fields):
    outcomes = {"revisions": {KEY: 1}, "not_applied": [OTHER_KEY], "unknown": [], "applied": NOT_APPLIED} | fields
    return call("write", 1, written={KEY: "a", OTHER_KEY: "a"}, outcome=UNKNOWN, error="PartialWrite", **outcomes)


def refusal(began, found_revision):
    return call("block", began, lock="first", name="refused", error="LockHeld", found_revision=found_revision)


def shards(*splits):
    return event("shards", 0, 99, ids=range(1, WORLD.shards + 2), last_index=9, of_tag={"0": [1]}, splits=splits)


SPLIT = [1, 2, 2, 512, None]
HELD = [block(0, 9), lease(1, 5, 1), call("block", 1, lock="first", name="waiter", process="http.1")]
WAITER = {"name": "waiter", "fencing": 2}
QUIET = [event("stream", 0, 99, "http.1", id="stream", mode="watch", prefix=QUIET_KEY, router_opened=0), beat(1)]

# For each check: the events that both histories have, a good event, and a bad one.
CASES = {
    "every_call_ends": [
        (
            [call("count", 1, math.inf), call("count", 1)],
            event("exit", 99, subject="trio.1", is_hung=False),
            event("exit", 99, subject="trio.1", is_hung=True),
        )
    ],
    "nothing_crashes": [
        ([], call("count", 1, error="Unavailable"), call("count", 1, error="KeyError")),
        ([], command(3), command(1, "Traceback")),
    ],
    "keys_are_linearizable": [
        ([partial_write()], read(3, "a", 1), read(3, None, 0)),
        (TWO_WRITES, read(3, "b", 2), read(3, "a", 1)),
        (TWO_WRITES, read(3, "a", 1, age=1), read(3, "a", 1, age=0.2)),
        (TWO_WRITES, read(3, "a", 1, None, ages={KEY: 1}), read(3, "a", 1, None, ages={KEY: 0.2})),
        (TWO_WRITES, write(3, "c", 3, if_revision=2), write(3, "c", 3, if_revision=1)),
        ([*TWO_WRITES, read(4, None, 0)], write(3, None, 3), write(3, None, None, outcome=NOT_APPLIED)),
    ],
    "writes_apply_once": [
        ([partial_write()], changes(3, A), changes(3, (KEY, "a", 2))),
        ([partial_write()], changes(3, A), changes(3, (OTHER_KEY, "a", 1))),
        (TWO_WRITES, changes(3, A, B), changes(3, A, B, (KEY, "a", 3))),
        (TWO_WRITES, changes(3, A), changes(3, C)),
        ([changes(3, A)], write(1, "a", None, outcome=UNKNOWN), write(1, "a", None, outcome=NOT_APPLIED)),
    ],
    "causal_reads_see_own_writes": [
        (TWO_WRITES, read(3, "b", 2, None, at_least={KEY: 2}), read(3, "a", 1, None, at_least={KEY: 2})),
        ([write(2, "b", 2), read(4, None, 0, None, at_least={KEY: 2})], write(3, None, 3), write(1, None, 1)),
    ],
    "additions_count_once": [
        ([add(1, 1)], add(2, 2), add(2, 3)),
        ([add(1, 1)], add(1, 2), add(1, 1)),
        ([add(2, 2)], add(1, None, outcome=UNKNOWN), add(1, None, outcome=NOT_APPLIED)),
        ([add(1, 1)], snapshot({"counters/1": "1"}), snapshot({})),
    ],
    "keys_never_expire_early": [([], call("expiry", 1, due=2, is_present=True), call("expiry", 1, due=2))],
    "readings_report_true_indexes": [
        ([*TWO_WRITES, reading_at(7, "b", 2)], reading_at(6, "a", 1), reading_at(7, "a", 1)),
        ([*TWO_WRITES, reading_at(7, "a", 1)], reading_at(8, "b", 2), reading_at(6, "b", 2)),
        ([*TWO_WRITES, reading_at(8, "a", 1)], reading_at(7, "c", 5, OTHER_KEY), reading_at(7, "c", 5, BEAT)),
        (
            [*TWO_WRITES, reading_at(7, "b", 2), reading_at(8, None, 0)],
            *[write(3, None, None, outcome=outcome) for outcome in (UNKNOWN, NOT_APPLIED)],
        ),
        (TWO_WRITES, reading_at(0, None, 0), reading_at(0, "a", 1)),
    ],
    "readings_report_true_tiers": [
        ([], served("host-1", 0), served("host-1", 1)),
        ([], served("host-1", 0), served("", 0)),
        ([], served("learner-201", 2), served("learner-201", 0)),
        ([], served("gateway", 2), served("gateway", -1)),
        ([], served("gateway", 0, needs_leader=True), served("gateway", 1, needs_leader=True)),
    ],
    "contenders_match_their_claims": [
        ([*HELD, call("block", 1, name="a registration")], contenders({}, WAITER), contenders(WAITER)),
        (HELD, contenders({}, WAITER, began=6), contenders(WAITER, {}, began=6)),
        (HELD, contenders({}), contenders({}, WAITER | {"name": "nobody"})),
        (HELD, contenders({}), contenders({"name": "waiter"})),
        (HELD, contenders({"key": "k"}), contenders({"key": "another"})),
        (HELD, contenders({}, length=2), contenders({}, length=3)),
        (HELD, contenders(began=4.9), contenders()),
        ([*HELD, contenders()], breaking(1.5), fault("kill", 1, 2, "host-1")),
    ],
    "contenders_name_their_clients": [
        ([*HELD, contenders({"client": ""})], contenders({"client": "trio.1"}), contenders({"client": "trio.2"})),
        (HELD, *[contenders({}, WAITER | {"client": name}) for name in ("box:7", "trio.1")]),
    ],
    "errors_have_true_fields": [
        *[
            ([shards(SPLIT)], failure(**{name: 1}), failure(**{name: wrong}))
            for name in ("shard", "retry_after_ms", "age_seconds", "applied_index", "first_index")
            for wrong in (-1, 2000)
        ],
        ([shards(SPLIT)], conflict(KEY, shard=1), conflict(KEY, shard=2)),
        *[
            ([shards(SPLIT)], partial_write(), partial_write(**wrong))
            for wrong in ({"revisions": {}}, {"not_applied": []}, {"unknown": [KEY]}, {"applied": UNKNOWN})
        ],
    ],
    "refusals_name_the_holder": [(HELD, refusal(2, 1), refusal(2, 2)), (HELD, refusal(4.9, 2), refusal(4.9, 0))],
    "splits_match_the_shard_map": [
        ([], shards(SPLIT), shards()),
        *[
            (
                [shards(SPLIT)],
                event("split", 1, reply=SPLIT),
                event("split", 1, reply=[*SPLIT[:at], 7, *SPLIT[at + 1 :]]),
            )
            for at in range(len(SPLIT))
        ],
    ],
    "results_are_consistent": [
        *[([], conflict(KEY), conflict(wrong)) for wrong in (None, OTHER_KEY)],
        *[([], ttls(3), ttls(wrong)) for wrong in (None, 2, 6)],
        *[([], read(1, None, 0, ages={KEY: 0.4}), read(1, None, 0, ages={KEY: wrong})) for wrong in (None, 1)],
    ],
    "lists_report_current_ttls": [([ttls(2.95)], ttls(3.1, last_leader="b"), ttls(3.1))],
    "watches_report_true_ages": [
        ([stream(0, 9), beat(1), age(2, 1), beat_arrives(4)], age(5, 2), age(3, 2)),
        (
            [
                *QUIET,
                write(20, "a", 6, QUIET_KEY, probe="puts"),
                changes(40, (QUIET_KEY, "a", 6)),
                heartbeat(66, 65, 1),
            ],
            heartbeat(35, due=25, seconds=6),
            heartbeat(35, due=25, seconds=1),
        ),
    ],
    "watches_miss_nothing": [
        ([stream(0, 9), *TWO_WRITES], changes(3, A, B), changes(3, B)),
        ([stream(0, 9), *TWO_WRITES], changes(3, A), changes(3, A, A)),
        ([stream(3, 9), *TWO_WRITES, write(4, "c", 3)], changes(5, C), changes(5, A, C)),
        ([stream(0, 9, "follow"), *TWO_WRITES], changes(3, B), changes(3, B, A)),
        ([stream(9, 9, "archive"), *TWO_WRITES], changes(9, A, B), changes(9, A)),
    ],
    "copies_miss_nothing": [
        ([*TWO_WRITES, beat(3)], copy({KEY: "a"}), copy({KEY: "a", BEAT: "beat"})),
        (TWO_WRITES, copy({KEY: "a"}, as_of=2), copy({KEY: "a"}, as_of=3)),
        (TWO_WRITES, snapshot({KEY: "b"}), snapshot({})),
        ([*TWO_WRITES, write(3, None, 3)], snapshot({}), snapshot({KEY: "b"})),
    ],
    "transactions_are_atomic": [
        ([], audit(1, 0), audit(1, 0, total=1990)),
        (
            [
                stream(9, 9, "archive"),
                call("write", 1, written={KEY: "a", OTHER_KEY: "a"}, is_atomic=True, outcome=UNKNOWN),
            ],
            changes(9, A, (OTHER_KEY, "a", 1)),
            changes(9, A),
        ),
    ],
    "transactions_are_serializable": [
        ([transfer(1, 0)], transfer(1, 1), transfer(1, 0)),
        ([transfer(1, 0)], audit(2, 1), audit(2, 0)),
    ],
    "plain_reads_are_whole": [
        ([], *[call("plain audit", 1, accounts=2, total=total, is_stale=is_stale) for total in (2000, 1990)])
        for is_stale in (False, True)
    ],
    "long_scans_are_whole": [
        ([], long_audit(), long_audit(total=1990)),
        ([], long_audit(), long_audit(transfers=4)),
        ([], long_audit(is_stale=True), long_audit(is_stale=True, accounts=1, total=1000)),
    ],
    "mirrors_are_whole": [([], *[event("mirror audit", 9, accounts=2, total=total) for total in (2000, 1990)])],
    "restores_are_whole": [
        ([transfer(1, 0)], snapshot(TRANSFERRED), snapshot(TRANSFERRED | {BOB: "1000 0"})),
        ([transfer(1, 0)], snapshot(TRANSFERRED), snapshot({ANN: "980 2", BOB: "1020 2", "receipts/1": "2"})),
        ([snapshot({ANN: "1000 0", BOB: "1000 0"})], transfer(8, 0), transfer(1, 0)),
        ([snapshot(TRANSFERRED)], transfer(8, 0), transfer(10, 0)),
        ([snapshot(TRANSFERRED)], transfer(1, 0, outcome=UNKNOWN), transfer(1, 0, outcome=NOT_APPLIED)),
    ],
    "leases_never_overlap": [
        ([block(0, 9), lease(1, 3, 1)], lease(3, 4, 2), lease(2, 4, 2)),
        ([block(0, 9), lease(1, 3, 2)], lease(4, 5, 3), lease(4, 5, 1)),
        ([block(0, 9), lease(5, 6, 2)], lease(1, math.inf, 1, valid_until=4), lease(1, math.inf, 1)),
        ([block(0, 9), lease(1, 5, 1), lease(3, 4, 2)], breaking(2), breaking(4)),
    ],
    "holders_write_in_turn": [
        (
            [locked_write("guarded", 1, 5, number=1)],
            locked_write("guarded", 2, 6, number=2),
            locked_write("guarded", 2, 6, number=1),
        ),
        ([locked_write("guarded", 2, 6, number=1)], locked_write("covered", 1, 5), locked_write("covered", 1, 7)),
    ],
    "calls_meet_their_deadlines": [
        ([], call("count", 1, 6), call("count", 1, 20)),
        ([call("count", 1, 20), call("count", 50)], fault("pause", 2, 19, "trio"), fault("partition", 2, 19, "trio")),
    ],
    "calls_succeed": [
        ([call("count", 1, outcome=UNKNOWN)] * 20, call("count", 2), call("count", 2, process="http.1")),
    ],
    "holders_keep_their_locks": [
        ([fault("small disk", 10, 40), fault("kill", 10, 40, "host-1")], hold(is_kept=True), hold()),
        (
            [hold(), event("hold", 60, 90, ttl=10, is_kept=True)],
            fault("kill", 10, 40, "host-1", "host-2"),
            fault("kill", 10, 40, "host-1", "learner-101"),
        ),
    ],
    "broken_locks_are_reported": [([lease(1, 5, 1), breaking(2)], block(0, 5.1, outcome=NOT_APPLIED), block(0, 5.1))],
    "ended_blocks_leave_nothing": [
        (
            [block(0, 1), call("claims", 2, names=["claim"])],
            call("claims", 9, names=[]),
            call("claims", 9, names=["claim"]),
        )
    ],
    "streams_become_current": [
        (QUIET, heartbeat(50, due=25, seconds=2), heartbeat(50, due=50, seconds=20)),
        (
            [*QUIET, heartbeat(35, 35, 2), heartbeat(60, 60, 20)],
            *[fault("partition", 40, 60, node) for node in ("gateway", "trio")],
        ),
        *[([stream(0, 99)], age(50, 47), age(50, wrong)) for wrong in (None, 30)],
        ([stream(0, 99)], age(50, None, resumed=49), age(50, None, resumed=39)),
        (
            [stream(0, 200, process="fleet.1"), fault("partition", 9, 200, "learner-201"), beat(10)],
            *map(beat_arrives, (25, 50)),
        ),
        ([stream(0, 200), fault("kill", 1, 2, "host-1"), beat(10)], beat_arrives(90), changes(90)),
    ],
    "streams_continue": [
        ([], stream(0, 99), stream(0, 99, error="Unavailable")),
        ([], stream(0, 99), stream(0, 99, error="Compacted")),
    ],
    "outages_are_short": [([fault("kill", 0, 99, "host-1")], beat(1, ended=9), beat(1, ended=30))],
    "cut_links_are_bypassed": [
        ([CUT, event("step", 0, 9, name="back_up", outcome=UNKNOWN)], beat(1, ended=5), beat(1, ended=7)),
        ([CUT, stream(0, 99, process="leaf.1"), beat(1)], beat_arrives(9), beat_arrives(15)),
    ],
    "cut_connections_close": [
        ([], fault("cut links", 0, 27, connected=[]), fault("cut links", 0, 27, connected=[("host-1", "host-2")]))
    ],
    "backups_succeed": [([fault("kill", 0, 9, "host-1")], command(0), command(3))],
    "the_archive_has_no_gap": [
        ([], event("archive", 9, periods=[(0, 9)]), event("archive", 9, periods=[(0, 4), (5, 9)]))
    ],
}


@pytest.mark.parametrize(("check", "case"), [(check, case) for check, cases in CASES.items() for case in cases])
def test_a_check_tells_a_good_history_from_a_bad_one(check, case):
    common, good, bad = case
    failures, report = judged(*common, good)
    assert check not in failures
    assert check not in report.idle_checks
    failures, _ = judged(*common, bad)
    assert check in failures
    assert failures[check][0].events


@pytest.mark.parametrize(("released", "may_be_granted"), [(1.5, True), (2.5, True), (5, False)])
def test_the_claim_of_an_http_waiter_may_stay_only_if_it_may_have_been_granted(released, may_be_granted):
    failures, _ = judged(fault("start", 0, 1, "http"), *abandoned_wait(released))
    assert ("ended_blocks_leave_nothing" not in failures) == may_be_granted


def test_client_names_that_are_always_empty_do_not_pass():
    _, report = judged(*HELD, contenders({"client": ""}))
    assert "contenders_name_their_clients" in report.idle_checks


def test_every_check_has_a_case():
    assert CASES.keys() == {name for name, function in (checks.SAFETY | checks.HARM).items() if function}
