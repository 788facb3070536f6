"""Selects the planted bugs whose own files have changed, so that ``.ci/run`` need not search for all of them."""

import subprocess

from tests.planted.patches import TREE


def changed_files(commit):
    """Return the files that differ from ``commit`` or are untracked, or None if Git does not know that commit."""
    names = set()
    for words in (["diff", "--name-only", "--no-renames", commit, "--"], ["ls-files", "-o", "--exclude-standard"]):
        done = subprocess.run(["git", *words], cwd=TREE, capture_output=True, text=True, check=False)
        if done.returncode:
            return None
        names.update(done.stdout.splitlines())
    return names


def is_affected(bug, changed):
    """Returns whether to search for ``bug`` after a change to the files ``changed``, where None means unknown."""
    own = {f"tests/planted/{bug.name}.patch", *(hunk.path for hunk in bug.hunks)}
    return changed is None or not own.isdisjoint(changed)
