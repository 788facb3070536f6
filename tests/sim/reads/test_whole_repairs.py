"""A read that concurrent writes have torn is repaired in at most three rounds (docs/protocol/reads.md)."""

import pytest

from shardraft.config import HostConfig, Limits
from shardraft.errors import DeadlineExceeded, InvalidArgument
from shardraft.host.watches.history import READ_PIN_US
from shardraft.requests import Consistency, OrderedScanRequest, ScanPart
from shardraft.requests.scans import CATCH_UP, ONLY_KEYS_MAX
from shardraft.requests.write_sets import READ_RANGE, combined, row_after
from shardraft.shards.keyspace import KeyRange
from shardraft_router.core import RouterLimits
from shardraft_router.core.freshness import Demand
from shardraft_router.core.scans.ordered_pages import ScanOptions
from shardraft_router.core.scans.plans import plan_scan
from shardraft_router.core.whole.scans import CATCH_UP_INTERVAL_US, WholeScan
from shardraft_router.core.whole.spare_rows import RANGES_MAX, SCANS_WITH_SPARE_ROWS, SPARE_BYTES_MAX, SPARE_ROWS_MAX
from tests.sim.reads.scripted_reads import KEYS, Script, delete, keep, put


@pytest.fixture
def script():
    return Script()


@pytest.fixture(params=["get_many", "scan"])
def read(request):
    """Reads the keys in either way, and returns their values."""

    def get_many(script, keys, *rounds):
        found = script.get_many([*keys, script.key(3, "z")], *rounds)
        return [found.get(key) for key in keys]

    def scan(script, keys, *rounds):
        found = {row[0]: row[1] for row in script.scan(*rounds)}
        return [found.get(key) for key in keys]

    return get_many if request.param == "get_many" else scan


def tearing(script):
    """Return a round 1 after which round 2 is needed, whatever else happens."""
    return 3, lambda: script.write(
        put(script.key(1, "z"), b""), put(script.key(3, "z"), b""), delete(script.key(3, "y"))
    )


def keys_of(rows):
    return [row[0] for row in rows]


# Which reads need more than one round.


def test_plain_writes_and_batches_within_a_shard_need_no_second_round(script, read):
    a, b, c = script.key(1, "a"), script.key(2, "b"), script.key(2, "c")
    script.plain(put(a, b"0"))

    def write():
        script.plain(put(a, b"1"))
        script.write(put(b, b"1"), delete(c))

    assert read(script, [a, b, c], (2, write)) == [b"0", b"1", None]
    assert script.rounds == [1]


def test_an_earlier_transaction_costs_one_round_once(script, read):
    a, b = script.key(1, "a"), script.key(2, "b")
    script.write(put(a, b"1"), put(b, b"1"))
    assert (read(script, [a, b]), script.rounds) == ([b"1", b"1"], [2])
    assert (read(script, [a, b]), script.rounds) == ([b"1", b"1"], [1])
    script.write(put(b"other 1", b""), put(b"other 2", b""), put(b"other 3", b""), put(b"other 4", b""))
    assert (read(script, [a, b]), script.rounds) == ([b"1", b"1"], [1])


def test_a_read_of_one_shard_needs_no_second_round(script):
    a, b, c = script.key(1, "a"), script.key(1, "b"), script.key(2, "c")
    script.write(put(a, b"1"), put(b, b"1"), put(c, b"1"))
    assert (script.get_many([a, b]), script.rounds) == ({a: b"1", b: b"1"}, [1])


def test_a_get_many_beyond_the_limit_is_not_repaired():
    script = Script(RouterLimits(whole_rows_max=2))
    a, b, c = script.key(1, "a"), script.key(2, "b"), script.key(3, "c")
    assert script.get_many([a, b, c], (2, lambda: script.write(put(a, b"1"), put(b, b"1")))) == {b: b"1"}
    assert script.get_many([a, b], (2, lambda: script.write(put(a, b"2"), put(b, b"2")))) == {a: b"2", b: b"2"}


# The three rounds.


def test_round_2_completes_a_transaction_with_its_revisions(script):
    a, b, revisions = script.key(1, "a"), script.key(2, "b"), []
    found = script.get_many([a, b], (2, lambda: revisions.extend(script.write(put(a, b"1"), put(b, b"1")))))
    assert (found, script.revisions, script.rounds) == ({a: b"1", b: b"1"}, revisions, [3])


def test_a_transaction_that_the_read_sees_only_as_a_deletion_is_completed(script, read):
    a, b = script.key(1, "a"), script.key(2, "b")
    script.plain(put(a, b"0"), put(b, b"0"))
    assert read(script, [a, b], (2, lambda: script.write(put(a, b"1"), delete(b)))) == [b"1", None]


