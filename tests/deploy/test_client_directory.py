"""A client's directory configures commands and routers, and a real cluster runs from the generated files."""

import os
import subprocess
from contextlib import ExitStack, contextmanager

import anyio
import pytest

import shardraft_router
from shardraft.cli.main import run
from shardraft.deploy.changes import Changes
from shardraft.deploy.directory import init_deployment, update_deployment
from shardraft.deploy.environment_file import read_environment
from shardraft.deploy.manifest import CONFIG_DIR, read_manifest
from shardraft.errors import Conflict, InvalidArgument, Unavailable
from shardraft_router import blocking
from shardraft_router.endpoints import ENDPOINTS_FILE_BYTES_MAX, find_endpoints
from tests.dev_cluster import SHARDRAFT
from tests.eventually import eventually
from tests.ports import reserve_port


def test_the_file_comes_after_the_argument_and_the_variable(tmp_path, monkeypatch):
    (tmp_path / "endpoints").write_text("file:1\n")
    assert find_endpoints(None, tmp_path) == ("file:1",)
    monkeypatch.setenv("SHARDRAFT_CERTIFICATES", str(tmp_path))
    assert find_endpoints(None) == ("file:1",)
    with pytest.raises(InvalidArgument, match="which cluster"):
        find_endpoints(None, False)
    monkeypatch.setenv("SHARDRAFT_ENDPOINT", "variable:1")
    assert (find_endpoints(None), find_endpoints("given:1")) == (("variable:1",), ("given:1",))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_the_file_may_have_comments_and_come_from_windows(tmp_path, encoding):
    (tmp_path / "endpoints").write_bytes("# Zürich\r\n a:1, [::1]:2 # old\r\n\r\nhttps://kv/x".encode(encoding))
    assert find_endpoints(None, tmp_path) == ("a:1", "[::1]:2", "https://kv/x")


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("", "no endpoint"),
        ("a", "no port"),
        ("a:1" + " " * ENDPOINTS_FILE_BYTES_MAX, "more than"),
        ("a\0:\0001\0", "save the file as UTF-8"),
    ],
    ids=["empty", "invalid", "large", "UTF-16"],
)
def test_an_unusable_file_is_named_and_no_other_cluster_is_used(tmp_path, text, cause, capsys):
    (tmp_path / "endpoints").write_text(text)
    assert run(["get", "key", f"--certificates={tmp_path}"]) == 2
    errors = capsys.readouterr().err
    assert str(tmp_path / "endpoints") in errors
    assert cause in errors


@contextmanager
def service(directory, data_dir, permit):
    """Run a machine's directory in place, with its environment file as the only configuration."""
    manifest = read_manifest(directory)
    variables = read_environment(directory / manifest.environment_file)
    environment = {name: value.replace(str(CONFIG_DIR), str(directory)) for name, value in variables.items()}
    data_dir.mkdir()
    (data_dir / "permit").write_text(permit)
    command = [*SHARDRAFT, manifest.role, f"--data-dir={data_dir}"]
    with subprocess.Popen(command, env=os.environ | environment, stdin=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.terminate()


@pytest.mark.slow
def test_one_path_reaches_the_cluster_and_only_a_removed_host_is_forgotten(tmp_path, monkeypatch, capsys):
    prod, port = tmp_path / "prod", reserve_port()
    init_deployment(prod, Changes(hosts=[f"127.0.0.1:{port}", f"127.0.0.2:{port}"]), shards=1, http_port=reserve_port())
    ops = prod / "ops"
    with pytest.raises(Unavailable, match="--force"):
        update_deployment(prod, forget=["127.0.0.2"], timeout_seconds=0.1)

    async def read():
        async with shardraft_router.open_router(certificates=ops, timeout_seconds=60) as router:
            return await router.get(b"color")

    with ExitStack() as running:
        running.enter_context(service(prod / "127.0.0.1", tmp_path / "1", "found"))
        assert run(["put", "color", "blue", f"--certificates={ops}", "--timeout=60"]) == 0
        assert anyio.run(read) == b"blue"
        monkeypatch.setenv("SHARDRAFT_CERTIFICATES", str(ops))
        with blocking.open_router(timeout_seconds=60) as router:
            assert router.get(b"color") == b"blue"

        def members():
            with blocking.open_router(f"127.0.0.1:{port}", timeout_seconds=60) as router:
                return set(router.admin.addresses())

        running.enter_context(service(prod / "127.0.0.2", tmp_path / "2", "join"))
        # Host 2 deletes its permit once it has joined. Until then it could repeat its request after the removal.
        eventually(lambda: not (tmp_path / "2/permit").exists() and members() == {1, 2}, within_seconds=60)
        with pytest.raises(Conflict, match="still a member"):
            update_deployment(prod, forget=["127.0.0.2"], timeout_seconds=60)
        assert run(["member", "remove", "--host=machine:2", "--timeout=60"]) == 0, capsys.readouterr()
        eventually(lambda: members() == {1}, within_seconds=60)
        assert update_deployment(prod, forget=["127.0.0.2"], timeout_seconds=60).revoked == ("gateway-2", "host-2")
