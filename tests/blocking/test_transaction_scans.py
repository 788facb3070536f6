"""``transaction.scan`` and ``transaction.bucket`` in both clients, on a real host."""

import sys
from random import Random

import pytest

import shardraft_router
from shardraft import testing
from shardraft.kv.commands import COUNTED_KEYS_MAX, RANGE_CHECKS_MAX
from shardraft.tls.authority import Authority
from shardraft.types import NEVER_US
from shardraft_router.blocking import TEXT, Conflict, InvalidArgument, PermissionDenied, TooLarge, open_router
from shardraft_router.transaction import _ENCLOSING


@pytest.fixture(scope="module")
def cluster():
    with testing.cluster(hosts=1, shards=4) as started:
        yield started


def test_a_range_crosses_the_shards_of_range_partitioning_and_a_split():
    with (
        testing.cluster(hosts=1, shards=4, partitioning="range") as cluster,
        open_router(cluster.endpoints, timeout_seconds=60) as router,
        open_router(cluster.endpoints, timeout_seconds=60) as other,
    ):
        other.admin.reshape(on=True)
        router.put_many(dict.fromkeys([b"\x10", b"a", b"\xf0"], b""))
        seen = []

        def pop_last_two(transaction):
            seen.append([key for key, _ in transaction.scan(limit=2, reverse=True)])
            if len(seen) == 1:
                other.admin.split(other.admin.shard_of("a"), "m")
                other.put("x", b"")
            for key in seen[-1]:
                transaction.delete(key)

        router.transact(pop_last_two)
        assert seen == [[b"\xf0", b"a"], [b"\xf0", b"x"]]
        assert router.transact(lambda transaction: transaction.scan()) == [(b"\x10", b""), (b"a", b"")]


@pytest.mark.parametrize("prefix", [b"model/", b"{model}/"])
def test_a_scan_agrees_with_a_sorted_dictionary_and_sees_its_own_writes(router, prefix):
    random, names = Random(prefix), [prefix + b"%02d" % number for number in range(20)]
    model = dict.fromkeys(names[::2], b"stored")
    router.put_many({**model, prefix[:-1]: b"below", prefix[:-1] + b"0": b"above"})

    def change_and_scan(transaction):
        for _ in range(4):
            written, deleted, start, end = (random.choice(names) for _ in range(4))
            transaction.put(written, start)
            transaction.delete(deleted)
            model[written] = start
            model.pop(deleted, None)
            start, end = random.choice((None, start)), random.choice((None, end))
            limit, reverse = random.choice((None, 0, 1, 3)), random.random() < 0.5
            inside = [pair for pair in model.items() if (start or b"") <= pair[0] < (end or b"~")]
            assert transaction.count(prefix=prefix, start=start, end=end) == len(inside)
            listed = transaction.scan(prefix=prefix, start=start, end=end, limit=limit, reverse=reverse, keys_only=True)
            assert transaction.get_many(names[::5]) == {key: model[key] for key in names[::5] if key in model}
            found = transaction.scan(prefix=prefix, start=start, end=end, limit=limit, reverse=reverse)
            assert found == sorted(inside, reverse=reverse)[:limit]
            assert listed == [(key, b"") for key, _ in found]

    for _ in range(8):
        router.transact(change_and_scan)
    assert router.transact(lambda transaction: transaction.scan(prefix=prefix)) == sorted(model.items())


CHANGES = {
    "insert": lambda router, prefix: router.put(prefix + "3", b""),
    "update": lambda router, prefix: router.put(prefix + "4", b"new"),
    "delete": lambda router, prefix: router.delete(prefix + "4"),
    "replace": lambda router, prefix: (router.delete(prefix + "4"), router.put(prefix + "3", b"")),
}


def attempts_with(router, rival, prefix, change, writes, **options):
    """Return the number of attempts of a transaction that scans ``prefix``, if ``change`` follows its first scan."""
    router.put_many({prefix + name: b"" for name in "246"})
    seen = []

    def function(transaction):
        seen.append(transaction.scan(prefix=prefix, **options))
        if len(seen) == 1:
            change(rival, prefix)
        if writes:
            transaction.put(prefix[:-1], b"")

    router.transact(function)
    assert seen[-1] == list(router.scan(prefix=prefix, **options))
    return len(seen)


