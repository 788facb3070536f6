"""The checks of the story notice wrong values, failed calls, large servers and missed targets."""

import pytest

from bench.story.bystander import Calls
from bench.story.data import Data, StoryError
from bench.story.report import ANONYMOUS_MIB_MAX, KILL_STEP, SPLIT_STEP, Step, missed_targets
from shardraft_router import DeadlineExceeded, LeaseLost


class Table(dict):
    put_many = dict.update

    def get_many(self, keys):
        return {key: self[key] for key in keys if key in self}


def failing(error):
    def put(*_):
        raise error

    return put


@pytest.mark.parametrize("lost_version", [2, None])
def test_a_lost_overwrite_or_deletion_is_a_wrong_value(lost_version):
    data, table = Data(1), Table()
    data.write(table, 0, 1)
    data.check(table)
    data.versions[0] = lost_version
    with pytest.raises(StoryError, match="wrong value"):
        data.check(table)


def test_the_bystander_records_a_stale_value_and_a_failed_call_and_leaves_a_lost_lock():
    calls, table = Calls(), Table()
    calls.write_and_read(table.__setitem__, table, "key", b"1")
    assert not calls.failures
    calls.write_and_read(lambda *_: None, table, "key", b"2")
    calls.write_and_read(failing(DeadlineExceeded("late")), table, "key", b"3")
    assert len(calls.failures) == 2
    with pytest.raises(LeaseLost):
        calls.write_and_read(failing(LeaseLost("expired")), table, "key", b"4")


def test_a_server_fails_at_the_memory_limit():
    step = Step("load", 1, 1, 0.1, {"1": ANONYMOUS_MIB_MAX - 1, "2": ANONYMOUS_MIB_MAX}, [])
    assert step.failures() == ["server 2 used 512 MiB of anonymous memory"]


@pytest.mark.parametrize(("call_seconds", "missed"), [(0.4, 0), (0.5, 1), (1.9, 1), (2.0, 2), (9.0, 2)])
def test_a_split_has_a_stricter_target_and_a_kill_has_none(call_seconds, missed):
    steps = [Step(name, 1, 1, call_seconds, {}, []) for name in ("load", SPLIT_STEP, KILL_STEP)]
    assert len(missed_targets({2000: steps})) == missed