def test_round_3_adds_what_round_2_needs_and_nothing_later(script, read):
    a, b, c, d = script.key(1, "a"), script.key(2, "b"), script.key(3, "c"), script.key(1, "d")

    def in_round_2():
        script.write(put(a, b"overwritten"), put(c, b"needed"))
        script.write(put(a, b"1"), put(b, b"1"))
        script.write(put(a, b"too late"), put(d, b"too late"))

    assert read(script, [a, b, c, d], tearing(script), (2, in_round_2)) == [b"1", b"1", b"needed", None]
    assert script.rounds == [3]


@pytest.mark.parametrize("how", ["key", "absent key", "range", "within the shard"])
def test_round_3_adds_the_writes_that_a_transaction_only_read(script, read, how):
    a, b, c = script.key(1, "a"), script.key(2, "b"), script.key(1, "c")
    script.plain(put(a, b"0"))

    def in_round_2():
        script.plain(delete(a))
        if how == "range":
            script.write(put(b, b"1"), checks=[script.range_check(1, KeyRange(b"k/a", b"k/b"), 0)])
        elif how == "within the shard":
            script.write(keep(a), put(c, b"0"))
            script.write(put(b, b"1"), put(c, b"1"))
        else:
            script.write(keep(a) if how == "key" else delete(a), put(b, b"1"))
        script.plain(put(a, b"too late"))

    assert read(script, [a, b, c], tearing(script), (2, in_round_2))[:2] == [None, b"1"]


@pytest.mark.parametrize("page_bytes", [4 << 20, 1000])
@pytest.mark.parametrize("by_range", [False, True])
def test_round_3_sees_a_transaction_that_still_holds_a_key_that_it_read(read, by_range, page_bytes):
    script = Script(config=HostConfig(limits=Limits(page_bytes_max=page_bytes)))
    a, b, c = script.key(1, "a"), script.key(2, "b"), script.key(2, "c")
    world = script.cluster.world

    def in_round_2():
        script.plain(put(c, bytes(2000)), put(b, b"read"))
        # Shard 2 prepares, and then hears nothing more from the coordinator.
        world.step_filters.append(lambda message, send: message.shard != 2 or not holds())
        checks = [script.range_check(2, KeyRange(b"k/b", b"k/c"), 1)] if by_range else []
        operations = [put(a, b"1")] if by_range else [put(a, b"1"), keep(b)]
        script.writer.core.write_atomic(operations, script.writer.clock.now_us() + 10**7, checks)
        script.writer.pump()
        script.cluster.run(seconds=0.2)

    def holds():
        return script.cluster.host(script.cluster.leader(2)).replicas[2].machine.transactions.holds

    assert read(script, [a, b, c], tearing(script), (1, in_round_2)) == [b"1", b"read", None]
    assert holds()


def test_a_hot_key_is_sent_once(script):
    a, b = script.key(1, "a"), script.key(2, "b")

    def write():
        script.plain(*[put(a, b"%d" % number) for number in range(10)])
        script.write(put(a, b"last"), put(b, b"last"))

    assert script.get_many([a, b], (2, write)) == {a: b"last", b: b"last"}
    assert [change.key for change in script.changes] == [a]


def test_large_hot_values_that_need_several_replies_are_sent_once():
    script = Script(config=HostConfig(limits=Limits(page_bytes_max=20_000)))
    keys, b = [script.key(1, name) for name in "mnopq"], script.key(2, "b")

    def write():
        script.plain(*[put(key, bytes([version]) * 9000) for version in range(3) for key in keys], delete(keys[0]))
        script.write(keep(keys[1]), put(b, b""))

    assert script.get_many([*keys, b], (2, write)) == dict.fromkeys(keys[1:], b"\2" * 9000) | {b: b""}
    assert sum(len(change.value) for change in script.changes) == 4 * 9000


def test_a_reply_names_no_other_key_even_in_the_bounds_of_a_range(script):
    a, b = script.key(1, "m"), script.key(2, "n")

    def in_round_2():
        script.plain(put(a, b"0"), put(script.key(1, "m secret"), b""))
        script.write(put(b, b"1"), put(b"secret", b""), checks=[script.range_check(1, KeyRange(b"j", b"k/x"), 2)])

    script.get_many([a, b, script.key(3, "y")], tearing(script), (2, in_round_2))
    assert {change.key for change in script.changes} == {a, b}
    assert [change.value for change in script.changes if change.kind == READ_RANGE] == [a + b"\0"]
    script.scan(tearing(script), (2, in_round_2))
    assert all(KEYS.holds(change.key) for change in script.changes)


