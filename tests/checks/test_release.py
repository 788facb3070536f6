"""``.ci/release`` publishes only a complete release whose files and notes match the tag."""

import os
import subprocess

import pytest

from tests.rules import ROOT

FILES = [
    "dist/shardraft-1.2.0+s1a2b3c4d.compiled-cp311-cp311-manylinux_2_28_x86_64.whl",
    "dist/shardraft-1.2.0+s1a2b3c4d.tar.gz",
    "dist/shardraft_client-1.2.0+s1a2b3c4d-py3-none-any.whl",
]


def release(directory, tag="v1.2.0", files=FILES, heading="1.2.0"):
    """Run the script with a substitute for gh, which prints its arguments and its input."""
    (directory / "dist").mkdir()
    for name in files:
        (directory / name).touch()
    (directory / "CHANGELOG.md").write_text(f"# Changelog\n## {heading}\n### New\n- `this`\n## 1.1.0\n- earlier\n")
    (directory / "gh").write_text('#!/bin/sh\necho "$@"\ncat\n')
    (directory / "gh").chmod(0o755)
    environment = {"PATH": f"{directory}:{os.environ['PATH']}"}
    command = ["bash", ROOT / ".ci/release", tag]
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True)


def test_a_release_has_all_files_and_the_notes_of_its_version(tmp_path):
    command, *notes = release(tmp_path).stdout.splitlines()
    assert command.startswith("release create v1.2.0 ")
    assert command.split()[-3:] == FILES
    assert notes == ["### New", "- `this`"]


@pytest.mark.parametrize(
    ("mistake", "cause"),
    [
        ({"tag": "v1.1.0"}, "the tag must match"),
        ({"heading": "1.2.0, unreleased"}, "has no section"),
        *(({"files": set(FILES) - {name}}, "dist has no") for name in FILES),
    ],
)
def test_nothing_is_published_after_a_mistake(tmp_path, mistake, cause):
    result = release(tmp_path, **mistake)
    assert (result.returncode, result.stdout) == (1, "")
    assert cause in result.stderr
