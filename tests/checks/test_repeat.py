"""``make repeat`` finds the tests of a change, and repeats them until one fails."""

import shutil
from pathlib import Path

import pytest

from tests.checks import repeat
from tests.rules import ROOT

pytestmark = pytest.mark.skipif(shutil.which("git") is None, reason="needs Git")

BEFORE = "def test_kept(): pass\ndef test_edited(): pass\ndef test_moved(): pass\n"
AFTER = """
def test_kept():
    pass  # Only the formatting differs.
def test_edited(): assert True
def helper(): pass
class TestGroup:
    async def test_added(self): pass
"""
FAILS_IN_THE_SECOND_ROUND = """
from pathlib import Path
def test_flaky():
    Path("marker").touch(exist_ok=False)
"""


def commit():
    repeat.git("add", "--all")
    repeat.git("-c", "user.name=a", "-c", "user.email=a@example.com", "commit", "--message", "Change the tests")


@pytest.fixture(autouse=True)
def _repository(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", "/dev/null")
    repeat.git("init")
    Path("tests").mkdir()
    Path("tests/test_old.py").write_text(BEFORE)
    commit()


def test_added_and_edited_tests_are_found_whether_committed_or_not():
    Path("tests/test_old.py").write_text(AFTER)
    commit()
    Path("tests/test_new.py").write_text("def test_moved(): pass\ndef test_untracked(): pass\n")
    Path("tests/with_nginx.py").write_text("def test_that_needs_a_program(): pass\n")
    assert repeat.selected_tests(repeat.default_base()) == [
        "tests/test_new.py::test_untracked",
        "tests/test_old.py::test_edited",
        "tests/test_old.py::TestGroup::test_added",
    ]


def test_a_change_without_tests_passes_and_an_unknown_base_is_named(capsys):
    assert repeat.main(["--base", "HEAD"]) == 0
    assert "nothing to repeat" in capsys.readouterr().out
    with pytest.raises(SystemExit, match="cannot compare with missing"):
        repeat.main(["--base", "missing"])


@pytest.mark.slow
@pytest.mark.parametrize(("rounds", "code", "text"), [(1, 0, "all 1 rounds passed"), (5, 1, "round 2 of 5 FAILED")])
def test_the_first_failed_round_ends_the_run(monkeypatch, capsys, rounds, code, text):
    shutil.copy(ROOT / "tests/checks/shuffling.py", "conftest.py")
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    Path("tests/test_new.py").write_text(FAILS_IN_THE_SECOND_ROUND)
    assert repeat.main(["--base", "HEAD", "--rounds", str(rounds), "--load", "1"]) == code
    assert text in capsys.readouterr().out.splitlines()[-1]
