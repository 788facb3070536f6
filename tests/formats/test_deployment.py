"""The files of ``deploy`` keep their format, and a faulty edit is named."""

from pathlib import Path

import attrs
import pytest

from shardraft.deploy.description import Client, grants_of, read_description
from shardraft.deploy.history import History, read_history
from shardraft.deploy.installing.install_record import read_install_record
from shardraft.deploy.installing.installed_tokens import TokenRecord, read_token_record
from shardraft.deploy.manifest import read_manifest
from shardraft.deploy.writing.issuing import grants_in
from shardraft.deploy.writing.rendering import manifest_of
from shardraft.errors import InvalidArgument
from shardraft.server.startup.permits import REJOIN, read_permit
from shardraft.storage.directory import PERMIT_NAME

DESCRIPTION = Path(__file__).with_name("cluster-1.json").read_text()
GRANTS = Path(__file__).with_name("cluster-1-grants.json").read_text()
MANIFEST = Path(__file__).with_name("manifest-1.json").read_text()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_the_samples_are_read_and_written(tmp_path, encoding):
    (tmp_path / "cluster.json").write_text(DESCRIPTION, encoding, newline="\r\n")
    (tmp_path / "machine.json").write_text(MANIFEST, encoding, newline="\r\n")
    description, manifest = read_description(tmp_path), read_manifest(tmp_path)
    assert [machine.id for machine in description.machines] == [1, 2, 3, 101, 102]
    assert (description.retired_ids, description.clients[1]) == ((103,), Client("shop", "write", "shop/"))
    assert manifest_of(description, description.machine("10.0.0.4")) == attrs.evolve(manifest, tokens_modified=0)
    assert (description.encode(), manifest.encode()) == (DESCRIPTION.encode(), MANIFEST.encode())


def test_several_grants_are_read_and_written(tmp_path):
    (tmp_path / "cluster.json").write_text(GRANTS)
    (tmp_path / "tls.crt").write_bytes(Path(__file__).with_name("grants-1.crt").read_bytes())
    description = read_description(tmp_path)
    assert grants_of(description.clients[2]) == grants_in(tmp_path)
    assert list(map(str, grants_in(tmp_path))) == ["read:config/", "write:services/edge/"]
    assert list(map(str, description.machines[3].all_gateway_grants())) == ["read", "write:sessions/"]
    assert description.encode() == GRANTS.encode()


@pytest.mark.parametrize(
    ("old", "new", "cause"),
    [
        ('"grants"', '"role": "read", "grants"', "the client edge has grants, and also a role or prefix"),
        ('"gateway_grants"', '"gateway_role": "write", "gateway_grants"', "also a role or prefix"),
        ('"gateway_grants"', '"gateway_prefix": "a/", "gateway_grants"', "also a role or prefix"),
        ('"read",\n        "write:sessions/"', "", "1 to 32 grants, not 0"),
        ('"write:sessions/"', '"host"', "must be read, write or admin"),
        ('"role": "write"', '"role": null', "must be a string"),
        ('"role": "write"', '"role": ""', "must be read, write or admin"),
    ],
)
def test_ambiguous_grants_are_refused(tmp_path, old, new, cause):
    (tmp_path / "cluster.json").write_text(GRANTS.replace(old, new, 1))
    with pytest.raises(InvalidArgument, match=cause):
        read_description(tmp_path)


def test_the_record_and_the_permit_of_an_installed_machine_are_read(tmp_path):
    (tmp_path / "machine.json").write_text(MANIFEST)
    for sample, name in ("installed-1.json", "installed.json"), ("permit-1.txt", PERMIT_NAME):
        (tmp_path / name).write_bytes(Path(__file__).with_name(sample).read_bytes())
    record = read_install_record(tmp_path, read_manifest(tmp_path), allow_older=False)
    assert (record.revision, record.started, record.is_away) == (1, "5e" * 32, True)
    assert record.choose_permit(found=True, rejoin=False) == ""
    assert read_permit(tmp_path) == REJOIN


def test_the_history_and_the_record_of_access_tokens_are_read_and_written(tmp_path):
    history, record = (Path(__file__).with_name(f"{name}-1.json") for name in ("history", "installed-tokens"))
    (tmp_path / "installed-tokens.json").write_bytes(record.read_bytes())
    changes, revoked = ("3f2a9c41d07be658", "b81c55e0a9d3f247"), ("a1" * 32,)
    assert read_history(history) == History(changes=changes, revoked_tokens=revoked)
    assert read_token_record(tmp_path) == TokenRecord(installed=("b2" * 32,), revoked=revoked, is_complete=True)
    assert read_history(history).encode() == history.read_bytes()
    assert read_token_record(tmp_path).encode() == record.read_bytes()


@pytest.mark.parametrize(
    ("old", "new", "cause"),
    [
        ('"format": 1', '"format": 2', "its format is 2"),
        ('"format": 1,', "", '"format" is missing'),
        ('"format": 1,', '"format": 1', "not valid JSON: .* line 3"),
        ('"shards": 8', '"shards": "8"', '"shards" must be a whole number'),
        ('"shards": 8', '"shards": true', '"shards" must be a whole number'),
        ('"shards": 8,', "", 'needs the field "shards"'),
        ('"shards": 8,', '"shards": 8, "shards": 9,', "appears twice"),
        ('"zone"', '"zones"', "'zones' is unknown"),
        ('"id": 102', '"id": 103', "103 is used twice"),
        ('"address": "10.0.0.1"', '"address": "10.0.0.9"', "matches no host"),
        ('"address": "10.0.0.1"', '"address": "../other"', "neither a DNS name"),
    ],
)
def test_a_faulty_edit_is_named(tmp_path, old, new, cause):
    (tmp_path / "cluster.json").write_text(DESCRIPTION.replace(old, new, 1))
    with pytest.raises(InvalidArgument, match=rf"cluster\.json.*{cause}"):
        read_description(tmp_path)
