"""``shardraft lock`` as a real process."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack, nullcontext, suppress
from pathlib import Path

import pytest

from shardraft.cli.main import run
from shardraft.platform.process_groups import run_group
from tests.blocking.conftest import paused
from tests.eventually import eventually

DEFAULT_SIGNALS = ("env", "--default-signal")
"""Runs a command that inherits no ignored signal, as it would if the tests ran under nohup."""
STUBBORN = "trap 'echo terminated' TERM; (trap '' TERM; echo started; sleep 600) & wait; wait"
"""A shell script whose child ignores SIGTERM, and keeps standard output open until it exits."""


@pytest.fixture
def start(cluster):
    def start(name, script, *options):
        command = [sys.executable, "-m", "shardraft", "lock", name, "--endpoint", cluster.endpoint, *options]
        process = subprocess.Popen(
            [*DEFAULT_SIGNALS, *command, "--", "sh", "-c", script],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        stack.callback(stack.enter_context(process).kill)
        return process

    with ExitStack() as stack:
        yield start


@pytest.mark.slow
def test_the_lock_command_waits_forwards_signals_and_returns_the_exit_code(router, start):
    with router.lock("job", ttl_seconds=600):
        process = start("job", "trap 'exit 7' TERM; (echo $SHARDRAFT_FENCING; exec sleep 600) & wait", "--ttl=600")
        (waiter,) = eventually(lambda: router.contenders("job")[1:])
        impatient = start("job", "echo ran", "--ttl=600")
        eventually(lambda: router.contenders("job")[2:])
        impatient.terminate()
        assert impatient.communicate(timeout=60)[0] == ""
    assert int(process.stdout.readline()) == waiter.fencing
    process.terminate()
    assert (process.wait(60), router.contenders("job")) == (7, [])


@pytest.mark.parametrize("cause", ["deleted", "outage"])
@pytest.mark.slow
def test_a_lost_lease_stops_the_command_and_its_children(cluster, router, start, cause):
    process = start(cause, STUBBORN, "--ttl=3")
    assert process.stdout.readline() == "started\n"
    if cause == "deleted":
        router.delete_prefix(".locks/{deleted}")
    with paused(cluster) if cause == "outage" else nullcontext():
        assert process.stdout.read() == "terminated\n"
    assert (process.wait(60), "the command was stopped" in process.stderr.read()) == (1, True)


def test_a_signal_while_the_command_starts_is_forwarded(monkeypatch):
    def interrupted(*arguments, **options):
        process = popen(*arguments, **options)
        signal.raise_signal(signal.SIGTERM)
        return process

    popen = subprocess.Popen
    monkeypatch.setattr(subprocess, "Popen", interrupted)
    with run_group(["sleep", "600"], os.environ) as group:
        assert group.wait(60) == 128 + signal.SIGTERM


@pytest.mark.slow
def test_the_command_dies_with_its_supervisor(start):
    process = start("killed", STUBBORN)
    assert process.stdout.readline() == "started\n"
    process.kill()
    assert process.communicate(timeout=60) == ("", "")


@pytest.mark.parametrize(
    ("arguments", "code", "text"),
    [
        (["--wait=0", "--", "true"], 1, "held by me"),
        (["--grace=8", "--", "true"], 2, "half of --ttl"),
        (["--", "no-such-program"], 2, "not found"),
    ],
)
def test_a_held_lock_or_bad_arguments_give_an_exit_code_and_a_message(cluster, router, capsys, arguments, code, text):
    with router.lock("refused", name=b"me", ttl_seconds=600):
        assert run(["lock", "refused", "--endpoint", cluster.endpoint, *arguments]) == code
    assert text in capsys.readouterr().err


@pytest.mark.slow
def test_a_waiter_survives_reload_signals_and_its_command_still_receives_them(router, start):
    reloads = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
    with router.lock("standby", ttl_seconds=600):
        process = start("standby", "trap 'exit 7' USR1; echo started; sleep 600 & wait", "--ttl=600")
        eventually(lambda: router.contenders("standby")[1:])
        for number in reloads:
            process.send_signal(number)
        eventually(lambda: "ShdPnd:\t0000000000000000" in Path(f"/proc/{process.pid}/status").read_text())
    assert process.stdout.readline() == "started\n"
    process.send_signal(signal.SIGUSR1)
    assert process.wait(60) == 7


@pytest.mark.parametrize("signal_first", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_the_hangup_of_its_terminal_ends_a_waiter_which_leaves_the_queue(cluster, router, signal_first):
    """With ``signal_first``, a shell leads the session, and the waiter gets SIGHUP only before the hangup."""
    command = [sys.executable, "-m", "shardraft", "lock", "hangup", "--endpoint", cluster.endpoint, "--ttl=600", "true"]
    if signal_first:
        command = ["sh", "-c", 'trap : HUP; "$@"', "sh", *command]
    command = ["setsid", "--ctty", *command]
    terminal, device = os.openpty()
    with (
        router.lock("hangup", ttl_seconds=600),
        subprocess.Popen([*DEFAULT_SIGNALS, *command], stdin=device, stdout=device, stderr=device) as process,
    ):
        try:
            os.close(device)
            (waiter,) = eventually(lambda: router.contenders("hangup")[1:])
            if signal_first:
                pid = int(waiter.name.rpartition(b":")[2])
                threads = set(os.listdir(f"/proc/{pid}/task"))
                os.kill(pid, signal.SIGHUP)
                eventually(lambda: set(os.listdir(f"/proc/{pid}/task")) - threads)
            os.close(terminal)
            assert process.wait(60) == (128 + signal.SIGHUP if signal_first else -signal.SIGHUP)
            assert len(router.contenders("hangup")) == 1
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
