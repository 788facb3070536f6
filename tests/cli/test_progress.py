"""Long commands show their progress without a terminal too."""

from shardraft.cli.progress import PROGRESS_LINE_SECONDS, logged_progress


def test_progress_is_printed_at_intervals(capsys):
    now = [0]
    with logged_progress("copying", 500, lambda: now[0]) as advance:
        for _ in range(5):
            now[0] += PROGRESS_LINE_SECONDS / 2
            advance(100)
    assert capsys.readouterr() == ("", "copying: 200 B of 500 B\ncopying: 400 B of 500 B\n")
