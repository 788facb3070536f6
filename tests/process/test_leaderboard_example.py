"""The leaderboard of ``examples/``."""

from __future__ import annotations

import pytest

from shardraft.testing import cluster
from tests.process.test_watching_examples import EXAMPLES, SECONDS_MAX, running


@pytest.mark.nightly
@pytest.mark.slow
def test_players_are_listed_and_ranked_by_their_current_scores() -> None:
    def lines(*arguments: str) -> list[str]:
        with running(hosts, "leaderboard.py", *arguments) as process:
            output = process.communicate(timeout=SECONDS_MAX)[0]
        assert process.returncode == 0
        return output.decode().splitlines()

    with cluster(hosts=1, shards=4) as hosts:
        changes = [("ada", "9"), ("bob", "100"), ("c/d", "20"), ("ada", "91"), ("c/d", "0")]
        assert [lines("add", *change) for change in changes] == [["9"], ["100"], ["20"], ["100"], ["20"]]
        assert lines("top") == ["100 bob", "100 ada", "20 c/d"]
        assert (lines("rank", "ada"), lines("rank", "c/d")) == (["1"], ["3"])
    assert len((EXAMPLES / "leaderboard.py").read_text().splitlines()) < 60
