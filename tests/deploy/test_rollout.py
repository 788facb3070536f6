"""The manual's loop, with stand-ins that only record. ``procedures_under_systemd`` runs it on machines."""

import re
import subprocess
import textwrap

import pytest

from shardraft.deploy import Changes, init_deployment
from tests.deploy.ssh_stand_ins import write_program
from tests.rules import ROOT

SCRIPT = ROOT / "examples" / "deploy" / "rollout.sh"
RECORDER = """#!/bin/sh
echo "$(basename "$0") $*" >> calls
echo "*** PRODUCTION ***"
case "$(basename "$0") $*" in $FAILING) exit 1;; esac
"""


@pytest.fixture(scope="module")
def prod(tmp_path_factory):
    directory = tmp_path_factory.mktemp("rollout") / "my prod"
    init_deployment(
        directory,
        Changes(hosts=["fd00::1", "b_1.example", "c.example", "d.example"], learners=["e.example"]),
        name="prod",
    )
    return directory


def roll_out(prod, folder, *options, failing="nothing", wheel=b"one build"):
    """Return the exit code, the address and the arguments of each install, and all calls."""
    for name in ("ssh", "scp"):
        write_program(folder / name, RECORDER)
    (folder / "shardraft-1.0-py3-none-any.whl").write_bytes(wheel)
    directories = [f"{prod}/fd00__1/", *sorted(prod.glob("*.example"))]
    command = ["sh", SCRIPT, *options, "shardraft-1.0-py3-none-any.whl", *directories]
    environment = {"PATH": f"{folder}:/usr/bin:/bin", "FAILING": failing}
    code = subprocess.run(command, cwd=folder, env=environment, check=False).returncode
    calls = re.sub(r"/tmp/shardraft-[0-9a-f]{24}", "/tmp/copy", (folder / "calls").read_text())
    return code, re.findall(r"ssh -t (\S+) .*?deploy install /tmp/copy/(.*?) ?'", calls, re.S), calls


def test_the_manual_prints_the_script():
    assert textwrap.indent(SCRIPT.read_text(), "    ") in (ROOT / "docs" / "rollout.md").read_text()


def test_only_founders_get_found(prod, tmp_path):
    code, installs, calls = roll_out(prod, tmp_path, "--found")
    assert (code, installs[0]) == (0, ("fd00::1", "fd00__1 --found"))
    assert [each for _, each in installs[1:]] == ["b_1.example --found", "c.example --found", "d.example", "e.example"]
    assert " [fd00::1]:/tmp/copy\n" in calls


@pytest.mark.parametrize("failing", ["nothing", "scp*", "ssh -t*"])
def test_the_greeting_of_a_login_becomes_part_of_no_command(prod, tmp_path, failing):
    _, _, calls = roll_out(prod, tmp_path, failing=failing)
    assert "PRODUCTION" not in calls
    assert set(re.findall(r'rm -rf? ([^"\n]*)', calls)) == {"/tmp/copy"}


def test_a_directory_that_the_script_could_not_create_is_neither_used_nor_deleted(prod, tmp_path):
    assert roll_out(prod, tmp_path, failing="*mkdir -m*") == (1, [], "ssh fd00::1 mkdir -m 700 /tmp/copy\n")


def test_nothing_is_founded_unasked(prod, tmp_path):
    code, installs, calls = roll_out(prod, tmp_path)
    assert (code, len(installs), "--found" in calls) == (0, 5, False)


def test_only_a_different_wheel_gets_another_environment(prod, tmp_path):
    for wheel, count in ((b"one build", 1), (b"one build", 1), (b"another build of the same version", 2)):
        _, _, calls = roll_out(prod, tmp_path, wheel=wheel)
        assert len(set(re.findall(r"-m venv (\S+)", calls))) == count


@pytest.mark.parametrize(("failing", "installed"), [("scp*b_1*", 1), ("ssh -t b_1*", 2)])
def test_the_first_failure_stops_the_loop_and_the_copy_is_deleted(prod, tmp_path, failing, installed):
    code, installs, calls = roll_out(prod, tmp_path, failing=failing)
    assert (code, len(installs), "c.example" in calls) == (1, installed, False)
    assert re.search(r"\nssh b_1.example rm -rf? /tmp/copy\n$", calls)
