"""``delete --prefix`` shows progress, and says how far it got."""

import json

import pytest

from shardraft.cli.common.progress import PROGRESS_LINE_SECONDS
from shardraft.cli.deleting import Progress
from shardraft.cli.main import run
from shardraft_router.blocking import open_router
from tests.process.cluster import process_cluster

KEYS = 6000


def test_without_a_terminal_progress_is_a_line_at_intervals(capsys):
    times = iter([0, 1, PROGRESS_LINE_SECONDS, PROGRESS_LINE_SECONDS + 1])
    shown = []
    progress = Progress(lambda count, _rate: shown.append(count), lambda: next(times))
    for count in (10, 20, 30):
        progress.update(count)
    assert shown == [10, 20, 30]
    assert capsys.readouterr().err == "deleted 20 keys so far\n"


@pytest.mark.slow
@pytest.mark.parametrize("code", [4, 130], ids=["host killed", "interrupted"])
def test_after_an_error_the_count_is_printed_and_a_second_run_deletes_the_rest(tmp_path, monkeypatch, capsys, code):
    update = Progress.update

    def fail_midway(progress, count):
        update(progress, count)
        if code == 130:
            raise KeyboardInterrupt
        cluster.processes[1].destroy()

    with process_cluster(tmp_path, hosts=1) as cluster:
        with open_router(cluster.voter_endpoints, timeout_seconds=60) as router:
            router.put_many({f"junk/{number}": b"" for number in range(KEYS)})
        command = ["delete", "--prefix", "junk/", "--yes", "--json", "--endpoint", cluster.voter_endpoints[0]]
        monkeypatch.setattr(Progress, "update", fail_midway)
        assert run([*command, "--timeout", "3"]) == code
        output = capsys.readouterr()
        deleted = json.loads(output.out)["deleted"]
        assert 0 < deleted < KEYS
        assert output.err.endswith(f"; deleted {deleted} keys, and the others may remain: run the command again\n")
        assert "applied" not in output.err
        assert "unknown" not in output.err
        monkeypatch.setattr(Progress, "update", update)
        if not cluster.processes[1].runs:
            cluster.start(1)
        assert run([*command, "--timeout", "60"]) == 0
        assert json.loads(capsys.readouterr().out) == {"deleted": KEYS - deleted}