@pytest.mark.sweep
@pytest.mark.parametrize("writes", [False, True])
@pytest.mark.parametrize("form", ["%s/", "{%s}/"])
def test_a_transaction_runs_again_only_if_the_range_up_to_its_limit_changes(router, rival, form, writes):
    for name, change in CHANGES.items():
        prefixes = [form % f"{name} {writes} {number}" for number in range(6)]
        assert attempts_with(router, rival, prefixes[5], change, writes, keys_only=True) == 2
        assert attempts_with(router, rival, prefixes[0], change, writes) == 2
        assert attempts_with(router, rival, prefixes[1], change, writes, limit=2) == 2
        assert attempts_with(router, rival, prefixes[2], change, writes, limit=1) == 1
        assert attempts_with(router, rival, prefixes[3], change, writes, limit=3, reverse=True) == 2
        assert attempts_with(router, rival, prefixes[4], change, writes, limit=1, reverse=True) == 1


def test_an_attempt_that_saw_two_versions_of_a_key_runs_again(router, rival):
    seen = []

    def function(transaction):
        value = transaction.get("twice/key")
        if not seen:
            rival.put("twice/key", b"briefly")
        seen.append((value, transaction.scan(prefix="twice/")))
        if len(seen) == 1:
            rival.delete("twice/key")

    router.transact(function)
    assert seen[1:] == [(None, [])]


def test_a_range_may_have_as_many_keys_as_a_transaction(router):
    router.put_many({b"full/%04d" % number: b"" for number in range(4096)})

    def count(transaction, writes=False, **options):
        if writes:
            transaction.put(b"full/0000", b"updated")
        return len(transaction.scan(prefix="full/", **options))

    assert router.transact(count) == router.transact(lambda transaction: count(transaction, True)) == 4096
    router.put("full/more", b"")
    with pytest.raises(TooLarge, match="limit of 4096 keys: pass a limit"):
        router.transact(count)
    assert router.transact(lambda transaction: count(transaction, True, limit=5)) == 5


def test_invalid_arguments_and_a_finished_transaction_are_refused(router):
    longest = b"z" * 480
    assert router.transact(lambda transaction: transaction.scan(start=longest + b"\0", end="{")) == []
    for error, options in (
        (InvalidArgument, {"prefix": 2 * longest}),
        (InvalidArgument, {"limit": -1}),
        (TypeError, {"start": 1}),
    ):
        with pytest.raises(error):
            router.transact(lambda transaction, options=options: transaction.scan(**options))
    with pytest.raises(RuntimeError, match="is over"):
        router.transact(lambda transaction: transaction).scan()


def test_one_transaction_uses_several_buckets_of_its_router(cluster, router):
    users, mail = router.bucket("users/"), router.bucket("mail/", TEXT)

    def register(transaction, fails):
        transaction.put("ann", {"age": 40})
        transaction.bucket(mail).put("ann@example.org", "ann")
        if fails:
            raise LookupError
        return transaction.scan(), transaction.bucket(mail).scan(prefix="a", reverse=True)

    with pytest.raises(LookupError):
        users.transact(lambda transaction: register(transaction, True))
    assert mail.get("ann@example.org") is None
    expected = [("ann", {"age": 40})], [("ann@example.org", "ann")]
    assert users.transact(lambda transaction: register(transaction, False)) == expected
    assert router.transact(lambda transaction: transaction.bucket(mail).get("ann@example.org")) == "ann"
    with pytest.raises(TypeError, match="bucket method"):
        router.transact(lambda transaction: transaction.bucket("mail/"))
    with open_router(cluster.endpoints) as other, pytest.raises(InvalidArgument, match="another router"):
        other.transact(lambda transaction: transaction.bucket(mail))


@pytest.mark.anyio
async def test_the_async_client_awaits_a_scan_or_iterates_over_it(cluster):
    async with shardraft_router.open_router(cluster.endpoints, timeout_seconds=60) as router:
        todo, done = router.bucket("todo/"), router.bucket("done/")
        await todo.put_many({"a": 1, "b": 2, "c": 3})

        async def move(transaction):
            async for key, value in transaction.scan(limit=2, reverse=True):
                transaction.delete(key)
                transaction.bucket(done).put(key, value)
            return await transaction.bucket(done).scan()

        async def remaining(transaction):
            return await transaction.scan(prefix="todo/")

        async def tally(transaction):
            return await transaction.add("b", 5), await transaction.count(), await transaction.scan(keys_only=True)

        async def use_foreign(transaction):
            transaction.bucket(todo)

        assert await todo.transact(move) == [("b", 2), ("c", 3)]
        assert await done.transact(tally) == (7, 2, [("b", None), ("c", None)])
        assert await router.transact(remaining) == [(b"todo/a", b"1")]
        async with shardraft_router.open_router(cluster.endpoints) as other:
            with pytest.raises(InvalidArgument, match="another router"):
                await other.transact(use_foreign)