def test_a_host_refuses_a_request_for_too_many_keys(script):
    part, only = ScanPart(1, b"", b"\0\1", Consistency.LINEARIZABLE), [b"key"] * (ONLY_KEYS_MAX + 1)
    call = script.core.call_host(
        script.cluster.process(1).endpoint,
        lambda number: OrderedScanRequest(number, 1, 1000, [part], b"", b"", 1, round=CATCH_UP, only=only),
        script.deadline_us(),
    )
    script.drive([call], ())
    assert isinstance(call.error, InvalidArgument)


# TTLs.


@pytest.mark.parametrize(
    ("before", "writes", "ttl_seconds"),
    [
        (None, ["put with TTL"], 50),
        (100_000, ["put"], 0),
        (100_000, ["keep_ttl"], 100),
        (100_000, ["add"], 100),
        (100_000, ["delete", "add"], 30),
        (None, ["add"], 0),
        (None, ["renew", "add"], 70),
        (100_000, ["put", "renew"], 70),
    ],
)
def test_a_repaired_row_has_its_ttl_although_the_key_is_gone(script, before, writes, ttl_seconds):
    a, b = script.key(1, "a"), script.key(2, "b")
    script.plain(put(a, b"0", before))
    operations = {
        "put": put(a, b"1"),
        "put with TTL": put(a, b"1", 50_000),
        "keep_ttl": put(a, b"1", 0),
        "delete": delete(a),
        "renew": keep(a, 70_000),
    }

    def in_round_2():
        for name in writes:
            script.add(a, 30_000) if name == "add" else script.plain(operations[name])
        script.write(keep(a), put(b, b"1"))
        script.plain(delete(a))

    key, value, _, ttl_ms = script.scan(tearing(script), (2, in_round_2))[0]
    assert (key, value) == (a, b"1")
    assert ttl_ms == pytest.approx(1000 * ttl_seconds, rel=0.1)


# Limits of scans.


@pytest.mark.parametrize("reverse", [False, True])
def test_a_scan_whose_rows_a_repair_deletes_reads_on(script, reverse):
    keys = sorted([script.key(1 + number % 2, f"{number:02}") for number in range(30)], reverse=reverse)
    script.write(*[put(key, b"") for key in keys])
    rows = script.scan(
        (3, lambda: script.write(*map(delete, keys[:25]), delete(script.key(3)))), limit=2, reverse=reverse
    )
    assert keys_of(rows) == keys[25:27]


def test_the_next_scans_of_a_queue_need_not_read_on(script):
    keys = [script.key(1 + number % 2, f"{number:02}") for number in range(30)]
    script.write(*[put(key, b"") for key in keys])
    for number, rounds in enumerate([[2, 3], [3], [3]]):
        consumed = 3, lambda number=number: script.write(delete(keys[number]), delete(script.key(3)))
        assert (keys_of(script.scan(consumed, limit=1)), script.rounds) == ([keys[number + 1]], rounds)


@pytest.mark.parametrize(
    ("value", "spare"), [(b"", SPARE_ROWS_MAX), (bytes(SPARE_BYTES_MAX), 0)], ids=["small", "large"]
)
def test_only_a_queue_with_small_rows_reads_spare_rows(script, value, spare):
    keys = [script.key(1, f"{number:02}") for number in range(20)]
    script.write(*[put(key, value) for key in keys])
    script.scan((3, lambda: script.write(delete(keys[0]), delete(script.key(3)))), limit=1)
    spare_rows = script.core.spare_rows
    assert spare_rows.take(b"other") == 0
    assert [spare_rows.take(KEYS.end) for _ in range(SCANS_WITH_SPARE_ROWS + 1)][-2:] == [spare, 0]
    for number in range(RANGES_MAX + 1):
        spare_rows.add(b"%d" % number, 1)
    assert (spare_rows.take(b"0"), spare_rows.take(b"1")) == (0, SPARE_ROWS_MAX)


def test_a_repair_inserts_rows_only_up_to_the_limit(script):
    a, b, c, d = script.key(1, "a"), script.key(2, "b"), script.key(1, "c"), script.key(1, "d")
    script.plain(put(c, b""), put(d, b""))
    assert keys_of(script.scan((2, lambda: script.write(put(a, b""), put(b, b""))), limit=2)) == [a, b]


