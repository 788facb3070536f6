"""The release scripts publish only a complete release whose files and notes match the tag."""

import os
import shutil
import subprocess

import pytest

from shardraft import RELEASE
from tests.rules import ROOT

FILES = [
    "dist/shardraft-1.2.0+s1a2b3c4d.compiled-cp311-cp311-manylinux_2_28_x86_64.whl",
    "dist/shardraft-1.2.0+s1a2b3c4d.tar.gz",
    "dist/shardraft-manual.tar.gz",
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
    assert sorted(command.split()[-len(FILES) :]) == sorted(FILES)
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


def publish_containers(directory, *arguments, failing="none"):
    """Run the script with substitutes for docker and helm, which print their arguments."""
    shutil.copytree(ROOT / "examples/deploy/chart", directory / "examples/deploy/chart")
    (directory / "CHANGELOG.md").write_text(f"## {RELEASE}\n## 0.0.1\n")
    for name in ("docker", "helm"):
        (directory / name).write_text(f'#!/bin/sh\necho {name} "$@"\n[ $1 != {failing} ]\n')
        (directory / name).chmod(0o755)
    environment = {"PATH": f"{directory}:{os.environ['PATH']}", "GITHUB_REPOSITORY": "Owner/Name"}
    environment |= {name: name for name in ("GITHUB_ACTOR", "GITHUB_SERVER_URL", "GITHUB_OUTPUT", "GH_TOKEN")}
    command = ["bash", ROOT / ".ci/publish-containers", *arguments]
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True)


def test_the_published_chart_has_the_version_of_the_release_and_names_the_published_image(tmp_path):
    result = publish_containers(tmp_path, f"v{RELEASE}", "chart", "amd64", "arm64")
    image = f"ghcr.io/owner/name:{RELEASE}"
    assert result.returncode == 0, result.stderr
    assert f"--tag {image} {image}-amd64 {image}-arm64\n" in result.stdout
    assert f"helm push build/shardraft-{RELEASE}.tgz " in result.stdout
    assert f"\nimage: {image}\n" in (tmp_path / "build/chart/values.yaml").read_text()
    assert f"\nappVersion: {RELEASE}\n" in (tmp_path / "build/chart/Chart.yaml").read_text()
    assert image in (tmp_path / "GITHUB_OUTPUT").read_text()


@pytest.mark.parametrize(
    ("version", "failing", "is_pushed"), [(RELEASE, "none", True), (RELEASE, "exec", False), ("0.0.1", "none", False)]
)
def test_only_a_working_image_of_the_tagged_version_is_pushed(tmp_path, version, failing, is_pushed):
    result = publish_containers(tmp_path, f"v{version}", "image", "amd64", failing=failing)
    assert ("docker push" in result.stdout) == (result.returncode == 0) == is_pushed