@pytest.fixture(scope="module", params=["hash", "range"])
def shop(request):
    """A router with a read-only certificate, and one that may write."""
    with testing.cluster(hosts=1, shards=4, partitioning=request.param, tls=True) as cluster:
        authority = Authority(cluster.data_dir / "certificates")
        reading, writing = (authority.issue(role, role, prefix=b"shop/") for role in ("read", "write"))
        with (
            open_router(cluster.endpoints, timeout_seconds=60, certificates=reading) as reader,
            open_router(cluster.endpoints, timeout_seconds=60, certificates=writing) as writer,
        ):
            yield reader, writer


@pytest.mark.heavy
def test_a_certificate_must_cover_the_range_and_need_not_allow_writes(shop):
    (reader, writer), seen = shop, []

    def disturbed(transaction):
        seen.append(transaction.scan(prefix="shop/all/"))
        writer.transact(lambda inner: inner.put(b"shop/all/%d" % len(inner.scan(prefix="shop/all/")), b""))

    reader.transact(disturbed)
    assert seen == [[], [(b"shop/all/0", b"")]]
    with pytest.raises(PermissionDenied):
        reader.transact(lambda transaction: transaction.scan(prefix="shop"))


@pytest.mark.parametrize("lookup", ["present", "absent", "scanned"])
def test_a_busy_range_does_not_starve_a_reader_that_reads_other_keys_in_each_attempt(shop, lookup):
    (reader, writer), seen = shop, []
    queue, details = f"shop/{lookup}/queue/", f"shop/{lookup}/details/"
    writer.put_many({f"{table}{number:02}": b"%02d" % number for table in (queue, details) for number in range(20)})

    def peek(transaction):
        assert len(seen) < 6, "the transaction is starving"
        [(key, number)] = transaction.scan(prefix=queue, limit=1)
        name = details + number.decode()
        # A consumer removes the head and its details before each attempt can read them.
        writer.delete(key)
        writer.delete(name)
        if lookup == "scanned":
            seen.append((number, dict(transaction.scan(prefix=name)).get(name.encode())))
        else:
            seen.append((number, transaction.get(name + "/note" if lookup == "absent" else name)))

    reader.transact(peek)
    assert seen[-1][1] == (None if lookup == "absent" else seen[-1][0])


def test_a_key_outside_the_snapshot_is_accepted_only_if_it_is_older_than_the_snapshot(shop):
    (reader, writer), seen = shop, []
    writer.put_many({b"shop/users/%d" % number: b"old" for number in range(10)})
    writer.put_many({b"shop/users/!%04d" % number: b"" for number in range(5000)})  # More than a snapshot has.
    writer.put("shop/log/0", b"0")

    def newest_user(transaction):
        assert len(seen) < 6, "the transaction is starving"
        [(_, number)] = transaction.scan(prefix="shop/log/", limit=1, reverse=True)
        following = b"%d" % (int(number) + 1)
        writer.put_many({b"shop/log/" + following: following, b"shop/users/" + following: b"logged"})
        if len(seen) < 4:
            writer.put(b"shop/users/" + number, b"changed after the scan")
        seen.append(transaction.get(b"shop/users/" + number))

    reader.transact(newest_user)
    assert seen == [b"changed after the scan"] * 4 + [b"logged"]


def test_a_key_that_a_scan_has_returned_can_be_a_guard(router, rival):
    router.put_many({"guarded/guard": b"0", "elsewhere": b"0"})
    seen = []

    def function(transaction):
        transaction.scan(prefix="guarded/")
        guard = transaction.get("guarded/guard")
        if len(seen) < 2:
            rival.put_many(dict.fromkeys(["guarded/guard", "elsewhere"], b"%d" % (len(seen) + 1)))
        seen.append((guard, router.get("elsewhere")))

    router.transact(function)
    assert seen[-1] == (b"2", b"2")


