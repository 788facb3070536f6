"""A stored machine whose snapshot has the names of its call ids' commands, and marks for absent fields."""

import pytest

from shardraft_router import command
from tests.formats.test_machines import cluster_with
from tests.machines.simulated import Copy


class Former:
    """The sample's class has ``note``, which this one does not use, and excludes ``unused``."""

    def __init__(self):
        self.rows, self.writes, self.unused = {}, 0, None

    @command
    def set(self, key, value):
        self.rows[key] = value
        self.writes += 1
        return self.writes

    @command
    def pop(self, key):
        return self.rows.pop(key)


def test_a_snapshot_with_names_and_marks_opens():
    copy = Copy(cluster_with("machine-1-named.jsonl"), Former)
    assert copy.state().rows == {"in the snapshot": 1, "in the log": 3}
    assert (copy.do(Former.set, 0, 0, call_id="set"), copy.do(Former.pop, 0, call_id="pop")) == (1, 2)
    with pytest.raises(RuntimeError, match=r"Former\.pop has used its call_id"):
        copy.do(Former.set, 0, 0, call_id="pop")
