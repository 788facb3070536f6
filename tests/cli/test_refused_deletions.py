"""``delete --prefix`` and ``revert`` refuse a partial prefix, and a denied deletion says what it has applied."""

import shlex
from base64 import b64encode

import pytest

from shardraft import testing
from shardraft.cli.main import run
from shardraft_router.blocking import PermissionDenied, open_router

KEYS = dict.fromkeys([b"tenants/1/name", b"tenants/10/name", *(b"tenants/2/%d" % each for each in range(8))], b"")


@pytest.fixture(scope="module")
def hosts():
    with testing.cluster(hosts=1, shards=4, tls=True) as running:
        grants = ["--grant=read:tenants/", "--grant=read:logs/", "--grant=write:logs/own/"]
        assert run(["certificates", "client", "tenant", *grants, f"--dir={running.certificates.parent}"]) == 0
        yield running


@pytest.fixture
def router(hosts):
    with open_router(hosts.endpoints, certificates=hosts.certificates, timeout_seconds=60) as opened:
        opened.put_many(KEYS)
        yield opened


@pytest.fixture
def shardraft(hosts, capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def output_of(*arguments, code=0, certificates=hosts.certificates):
        target = ["--endpoint", hosts.endpoint, "--timeout", "60", "--certificates", str(certificates)]
        assert run([*arguments, *target]) == code
        return capsys.readouterr()

    return output_of


def remedies_in(refusal):
    separated, _, confirmed = " ".join(refusal.split()).partition("as in ")[2].partition(". For every")
    return shlex.split(separated), shlex.split(confirmed.partition("add ")[2])[:2]


@pytest.mark.parametrize(
    "selection", [["--prefix=tenants/1"], [f"--prefix={b64encode(b'tenants/1').decode()}", "--base64"]]
)
def test_delete_refuses_a_partial_prefix_and_both_remedies_work(router, shardraft, selection):
    separated, confirmed = remedies_in(shardraft("delete", *selection, "--yes", code=2).err)
    shardraft("delete", *selection, "--yes", "--confirm-prefix=tenants/2", code=2)
    assert shardraft("delete", *selection, "--dry-run").out.endswith("would delete 2 keys\n")
    assert shardraft("delete", *separated, *selection[1:], "--yes").out == "deleted 1 key\n"
    assert shardraft("delete", *selection, *confirmed, "--yes").out == "deleted 1 key\n"
    assert router.count(prefix="tenants/") == len(KEYS) - 2


def test_revert_refuses_a_partial_prefix_and_both_remedies_work(router, shardraft):
    shardraft("backup", "backup")
    router.delete_prefix("tenants/")
    revert = "revert", "--from=backup", "--yes"
    separated, confirmed = remedies_in(shardraft(*revert, "--prefix=tenants/1", code=2).err)
    shardraft(*revert, "--prefix=tenants/1", "--only-missing", code=2)
    assert "would create 2 keys" in shardraft(*revert, "--prefix=tenants/1", "--dry-run").out
    shardraft(*revert, *separated)
    assert list(router.get_many(KEYS)) == [b"tenants/1/name"]
    shardraft(*revert, "--prefix=tenants/1", *confirmed)
    shardraft(*revert, "tenants/2/0")
    assert list(router.get_many(KEYS)) == [b"tenants/1/name", b"tenants/10/name", b"tenants/2/0"]


def test_a_deletion_that_is_denied_entirely_was_not_applied(hosts, router, shardraft):
    limited = hosts.certificates.parent / "tenant"
    with open_router(hosts.endpoints, certificates=limited, timeout_seconds=60) as tenant:
        for delete in (lambda: tenant.delete_prefix("tenants/2/"), lambda: tenant.delete_many(list(KEYS)[1:])):
            with pytest.raises(PermissionDenied) as raised:
                delete()
            assert raised.value.applied == "no"
    error = shardraft("delete", "--prefix=tenants/2/", "--yes", code=1, certificates=limited).err
    assert "again" not in error
    assert router.get_many(KEYS) == KEYS


def test_a_deletion_that_is_denied_in_part_says_what_it_has_deleted(hosts, router, shardraft):
    limited = hosts.certificates.parent / "tenant"
    own, denied = {b"logs/own/%d" % number: b"" for number in range(40)}, b"logs/other"
    router.put_many({denied: b"", **own})
    with (
        open_router(hosts.endpoints, certificates=limited, timeout_seconds=60) as tenant,
        pytest.raises(PermissionDenied) as raised,
    ):
        tenant.delete_many([denied, *own])
    assert raised.value.applied == "unknown"
    assert router.count(prefix="logs/own/") < len(own)
    router.put_many(own)
    error = shardraft("delete", "--prefix=logs/", "--yes", code=1, certificates=limited).err
    assert error.endswith(f"; deleted {len(own) - router.count(prefix='logs/own/')} keys\n")
