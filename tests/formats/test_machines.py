"""A stored machine of each format opens with its state, call ids and checksums."""

import json
import secrets
from pathlib import Path

import pytest

from shardraft_router import Outdated, command
from shardraft_router.core.machines.format import FORMAT
from tests.machines.simulated import EVERY_TYPE, Copy, Table
from tests.machines.test_releases import Pausing, Urgent
from tests.sim.cluster import Cluster


def cluster_with(sample):
    cluster = Cluster(hosts=1)
    for line in Path(__file__).with_name(sample).read_text().splitlines():
        revision, key, value = json.loads(line)
        while (written := cluster.write(key.encode(), value.encode())) < revision:
            pass
        assert written == revision
    return cluster


def test_checked_calls_keywords_confirmations_and_carried_fields_open():
    cluster = cluster_with("machine-1-checked.jsonl")
    state = Copy(cluster, type("Both", (Pausing, Urgent), {})).state()
    assert (state.rows[1], state.rows[2], state.paused) == ("POSITION", "KEYWORD", True)
    with pytest.raises(Outdated, match="cannot run"):
        Copy(cluster, Pausing)


@pytest.mark.parametrize("version", range(1, FORMAT + 1))
def test_a_stored_machine_opens(version):
    cluster = cluster_with(f"machine-{version}.jsonl")
    copy = Copy(cluster)
    assert repr(copy.state().rows) == repr({"in the snapshot": EVERY_TYPE, "in the log": EVERY_TYPE})
    assert copy.do(Table.set, 0, 0, call_id="returned") == 1
    with pytest.raises(KeyError, match="absent"):
        copy.do(Table.set, 0, 0, call_id="raised")
    copy.write_until_snapshot()


def test_a_log_with_stamps_and_recorded_failures_opens():
    copy = Copy(cluster_with("machine-1-stamped.jsonl"))
    assert {stamp.partition("-")[2] for stamp in copy.local.state.stamps} == {"", "lossy", "refused"}
    assert copy.do(Table.set, 0, 0) == 3
    assert copy.local.state.manifest.position


def test_a_machine_with_an_initial_state_opens_with_it_and_has_its_calls_tried():
    cls = type("Drawing", (Table,), {"draw": command(lambda self: secrets.token_hex())})
    copy = Copy(cluster_with("machine-1-initial.jsonl"), cls)
    assert copy.state().rows == {"in __init__": EVERY_TYPE, "in the log": 1}
    with pytest.raises(TypeError, match="not deterministic"):
        copy.do(cls.draw)
    copy.write_until_snapshot()