@pytest.mark.slow
def test_the_ranges_of_a_transaction_are_limited_in_number_and_size():
    shards = 64
    allowed = RANGE_CHECKS_MAX // shards  # Each scan covers every shard.

    def scan_often(count, prefix_bytes, writes):
        def function(transaction):
            for number in range(count):
                transaction.scan(prefix=b"%0*d" % (prefix_bytes, number))
            if writes:
                transaction.put("often", b"%d" % count)

        router.transact(function)

    with (
        testing.cluster(hosts=1, shards=shards) as cluster,
        open_router(cluster.endpoints, timeout_seconds=60) as router,
    ):
        for writes in (False, True):
            with pytest.raises(TooLarge, match="4160 ranges of shards, above the limit of 4096: scan less often"):
                scan_often(allowed + 1, 4, writes)
            with pytest.raises(TooLarge, match="above the limit of 4194304"):
                scan_often(allowed, 480, writes)
            assert router.get("often") is None
            scan_often(allowed, 4, writes)
        assert router.get("often") == b"%d" % allowed


@pytest.mark.parametrize(("writes", "reverse"), [(False, False), (True, False), (True, True)])
def test_a_caught_refusal_of_a_scan_is_validated(router, rival, writes, reverse):
    router.put_many({b"overfull/%04d" % number: b"" for number in range(4100)})
    seen = []

    def is_full(transaction, meanwhile):
        try:
            transaction.scan(prefix="overfull/", reverse=reverse)
            seen.append(False)
        except TooLarge:
            seen.append(True)
        if writes:
            transaction.put("paused", b"%d" % seen[-1])
        meanwhile()

    router.transact(lambda transaction: is_full(transaction, lambda: rival.put("overfull/2000", b"changed")))
    assert seen == [True]
    router.transact(lambda transaction: is_full(transaction, lambda: rival.delete_prefix("overfull/200", partial=True)))
    assert seen == [True, True, False]


@pytest.mark.heavy
@pytest.mark.parametrize("writes", [False, True])
def test_repeated_and_overlapping_scans_count_once(router, writes):
    router.put_many({b"again/%04d" % number + bytes(50): b"" for number in range(4000)})
    counts = []

    def function(transaction):
        ends = [b"again/%04d" % (3980 + number) for number in range(18)]
        counts.append(sum(len(transaction.scan(prefix="again/", end=end)) for end in ends))
        if writes:
            transaction.put("again", b"")

    router.transact(function)
    assert len(counts) == 1
    assert counts[0] > COUNTED_KEYS_MAX


@pytest.mark.parametrize("writes", [False, True])
def test_overlapping_scans_that_disagree_do_not_commit(router, rival, writes):
    prefix, seen = f"disagree/{writes}/", []

    def function(transaction):
        before = transaction.scan(prefix=prefix, end=prefix + "6")
        if not seen:
            rival.put(prefix + "5", b"")
        seen.append((len(before), len(transaction.scan(prefix=prefix, start=prefix + "4"))))
        if writes:
            transaction.put("disagree", b"")

    router.transact(function)
    assert seen == [(0, 1), (1, 1)]


def test_an_error_whose_reads_cannot_be_validated_is_only_the_cause(router):
    def audit(transaction):
        transaction.get_many([b"audited/%d" % number for number in range(4097)])
        raise LookupError("unbalanced")

    with pytest.raises(TooLarge) as raised:
        router.transact(audit)
    assert isinstance(raised.value.__cause__, LookupError)


def test_an_error_after_the_deadline_is_only_the_cause(router, monkeypatch):
    def audit(transaction):
        transaction.scan(prefix="audited/")
        monkeypatch.setattr("shardraft_router.transaction.now_us", lambda: NEVER_US)
        raise LookupError("unbalanced")

    with pytest.raises(shardraft_router.DeadlineExceeded) as raised:
        router.transact(audit)
    assert isinstance(raised.value.__cause__, LookupError)


def test_an_interrupt_at_the_start_of_the_function_does_not_nest_later_transactions(router):
    def interrupt(frame, event, function):
        if event == "c_return" and function == _ENCLOSING.set:
            raise KeyboardInterrupt  # This also removes the hook.

    sys.setprofile(interrupt)
    try:
        with pytest.raises(KeyboardInterrupt):
            router.transact(lambda transaction: None)
    finally:
        sys.setprofile(None)
    assert _ENCLOSING.get() is None


