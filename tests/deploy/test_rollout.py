"""``deploy rollout`` with local stand-ins for ssh and sudo. The stage ``deploy`` runs it on machines."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from shardraft.cli import deploy_rollout
from shardraft.cli.main import run
from shardraft.deploy import Changes, init_deployment, update_deployment
from shardraft.deploy.rollout import ssh
from shardraft.deploy.writing.moving import move_machine
from tests.deploy.ssh_site import write_program
from tests.rules import ROOT

pytestmark = pytest.mark.slow

PRINT_HEALTH = deploy_rollout._print_health
WHEEL = "shardraft-1.0-py3-none-any.whl"
SSH = """#!/bin/sh
echo "$*" >> "$SITE/calls"
echo "*** PRODUCTION ***"
shift $(($# - 2))
case "$*" in $UNREACHABLE) exit 255;; $HANGING) exec tail -f /dev/null;; esac
exec sh -c "$2"
"""
# It records the arguments of "deploy install", and installs nothing.
SUDO = """#!/bin/sh
shift 6
[ "$(stat -c %a .)" = 700 ] && tar -tf files.tar >> "$SITE/files" || exit 99
echo "$*" >> "$SITE/installs"
[ "$1" != "$FAILING" ] || exit "$CODE"
"""


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    directory = tmp_path_factory.mktemp("rollout") / "prod"
    hosts, learners = ["fd00::1", "b", "c", "d"], ["child", "parent"]
    init_deployment(directory, Changes(hosts=hosts, learners=learners, parents=[("child", "parent")]))
    return directory


@pytest.fixture(autouse=True)
def prod(original, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_program(tmp_path / "ssh", SSH)
    write_program(tmp_path / "sudo", SUDO)
    monkeypatch.setenv("PATH", f"{tmp_path}:{Path(sys.executable).parent}:{os.environ['PATH']}")
    monkeypatch.setenv("SITE", str(tmp_path))
    monkeypatch.setattr(ssh, "UPLOAD_PREFIX", f"{tmp_path}/upload-")
    monkeypatch.setattr(deploy_rollout, "_print_health", lambda _: None)  # These machines do not exist.
    Path(WHEEL).write_text("one build")
    return shutil.copytree(original, Path("my prod"))


def roll_out(*arguments, expected=0):
    """Return the arguments of each installation."""
    Path("installs").write_text("")
    assert run(["deploy", "rollout", "my prod", *arguments]) == expected
    return Path("installs").read_text().splitlines()


def uploads():
    return list(Path().glob("upload-*"))


def test_hosts_come_first_except_in_an_upgrade_and_only_founders_get_found():
    assert roll_out() == ["fd00__1", "b", "c", "d", "parent", "child"]
    assert roll_out("--wheel", WHEEL) == ["parent", "child", "fd00__1", "b", "c", "d"]
    founding = roll_out("--found", "--wheel", WHEEL)
    assert founding == ["fd00__1 --found", "b --found", "c --found", "d", "parent", "child"]
    assert ("PRODUCTION" in Path("calls").read_text(), uploads()) == (False, [])


def test_named_machines_keep_their_order_and_get_only_their_own_files():
    assert roll_out("c", "--rejoin", "--force", "--timeout=5") == ["c --rejoin --force --timeout=5"]
    assert {name.split("/")[0] for name in Path("files").read_text().split()} == {"c"}
    assert roll_out("child", "my prod/c/", "FD00::1", "c") == ["child", "c", "fd00__1"]


@pytest.mark.parametrize(("change", "first"), [("revoke", "c"), ("move", "moved"), ("add", "added")])
def test_a_machine_that_the_others_need_comes_first_until_it_is_installed(prod, change, first):
    if change == "revoke":
        assert run(["certificates", "revoke", f"--dir={prod}/ca", "host-3"]) == 0
    elif change == "move":
        move_machine(prod, "c", "moved")
    update_deployment(prod, Changes(hosts=["added"] if change == "add" else []), renew_all=True)
    update_deployment(prod)
    assert (roll_out()[0], roll_out()[0]) == (first, "fd00__1")


@pytest.mark.parametrize("code", [1, 2, 130])
def test_the_first_failure_stops_the_rollout_and_the_printed_command_does_the_rest(monkeypatch, capsys, code):
    monkeypatch.setenv("FAILING", "c")
    monkeypatch.setenv("CODE", str(code))
    assert roll_out("--found", "--wheel", WHEEL, expected=code) == ["fd00__1 --found", "b --found", "c --found"]
    rest = shlex.split(re.search("  shardraft deploy rollout 'my prod' (.*)", capsys.readouterr().err)[1])
    assert (uploads(), roll_out(expected=code)) == ([], ["c"])
    monkeypatch.delenv("FAILING")
    assert (WHEEL in rest, roll_out(*rest)) == (True, ["c --found", "d", "parent", "child"])


def test_an_upload_that_a_lost_connection_leaves_is_deleted_at_the_latest_by_the_next_rollout(monkeypatch):
    monkeypatch.setenv("UNREACHABLE", "*sudo*")
    assert (roll_out("b", expected=3), uploads()) == ([], [])
    monkeypatch.setenv("HANGING", "b sh -ec 'rm *")
    monkeypatch.setattr(ssh, "CLEANUP_SECONDS_MAX", 0.1)
    assert (roll_out("b", expected=3), len(uploads())) == ([], 1)
    monkeypatch.delenv("UNREACHABLE")
    Path("upload-of-the-user").touch()
    assert (roll_out("b"), uploads()) == (["b"], [Path("upload-of-the-user")])


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--rejoin"], "name the machines"),
        (["--force"], "name the machines"),
        (["b", "--found", "--rejoin"], "give only one"),
        (["b", "ops"], "give one of fd00::1, b"),
        (["other/b"], "is not a machine"),
        (["--wheel", WHEEL, WHEEL], "exactly one wheel"),
        (["--wheel", "sudo"], "not a wheel of shardraft"),
        ([], "the key of a CA"),
    ],
)
def test_bad_input_is_refused_before_any_connection(prod, capsys, arguments, message):
    shutil.copy(prod / "ca/ca.key", prod / "child")
    roll_out(*arguments, expected=2)
    assert message in capsys.readouterr().err
    assert not Path("calls").exists()


def test_a_dry_run_contacts_no_machine_and_only_another_wheel_gets_another_environment(capsys):
    for content in ("one build", "one build", "another build"):
        Path(WHEEL).write_text(content)
        roll_out("b", "--dry-run", "--wheel", WHEEL)
    first, second, third = re.findall(r"/opt/shardraft/1\.0-\w{8}", capsys.readouterr().out)
    assert first == second != third
    assert not Path("calls").exists()


def test_the_script_passes_its_arguments_on_and_needs_only_the_machines_directories(prod):
    (prod / "cluster.json").unlink()
    command = ["sh", ROOT / "examples/deploy/rollout.sh", "--dry-run", WHEEL, "my prod/c/", "my prod/fd00__1"]
    assert re.findall("deploy install (.*)", subprocess.check_output(command, text=True)) == ["c", "fd00__1"]


def test_the_command_for_force_names_only_the_machine_that_has_failed(monkeypatch, capsys):
    monkeypatch.setenv("FAILING", "b")
    monkeypatch.setenv("CODE", "1")
    roll_out(expected=1)
    advice = re.search("--force or --rejoin.*\n  shardraft deploy rollout 'my prod' (.*)", capsys.readouterr().err)
    monkeypatch.delenv("FAILING")
    assert roll_out(*shlex.split(advice[1]), "--force") == ["b --force"]


def test_a_revocation_needs_an_update_and_an_upgrade_still_ends_with_a_host(prod, capsys):
    assert run(["certificates", "revoke", f"--dir={prod}/ca", "host-1", "host-2", "host-3", "host-4"]) == 0
    assert roll_out(expected=2) == []
    assert run(shlex.split(capsys.readouterr().err.rpartition("first run shardraft ")[2])) == 0
    assert roll_out("--wheel", WHEEL) == ["fd00__1", "b", "c", "parent", "child", "d"]


def test_interrupting_the_health_check_does_not_fail_the_rollout(monkeypatch):
    def interrupt(_):
        raise KeyboardInterrupt

    monkeypatch.setattr(deploy_rollout, "_print_health", interrupt)
    assert roll_out("b", expected=0) == ["b"]


def test_an_unhealthy_cluster_does_not_fail_the_rollout(tmp_path, monkeypatch, capsys):
    write_program(tmp_path / "unhealthy", "#!/bin/sh\nexit 3\n")
    monkeypatch.setattr(deploy_rollout, "_print_health", PRINT_HEALTH)
    monkeypatch.setattr(sys, "executable", str(tmp_path / "unhealthy"))
    assert roll_out("b", expected=0) == ["b"]
    assert "does not see a healthy cluster" in "".join(capsys.readouterr())


@pytest.mark.parametrize("name", ["host-4.env", "settings.toml", "headers", "gateway/endpoints"])
def test_a_file_in_utf_16_is_refused_before_any_machine_is_touched(prod, name, capsys):
    directory = prod / "d"
    with (directory / "host-4.env").open("a") as file:
        file.write("SHARDRAFT_HOST_CONFIG=/etc/shardraft/settings.toml\n")
        file.write("SHARDRAFT_HOST_VIA_HEADERS_FILE=/etc/shardraft/headers\n")
    path = directory / name
    text = path.read_text() if path.exists() else "# A comment.\n"
    path.write_text(text, "utf-16")
    assert run(["deploy", "rollout", str(prod)]) == 2
    assert f"{path}: line 1 is not UTF-8 text" in capsys.readouterr().err
    assert not Path("calls").exists()
    path.write_text(text, "utf-8-sig")
    assert run(["deploy", "rollout", str(prod), "d"]) == 0
