"""The states that an archiver reports to its service manager."""

from itertools import groupby

import pytest

from shardraft.archive.states import ARCHIVING, CATCHING_UP, STRANDED, state_in
from shardraft.errors import Conflict
from tests.archive.simulated import SimulatedArchive


def test_an_archiver_reports_each_round_and_why_it_exits(tmp_path, monkeypatch):
    archive = SimulatedArchive(tmp_path, monkeypatch)
    try:
        archive.start()
        archive.run(5)
        archive.archiver.directory.cluster_id = b"another"
        with pytest.raises(Conflict, match="belongs to another cluster"):
            archive.run(5)
    finally:
        archive.kill()
    assert [state for state, _ in groupby(map(state_in, archive.statuses))] == [CATCHING_UP, ARCHIVING, STRANDED]
    assert len(set(archive.statuses)) == len(archive.statuses)