@pytest.mark.heavy
@pytest.mark.parametrize("writes", [False, True])
def test_overlapping_scans_that_were_too_large_count_once(router, writes):
    router.put_many({b"crowded/%04d" % number + bytes(50): b"" for number in range(4200)})

    def function(transaction):
        for number in range(18):
            with pytest.raises(TooLarge):
                transaction.count(prefix="crowded/", start=b"crowded/%04d" % number)
        if writes:
            transaction.put("crowded", b"")
        return "committed"

    assert router.transact(function) == "committed"


@pytest.mark.parametrize("read", ["get", "scan"])
@pytest.mark.parametrize("changes", [1, 2])
def test_a_value_is_fetched_at_the_revision_that_was_listed(router, rival, read, changes):
    prefix, seen = f"listed/{read}{changes}/", []
    router.put(prefix + "size", b"1")

    def function(transaction):
        seen.append(transaction.count(prefix=prefix))
        if len(seen) <= changes:
            rival.put_many({f"{prefix}{len(seen)}": b"", prefix + "size": b"%d" % (len(seen) + 1)})
        if len(seen) == 1:
            return None  # So the snapshot for the next attempt has no values.
        return transaction.get(prefix + "size") if read == "get" else transaction.scan(prefix=prefix)[-1][1]

    assert int(router.transact(function)) == seen[-1] == changes + 1


def test_a_count_of_a_busy_range_transfers_no_values(router, rival):
    router.put_many({f"bulky/{number}": b"value" for number in range(3)})
    workspaces = []

    def function(transaction):
        workspaces.append(transaction._find()[1]._workspace)
        count = transaction.count(prefix="bulky/")
        rival.put(f"bulky/{count}", b"value")
        return count

    assert router.transact(function) == 4
    assert {value for workspace in workspaces for value, _ in workspace.reads.values()} == {b""}


def test_an_addition_follows_the_rules_of_a_counter(router, rival):
    counters, totals = router.bucket("counters/"), []
    counters.put_many({"old": 5, "text": "five"})

    def function(transaction):
        totals.append([transaction.add(key, 2, ttl_seconds=600) for key in ("old", "new", "new")])
        if len(totals) == 1:
            rival.add("counters/old")
        with pytest.raises(Conflict, match="does not exist"):
            transaction.add("absent", if_present=True)
        with pytest.raises(InvalidArgument, match="not a whole number"):
            transaction.add("text")
        with pytest.raises(InvalidArgument, match="64 bits"):
            transaction.add("old", 1 << 63)
        return transaction.count(), transaction.scan(keys_only=True, limit=1)

    assert counters.transact(function) == (3, [("new", None)])
    assert totals == [[7, 2, 4], [8, 2, 4]]
    assert dict(counters.scan()) == {"old": 8, "new": 4, "text": "five"}
    assert counters.read("old").ttl_seconds is None
    assert counters.read("new").ttl_seconds <= 600


@pytest.mark.parametrize("read", ["get", "scan"])
def test_a_retry_does_not_fetch_large_values_that_were_only_counted(router, rival, read):
    prefix, large, workspaces = f"blobs/{read}/", bytes(500_000), []
    router.put_many({f"{prefix}{number}": large for number in range(10)} | {prefix + "version": b"0"})

    def function(transaction):
        workspaces.append(transaction._find()[1]._workspace)
        count = transaction.count(prefix=prefix)
        rival.put(f"{prefix}{count}", b"")
        if read == "get":
            return count, transaction.get(prefix + "version")
        return count, transaction.scan(prefix=prefix + "v")[0][1]

    assert router.transact(function) == (12, b"0")
    assert sum(len(value) for value, _ in workspaces[-1].snapshot.values()) < len(large)


def test_values_that_a_snapshot_left_out_are_fetched_when_they_are_read(router, rival):
    values, counts = {b"left out/%d" % number: bytes([number]) * 500_000 for number in range(10)}, []
    router.put_many(values | {b"left out/extra": b""})

    def function(transaction):
        counts.append(transaction.count(prefix="left out/"))
        key = b"left out/%d" % len(counts)
        assert transaction.get(key) == values[key]
        if len(counts) == 1:
            rival.delete("left out/extra")
        else:
            assert transaction.scan(prefix=key) == [(key, values[key])]
            assert dict(transaction.scan(prefix="left out/")) == values

    router.transact(function)
    assert counts == [11, 10]
