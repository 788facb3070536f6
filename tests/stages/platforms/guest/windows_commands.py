"""The commands and their errors on Windows, against the cluster in ``SHARDRAFT_ENDPOINT``."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import anyio
import pytest

from shardraft.cli.main import COMMANDS, POSIX_MODULES, run
from shardraft_router import Unavailable, blocking, open_router

ARGUMENTS = {
    "get": "key",
    "put": "key value",
    "add": "counter",
    "keep": "key 600",
    "delete": "key",
    "scan": "--prefix=count",
    "watch": "counter --follow --limit=1",
    "lock": "job cmd /c exit",
    "import": ".",
    "export": "keys.jsonl.gz",
    "drain": "9",
    "away": "9 --undo",
    "split": "99",
    "transfer": "--all --to=1",
    "member": "remove --host=9",
    "bench": "--yes --workloads=get --duration=0.1 --keys=10",
    "sim": "--seed=1 --seconds=1",
}
"""The commands that need arguments. Those that would change the cluster name a host or shard that does not exist."""


@pytest.mark.parametrize("name", [name for name, (module, _) in COMMANDS.items() if module not in POSIX_MODULES])
def check_no_command_raises(name, router, capfd):
    router.add("counter")
    assert run([name, *ARGUMENTS.get(name, "").split()]) in (0, 1, 2)
    assert "--help)" not in capfd.readouterr().err, "the command did not run: correct its ARGUMENTS"


def check_bench_runs_in_several_processes(shardraft):
    done = shardraft("bench", "--yes", "--duration=0.1", "--keys=100", "--in-flight=2", "--processes=2")
    assert b"all values were correct" in done.stderr


@pytest.mark.parametrize("line", ["scan --prefix=piped/", "export - --prefix=piped/", "get piped/0"])
def check_a_reader_may_close_the_pipe_early(router, line):
    for number in range(4):
        router.put(f"piped/{number}", b"v" * 200_000)
    command = [sys.executable, "-m", "shardraft", *line.split()]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout.read(1)
        process.stdout.close()
        assert (process.stderr.read(), process.wait(120)) == (b"", 0)


def check_keys_and_values_arrive_unchanged(router, shardraft):
    value = "pa$$w0rd 100%% %OS% Zoë 李"
    shardraft("put", "~", value)
    assert router.get("~") == value.encode()


def check_an_export_reports_keys_that_cannot_be_files(router, shardraft):
    router.put_many({b"files/" + name: b"" for name in (b"good", rb"..\outside", b"a:b", b"nul", b"\xff")})
    done = shardraft("export", "out\\", "--prefix=files/", "--exclude=*.key", codes=[1])
    assert b"4 keys cannot be files" in done.stderr
    assert (os.listdir(), os.listdir("out")) == (["out"], ["good"])


def check_lock_returns_the_exit_code_of_its_command(shardraft):
    assert shardraft("lock", "job", sys.executable, "-c", "print(1); exit(7)", codes=[7]).stdout == b"1\r\n"


def check_the_advice_for_a_batch_file_works(shardraft):
    Path("build.cmd").write_text("@echo built\n")
    assert b'put "cmd /c" before it' in shardraft("lock", "job", "build", codes=[2]).stderr
    assert shardraft("lock", "job", "cmd", "/c", "build").stdout == b"built\r\n"
    assert shardraft("lock", "job", "build.cmd").stdout == b"built\r\n"


@pytest.fixture
def closed_endpoint():
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{bound.getsockname()[1]}"


@pytest.mark.parametrize("client", ["blocking", "asyncio", "trio"])
def check_a_refused_connection_is_named(client, closed_endpoint):
    def get_blocking():
        with blocking.open_router(closed_endpoint, timeout_seconds=3) as router:
            router.get("key")

    async def get():
        async with open_router(closed_endpoint, timeout_seconds=3) as router:
            await router.get("key")

    with pytest.raises(Unavailable, match=r"(?i)connection refused"):
        get_blocking() if client == "blocking" else anyio.run(get, backend=client)
