"""No error quotes a value or a credential."""

import socket
import traceback
from contextlib import suppress
from functools import partial

import pytest

from shardraft import testing
from shardraft.cli.main import run
from shardraft.deploy.installing.installed_files import Step, copy_file
from shardraft.errors import InvalidArgument
from shardraft.types import Endpoint
from shardraft_router.blocking import open_router

SECRET = "hunter2x"
PEM = f"-----BEGIN EXAMPLE KEY-----\n{SECRET}\n-----END EXAMPLE KEY-----"
ACCESS_TOKEN = "shardraft_" + "5e" * 32
ADDRESSES = [
    f"me:{SECRET}@localhost:1",
    f"me:{SECRET}@localhost",
    f"{SECRET}@localhost:1",
    f"me:{SECRET},x@localhost:1",
    f"me:{SECRET} x@localhost:1",
    f"me:{SECRET}/x@localhost:1",
    f"me:{SECRET}#x@localhost:1",
    f"me:{SECRET}?x@localhost:1",
    f"shardraft://me:{SECRET}@localhost:1",
    f"redis://:{SECRET}@localhost:1/0",
    f"https://{SECRET}@localhost",
    f"https://me:{SECRET} x@localhost",
    f"https://localhost?token={SECRET}",
    f"https://localhost/kv;token={SECRET}",
    f"https://localhost:x/{SECRET}",
    f"localhost:1/{SECRET}",
    f"localhost:1?token={SECRET}",
    f"localhost:1;password={SECRET}",
    f"localhost:1,password={SECRET}",
    f"[::1]:1#{SECRET}",
    ACCESS_TOKEN,
]


@pytest.fixture(autouse=True)
def scratch_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def refusal(capsys):
    def error_of(*arguments):
        assert run(arguments) in (1, 2)
        output = capsys.readouterr()
        assert SECRET not in output.err
        assert ACCESS_TOKEN[:30] not in output.err
        return output.err

    return error_of


@pytest.mark.parametrize("address", ADDRESSES)
def test_a_credential_in_an_address(address, refusal, monkeypatch, tmp_path):
    refusal("get", "k", "--endpoint", address)
    refusal("member", "add", "--host", "4", f"--at={address}")
    refusal("host", "--peer", address)
    refusal("host", "--peer", f"1={address}")
    refusal("host", "--via", address)
    with monkeypatch.context() as patch:
        patch.setenv("SHARDRAFT_HOST_JOIN", address)
        refusal("host", "--id", "1", "--data-dir", "data")
        patch.setenv("SHARDRAFT_ENDPOINT", address)
        refusal("get", "k")
    (tmp_path / "endpoints").write_text(address)
    refusal("get", "k", "--certificates", ".")
    with pytest.raises(InvalidArgument) as raised:
        open_router(address)
    assert SECRET not in "".join(traceback.format_exception(raised.value))


@pytest.mark.parametrize("address", [f"me:{SECRET}@localhost", f"https://{SECRET}@localhost", f"a?token={SECRET}"])
def test_a_credential_in_the_address_of_a_machine(address, refusal):
    refusal("deploy", "init", "prod", "--host", address)
    refusal("status", address)


@pytest.mark.parametrize("value", [PEM, f"--{SECRET}", f"-{SECRET[1:]}", f"--{SECRET}=x", "-7"])
def test_a_value_that_begins_with_a_dash_needs_two_dashes_before_it(value, refusal, cluster, capsys):
    target = ["--endpoint", cluster.endpoints[0]]
    assert refusal("put", "dashed", value).startswith("error: no such option; put -- before an argument")
    assert run(["put", *target, "dashed", "--", value]) == run(["get", "dashed", *target]) == 0
    assert capsys.readouterr().out.endswith(f"{value}\n")


def test_a_misplaced_value_or_key(refusal, monkeypatch):
    assert "put quotes around" in refusal("put", "k", "my", SECRET)
    assert "did you mean --ttl?" in refusal("put", "k", "v", "--tttl", "5")
    for option in ("--ttl", "--file", "--if-revision"):
        assert f"'{option}': the argument" in refusal("put", "k", option, SECRET)
    refusal("put", "--base64", "aw==", f"{SECRET}!")
    refusal("put", "k", "--file", f"user=me\npassword={SECRET}")
    for command in ("get", "delete", "add", "keep"):
        refusal(command, "k", SECRET)
    refusal("get", "k", PEM)
    refusal("add", PEM)
    assert "not PEM text" in refusal("put", "k", "--file", PEM)
    assert "not PEM text" in refusal("get", "k", "--certificates", PEM)
    monkeypatch.setenv("SHARDRAFT_CERTIFICATES", PEM)
    assert "not PEM text" in refusal("get", "k", "--endpoint", "localhost:1")
    refusal("get", "k")


def test_an_access_token_in_place_of_its_name_or_file(refusal):
    assert run(["tokens", "create", "shop", "--file", "tokens.json", "--grant", "read"]) == 0
    refusal("tokens", "revoke", ACCESS_TOKEN, "--file", "tokens.json")
    refusal("tokens", "list", "--file", ACCESS_TOKEN)


@pytest.mark.parametrize(
    "text",
    [
        SECRET,
        f"password: {SECRET}",
        f"key,value,ttl_seconds\nk,my,{SECRET}",
        f"key,value\nk,my,{SECRET}",
        f"{SECRET}\nkey,value\nk",
        f'{{"key": "k", "value": {SECRET}}}',
        f'{{"key": "k", "value_base64": "{SECRET}!"}}',
        f'A="{SECRET}" x',
        f"A=1\n{SECRET}",
    ],
)
def test_the_import_names_lines_and_keys_only(text, refusal, tmp_path):
    (tmp_path / "input").write_text(text)
    refusal("import", "input", "--dry-run")


def test_the_step_that_installs_a_key_does_not_show_it():
    assert SECRET not in repr(Step("write tls.key", partial(copy_file, "tls.key", PEM.encode(), 0)))


@pytest.mark.slow
def test_the_log_of_a_host_has_no_value_and_no_stray_credential():
    with testing.cluster(hosts=1, shards=1) as cluster:
        target, address = ["--endpoint", cluster.endpoint], Endpoint.of(cluster.endpoint)
        assert run(["put", "k", SECRET, *target]) == 0
        assert run(["put", "k", SECRET, "--if-absent", *target]) == 1
        assert run(["add", "k", *target]) == 2
        for request in (f"AUTH {SECRET}\r\n", f"GET /?token={SECRET} HTTP/1.1\r\nAuthorization: {SECRET}\r\n\r\n"):
            with socket.create_connection((address.host, address.port), 60) as stray, suppress(ConnectionError):
                stray.sendall(request.encode())
                stray.shutdown(socket.SHUT_WR)
                while stray.recv(4096):
                    pass
        assert SECRET not in cluster.log_of(1)
