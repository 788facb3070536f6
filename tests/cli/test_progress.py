"""Long commands show their progress without a terminal too."""

import io
import os

from shardraft.cli.common.progress import PROGRESS_LINE_SECONDS, logged_progress


def test_progress_is_printed_at_intervals(capsys):
    now = [0]
    with logged_progress("copying", 500, lambda: now[0]) as advance:
        for _ in range(5):
            now[0] += PROGRESS_LINE_SECONDS / 2
            advance(100)
    assert capsys.readouterr() == ("", "copying: 200 B of 500 B\ncopying: 400 B of 500 B\n")


def test_a_closed_pipe_does_not_interrupt_the_work(monkeypatch):
    reader, writer = os.pipe()
    os.close(reader)
    times = iter(range(0, 1000, 100))
    with io.TextIOWrapper(io.FileIO(writer, "w"), write_through=True) as pipe, monkeypatch.context() as patch:
        patch.setattr("sys.stderr", pipe)
        with logged_progress("copying", None, lambda: next(times)) as advance:
            advance(1)
    assert next(times) == 300