def test_an_unordered_scan_of_all_keys_with_a_limit_is_repaired(script):
    a, b, c = script.key(1, "a"), script.key(2, "b"), script.key(3, "c")
    script.plain(delete(b"warm"), put(a, b"0"), put(b, b"0"), put(c, b"0"))
    rows = script.scan((1, lambda: script.write(delete(a), put(b, b"1"))), keys=KeyRange(), ordered=False, limit=2)
    assert [row[:2] for row in rows] == [(b, b"1"), (c, b"0")]


def test_a_page_that_a_repair_has_shrunk_is_filled_with_whole_rows():
    script = Script(RouterLimits(page_entries_max=1))
    a, b, c, d = script.key(1, "a"), script.key(1, "b"), script.key(1, "c"), script.key(2, "d")
    script.plain(*[put(key, bytes(100)) for key in (a, b, c, d)])
    rows = script.scan((2, lambda: script.write(*[put(key, b"1") for key in (a, b, c, d)])), page_bytes=50)
    assert [row[:2] for row in rows] == [(key, b"1") for key in (a, b, c, d)]


@pytest.mark.parametrize("limits", [{"whole_rows_max": 4}, {"whole_bytes_max": 40}])
def test_a_long_scan_repairs_its_first_rows_and_returns_each_key_once(limits):
    script = Script(RouterLimits(page_entries_max=2, **limits))
    keys = [script.key(1 + number % 2, f"{number:02}") for number in range(20)]
    script.plain(*[put(key, b"0") for key in keys])
    rows = script.scan((2, lambda: script.write(delete(keys[0]), put(keys[1], b"1"), put(keys[2], b"1"))), limit=18)
    assert keys_of(rows) == keys[1:19]
    assert [row[1] for row in rows[:3]] == [b"1", b"1", b"0"]


def test_a_batch_between_two_pages_of_one_shard_is_completed():
    script = Script(RouterLimits(page_entries_max=1))
    script.plain(put(b"{t}a", b"0"), put(b"{t}b", b"0"))
    shard = script.cluster.world.shard_map.locate(b"{t}")[0].shard
    second_page = shard, lambda: script.write(put(b"{t}a", b"1"), put(b"{t}b", b"1"))
    assert [row[1] for row in script.scan(None, second_page, keys=KeyRange(b"{t}", b"{t}z"))] == [b"1", b"1"]
    assert script.rounds == [2]


# Counts.


def test_a_count_beside_a_move_counts_the_key_once(script):
    a, b = script.key(1, "a"), script.key(2, "b")
    script.plain(put(a, b""))
    assert script.count((2, lambda: script.write(delete(a), put(b, b"")))) == 1


def test_a_count_includes_a_plain_write_that_a_transaction_read(script):
    a, b = script.key(1, "a"), script.key(2, "b")
    assert script.count((2, lambda: (script.plain(put(a, b"")), script.write(keep(a), put(b, b""))))) == 2


def test_a_count_of_unchanged_keys_needs_no_scan(script):
    script.write(put(script.key(1), b""), put(script.key(2), b""))
    assert (script.count(), script.rounds) == (2, [2])


def test_a_short_count_takes_one_request(script):
    script.plain(put(script.key(1), b""), put(script.key(2), b""))
    assert [script.count() for _ in range(3)] == [2, 2, 2]
    assert script.core.first_pages.answered_count == 2


def test_bare_keys_have_no_revisions(script):
    key = script.key(1)
    script.plain(put(key, b"value", 9000))
    options = ScanOptions(Consistency.LINEARIZABLE, keys_only=True, bare_keys=True)
    cursor = plan_scan(script.core, script.core.shard_map, KEYS, options)
    script.drive(iter(lambda: cursor.step(script.deadline_us()), None), ())
    assert cursor.take_rows() == [(key, b"", 0, 0)]


# Splits, compaction and leaders.


def test_round_3_completes_a_batch_that_a_split_has_divided(read):
    script = Script(splits=True)
    slot = script.cluster.world.shard_map.slots // 6
    a, moved, b = script.key(1, "a", slot_end=slot), script.key(1, "m", slot_min=slot), script.key(2, "b")

    def in_round_2():
        script.write(put(a, b"0"), put(moved, b"1"))
        script.write(put(a, b"1"), put(b, b"1"))

    in_round_3 = 1, lambda: script.cluster.split(1, slot.to_bytes(2, "big"))
    assert read(script, [a, moved, b], tearing(script), (2, in_round_2), in_round_3) == [b"1", b"1", b"1"]
    assert (script.rounds, len(script.core.shard_map.shards)) == ([3], 4)


def forget_history(script, shard):
    script.cluster.host(script.cluster.leader(shard)).replicas[shard].history.shrink(0)


