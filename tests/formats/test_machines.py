"""A stored machine of each format opens with its state, call ids and checksums."""

import json
from pathlib import Path

import pytest

from shardraft_router.core.machines.format import FORMAT
from tests.machines.simulated import EVERY_TYPE, Copy, Table
from tests.sim.cluster import Cluster


@pytest.mark.parametrize("version", range(1, FORMAT + 1))
def test_a_stored_machine_opens(version):
    cluster = Cluster(hosts=1)
    for line in Path(__file__).with_name(f"machine-{version}.jsonl").read_text().splitlines():
        revision, key, value = json.loads(line)
        while (written := cluster.write(key.encode(), value.encode())) < revision:
            pass
        assert written == revision
    copy = Copy(cluster)
    assert repr(copy.state().rows) == repr({"in the snapshot": EVERY_TYPE, "in the log": EVERY_TYPE})
    assert copy.do(Table.set, 0, 0, call_id="returned") == 1
    with pytest.raises(KeyError, match="absent"):
        copy.do(Table.set, 0, 0, call_id="raised")
    copy.write_until_snapshot()
