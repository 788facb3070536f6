"""A service of several processes has one readiness and one exit code, and passes signals to all its children."""

from __future__ import annotations

import os
import signal
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

from shardraft.server.processes import service as service_module
from shardraft.server.processes import supervisor
from shardraft.server.processes.service import Service
from shardraft.server.processes.supervisor import ChildCommand
from shardraft.server.telemetry import Telemetry

pytestmark = pytest.mark.trio

PRELUDE = """
import os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [1, 15])
def ready(): os.write(1, b"READY=1\\n")
def send(text): os.write(int(sys.argv[1]), text.encode())
def wait(): send(signal.Signals(signal.sigwait([1, 15])).name)
"""


class Stage:
    """A service of Python snippets. Their messages and the service's notifications arrive on one socket."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.monkeypatch = monkeypatch
        self.exit_code: int | None = None

    @asynccontextmanager
    async def running(self, *codes: str) -> AsyncIterator[Service]:
        async def serve() -> None:
            self.exit_code = await service.serve()

        self.messages, sender = socket.socketpair(type=socket.SOCK_DGRAM)
        self.monkeypatch.setattr(service_module, "notify", lambda state, _: sender.send(state.encode()))
        commands = [
            ChildCommand(str(number), (sys.executable, "-Sc", PRELUDE + code, str(sender.fileno())))
            for number, code in enumerate(codes)
        ]
        service = Service(commands, Telemetry(1), inherited=[sender.fileno()])
        with self.messages, sender:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(serve)
                yield service

    async def expect(self, *messages: str) -> None:
        for message in messages:
            await trio.lowlevel.wait_readable(self.messages)
            assert self.messages.recv(100).decode() == message


@pytest.fixture
def stage(monkeypatch: pytest.MonkeyPatch) -> Stage:
    monkeypatch.setattr(supervisor, "BACK_OFF_SECONDS", 0.001)
    return Stage(monkeypatch)


async def test_signals_reach_every_child_and_a_second_sigterm_sets_the_exit_code(stage: Stage) -> None:
    async with stage.running(*["ready(); wait(); wait(); wait(); sys.exit(143)"] * 2):
        await stage.expect("READY=1")
        os.kill(os.getpid(), signal.SIGHUP)
        await stage.expect("SIGHUP", "SIGHUP")
        os.kill(os.getpid(), signal.SIGTERM)
        await stage.expect("STOPPING=1", "SIGTERM", "SIGTERM")
        os.kill(os.getpid(), signal.SIGTERM)
        await stage.expect("SIGTERM", "SIGTERM")
    assert stage.exit_code == 143


async def test_readiness_needs_every_child_and_a_crashed_child_restarts_alone(stage: Stage) -> None:
    early = "ready(); print('EXTEND_TIMEOUT_USEC=5', flush=True); wait()"
    async with stage.running(early, "os.read(int(sys.argv[1]), 1); send('late'); ready(); wait()") as service:
        await stage.expect("EXTEND_TIMEOUT_USEC=5")
        stage.messages.send(b"x")
        await stage.expect("late", "READY=1")
        pid = service.children["1"].pid
        service.children["0"].send_signal(signal.SIGKILL)
        await stage.expect("READY=1")
        assert service.children["1"].pid == pid
        os.kill(os.getpid(), signal.SIGTERM)
    assert stage.exit_code == 0


@pytest.mark.parametrize(("codes", "exit_code"), [(("wait()", "sys.exit(2)"), 2), (("sys.exit(1)",) * 2, 1)])
async def test_a_service_that_cannot_start_exits(stage: Stage, codes: tuple[str, ...], exit_code: int) -> None:
    async with stage.running(*codes) as service:
        await stage.expect("STOPPING=1")
    assert stage.exit_code == exit_code
    assert not any(child.runs for child in service.children.values())