def test_a_read_starts_again_if_the_history_is_too_short(script, read):
    a, b = script.key(1, "a"), script.key(2, "b")

    def write():
        script.write(put(a, b"1"), put(b, b"1"))
        forget_history(script, 1)

    assert read(script, [a, b], (2, write)) == [b"1", b"1"]
    assert script.rounds[0] == 2 < sum(script.rounds)


def test_a_read_that_can_never_be_repaired_fails_at_its_deadline(script):
    a, b = script.key(1, "a"), script.key(2, "b")

    def write():
        script.write(put(a, b"1"), put(b, b"1"))
        forget_history(script, 1)

    with pytest.raises(DeadlineExceeded, match="keys changed during the read"):
        script.get_many([a, b], *[(2, write), None] * 30, seconds=15)
    assert len(script.rounds) > 15


def test_compact_spares_the_changes_after_a_recent_read(script):
    a, b = script.key(1, "a"), script.key(2, "b")
    leader = script.cluster.leader(1)
    history, clock = script.cluster.host(leader).replicas[1].history, script.cluster.process(leader).clock
    script.get_many([a, b])
    index = script.cluster.host(leader).replicas[1].machine.last_applied
    script.plain(put(a, b"1"))
    assert history.pinned_above(clock.now_us() + READ_PIN_US - 10**6) == index
    assert history.pinned_above(clock.now_us() + 2 * READ_PIN_US) is None


def test_compact_spares_the_changes_in_the_child_of_a_split_after_a_recent_read():
    script = Script(splits=True)
    slot = script.cluster.world.shard_map.slots // 6
    moved = script.key(1, "m", slot_min=slot)
    script.get_many([moved, script.key(2, "b")])
    child = script.cluster.split(1, slot.to_bytes(2, "big"))
    script.write(put(moved, b"1"))
    leader = script.cluster.leader(child)
    replica, clock = script.cluster.host(leader).replicas[child], script.cluster.process(leader).clock
    assert replica.history.pinned_above(clock.now_us()) in range(replica.machine.last_applied)


def test_a_new_leader_repairs_a_read(script, read):
    a, b = script.key(1, "a"), script.key(2, "b")

    def write():
        script.write(put(a, b"1"), put(b, b"1"))
        script.cluster.crash(script.cluster.leader(1))

    assert read(script, [a, b], (2, write)) == [b"1", b"1"]
    assert script.rounds == [3]


def test_a_learner_alone_answers_all_rounds_of_a_scan_with_an_age_of_0():
    script = Script(RouterLimits(page_entries_max=1), learners=(1,))
    a, b, world = script.key(1, "a"), script.key(2, "b"), script.cluster.world
    script.plain(put(a, b"0"), put(b, b"0"))
    script.core.prefer(world.learners()[0].endpoint)
    script.scan(consistency=Demand(age_us_max=0))
    world.cut([(script.reader.node, host) for host in (1, 2, 3)])
    cursor = WholeScan(script.core, script.core.shard_map, KEYS, ScanOptions(Demand(age_us_max=0)))
    script.drive(iter(lambda: cursor.step(script.deadline_us()), None), ())
    script.write(put(a, b"1"), put(b, b"1"))
    assert [row[1] for row in script.read_all(cursor, ())] == [b"1", b"1"]
    assert script.rounds == [3]


# The scan of an export.


@pytest.mark.parametrize("keys", [KEYS, KeyRange()])
def test_a_followed_scan_ends_whole_through_a_split(keys):
    script = Script(RouterLimits(page_entries_max=2), splits=True)
    accounts = [script.key(1 + number % 3, f"{number:02}") for number in range(18)]
    script.write(delete(b"warm"), *[put(key, b"0") for key in accounts])
    cursor, rows, changes, version = script.followed_scan(keys), [], {}, 0
    while not cursor.finished:
        script.drive(iter(lambda: cursor.step(script.deadline_us()), None), ())
        rows += cursor.take_rows()
        for change in cursor.take_changes():
            changes[change.key] = combined(changes[change.key], change) if change.key in changes else change
        version += 1
        script.write(*[put(key, b"%d" % version) for key in accounts])
        script.cluster.run(seconds=CATCH_UP_INTERVAL_US / 2e6)
        if version == 2:
            script.cluster.split(1, (script.cluster.world.shard_map.slots // 6).to_bytes(2, "big"))
    assert keys_of(rows) == sorted(accounts, key=cursor.order_of)
    assert len({row[1] for row in rows}) > 1
    assert len({row_after(row, changes[row[0]])[1] for row in rows}) == 1
