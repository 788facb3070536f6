"""Blocking watches and scans read ahead, which their other methods, other threads and a forked child must allow for."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from shardraft_router.blocking import Put
from shardraft_router.watch import AHEAD_CHANGES_MAX
from tests.blocking.test_router import run_program


def write(router, prefix, count=2 * AHEAD_CHANGES_MAX):
    keys = [b"%s%04d" % (prefix, number) for number in range(count)]
    router.batch([Put(key, b"") for key in keys])
    return keys


def test_take_and_the_token_cover_the_changes_that_were_read_ahead(router):
    with router.watch(prefix="{ahead}/") as changes:
        keys = write(router, b"{ahead}/")
        seen = [next(changes), next(changes), changes.next(60)]
        token = changes.token
        assert [change.key for change in seen + changes.take()] == keys
    with router.watch(prefix="{ahead}/", token=token) as changes:
        assert next(changes).key == keys[3]
        with pytest.raises(TypeError, match="timeout_seconds"):
            changes.next("soon")
    assert list(changes) == []
    with router.watch(prefix="{ahead}/", token=changes.token) as changes:
        assert next(changes).key == keys[4]


def test_threads_that_share_a_watch_get_each_change_once_or_an_error(router):
    seen = []

    def consume():
        for change in changes:
            seen.append(change.key)
            if len(seen) == len(keys):
                changes.close()

    with ThreadPoolExecutor(4) as threads, router.watch(prefix="{shared}/") as changes:
        keys = write(router, b"{shared}/", 4000)
        errors = [each.exception(60) for each in [threads.submit(consume) for _ in range(4)]]
    assert sorted(seen) == keys
    assert all(error is None or "already waiting" in str(error) for error in errors)


FORKING = """
import os
from shardraft_router.blocking import Put, open_router

router = open_router(timeout_seconds=60)
with router.watch(prefix="{fork}/") as changes:
    router.batch([Put(f"{{fork}}/{number}", b"") for number in range(5)])
    next(changes)
    if not (child := os.fork()):
        for call in changes.__next__, changes.next, changes.take:
            try:
                print(call(), flush=True)
            except RuntimeError as error:
                print("parent process" in str(error), flush=True)
        os._exit(0)
    os.waitpid(child, 0)
    print(len(changes.take()))
router.close()
"""


def test_a_forked_child_gets_an_error_and_none_of_its_parents_changes(cluster):
    assert run_program(cluster, FORKING).split() == ["True", "True", "True", "4"]


FORKING_IN_A_SCAN = """
import os
from shardraft_router.blocking import open_router

router = open_router(timeout_seconds=60)
router.put_many({f"forked/{number}": b"" for number in range(5)})
for rows in router.scan(prefix="forked/"), router.scan(prefix="forked/").items():
    next(rows)
    if not (child := os.fork()):
        try:
            print(next(rows), flush=True)
        except RuntimeError as error:
            print("parent process" in str(error), flush=True)
        os._exit(0)
    os.waitpid(child, 0)
    print(len(list(rows)), flush=True)
router.close()
"""


def test_a_forked_child_gets_an_error_and_none_of_its_parents_rows(cluster):
    assert run_program(cluster, FORKING_IN_A_SCAN).split() == ["True", "4"] * 2


def test_take_with_a_timeout_waits_for_changes(router):
    with router.watch(prefix="{waits}/") as changes, ThreadPoolExecutor(1) as pool:
        assert changes.take(timeout_seconds=0.01) == changes.take(timeout_seconds=-1) == []
        taken = pool.submit(changes.take, timeout_seconds=None)
        keys = write(router, b"{waits}/", 3)
        assert [change.key for change in taken.result(60)] == keys
        with pytest.raises(TypeError, match="timeout_seconds"):
            changes.take(timeout_seconds="soon")
        taken = pool.submit(changes.take, timeout_seconds=None)
        changes.close()
        assert taken.result(60) == []
