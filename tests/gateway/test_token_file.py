"""The format of the token file, and ``shardraft tokens``."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from shardraft.access.grants import GRANTS_MAX
from shardraft.cli.main import run
from shardraft.errors import InvalidArgument
from shardraft.gateway.access_tokens import (
    FILE_BYTES_MAX,
    NAME_CHARS_MAX,
    decode_tokens,
    encode_tokens,
    hash_of,
)
from tests.gateway.access import add_token, tokens_in
from tests.rules import ROOT

SAMPLE = ROOT / "tests/formats/access-tokens-1.json"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_format_1_is_read_as_any_editor_saves_it(encoding):
    shop, ops = decode_tokens(SAMPLE.read_text().replace("\n", "\r\n").encode(encoding), SAMPLE)
    assert (shop.name, shop.sha256, shop.expires) == ("shop", hash_of(b"secret of shop"), 1_577_836_800)
    grants = [(grant.role, grant.prefix) for grant in shop.grants + ops.grants]
    assert grants == [("write", b"shop/"), ("read", b"caf\xc3\xa9:\xff"), ("admin", b"")]
    assert encode_tokens([shop, ops]) == SAMPLE.read_bytes()


@pytest.mark.parametrize(
    ("old", "new", "cause"),
    [
        ('"format": 1', '"format": 2', "format 2"),
        ('"ops"', '"shop"', "same name"),
        ('"ops"', '"ops", "disabled": true', "entry 2: expected"),
        ('"ops"', '"ops", "grants": []', "same field twice"),
        ('"admin"', '"host"', "entry 2: a grant must"),
        ('"admin"', "null", "entry 2: a grant must"),
        ("00Z", "00", "expires must"),
        ('"sha256": "', '"sha256": "x', "sha256 must"),
    ],
)
def test_one_invalid_field_makes_the_file_unusable(old, new, cause):
    with pytest.raises(InvalidArgument, match=cause):
        decode_tokens(SAMPLE.read_text().replace(old, new).encode(), SAMPLE)


def test_a_truncated_or_oversized_file_is_unusable():
    data = SAMPLE.read_bytes().strip()
    for damaged in [*(data[:size] for size in range(len(data))), data.ljust(FILE_BYTES_MAX + 1), b"\xff", b"[]"]:
        with pytest.raises(InvalidArgument, match="cannot be used"):
            decode_tokens(damaged, SAMPLE)
    with pytest.raises(InvalidArgument, match="would exceed"):
        encode_tokens(tokens_in(SAMPLE) * 3000)


def test_create_list_and_revoke(tmp_path, capfd):
    file = tmp_path / "tokens.json"
    assert run(["tokens", "create", "shop", f"--file={file}", "--grant=write:shop/", "--grant=read"]) == 0
    (secret,) = capfd.readouterr().out.split()
    assert tokens_in(file)[0].sha256 == hash_of(secret.encode())
    assert secret not in file.read_text()
    assert run(["tokens", "list", f"--file={file}"]) == 0
    assert capfd.readouterr().out.endswith("UTC  write:shop/ read\n")
    assert run(["tokens", "list", f"--file={file}", "--json"]) == 0
    assert json.loads(capfd.readouterr().out)["tokens"][0]["expired"] is False
    file.chmod(0o640)
    assert run(["tokens", "revoke", "shop", f"--file={file}"]) == 0
    assert (tokens_in(file), file.stat().st_mode & 0o777) == ([], 0o640)


@pytest.mark.parametrize(
    ("command", "cause"),
    [
        ("create shop --grant=read", "already has"),
        ("create new --grant=write:", "empty prefix"),
        ("create new --grant=shop/", "a grant must"),
        ("create new --grant=write:{", "locks of all clients"),
        ("create new --grant=read:.lo", "locks of all clients"),
        ("create new" + " --grant=read" * (GRANTS_MAX + 1), "grants, not"),
        (f"create {'n' * (NAME_CHARS_MAX + 1)} --grant=read", "the name"),
        ("revoke shop other", "nothing was revoked"),
    ],
    ids=lambda text: text[:30],
)
def test_a_refused_command_changes_nothing(tmp_path, capfd, command, cause):
    add_token(file := tmp_path / "tokens.json", "shop", "read")
    before = file.read_bytes()
    assert run(["tokens", *command.split(), f"--file={file}"]) != 0
    output, error = capfd.readouterr()
    assert cause in error
    assert (output, file.read_bytes()) == ("", before)


def test_concurrent_commands_lose_no_change(tmp_path):
    add_token(file := tmp_path / "tokens.json", "old", "read")
    commands = [["revoke", "old"], *(["create", name, "--grant=read"] for name in "abcdef")]
    with ThreadPoolExecutor(len(commands)) as pool:
        assert not any(pool.map(lambda command: run(["tokens", *command, f"--file={file}"]), commands))
    assert sorted(token.name for token in tokens_in(file)) == list("abcdef")
