"""A reissue replaces only files, so no command takes a right from a certificate whose copies would keep it."""

import json
from datetime import UTC, datetime, timedelta

import pytest

from shardraft.deploy.writing.issuing import revoked_serials
from shardraft.tls.authority import Authority
from tests.tls.test_grant_commands import edit, shardraft, texts_in  # noqa: F401

pytestmark = pytest.mark.heavy

SECRETS = "certificates secrets store --namespace db"


def issue(grants, options=""):
    return f"certificates client shop {' '.join(f'--grant {each}' for each in grants.split())} {options}"


def revocation_in(refusal):
    return refusal.partition("first run shardraft ")[2].partition(". To leave")[0]


def files_in(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("keeps_former", [False, True])
@pytest.mark.parametrize(
    ("former", "new", "dropped"),
    [
        ("write:shop/", "read:shop/", "write:shop/"),
        ("write", "write:shop/", "write"),
        ("admin", "write", "admin"),
        ("read:config/ write:shop/", "write:shop/", "read:config/"),
    ],
)
def test_a_right_is_dropped_only_as_the_refusal_advises(shardraft, tmp_path, former, new, dropped, keeps_former):  # noqa: F811
    folder = tmp_path / "certificates"
    shardraft(issue(former))
    before, serial = files_in(folder), Authority(folder).current_serial("shop")
    refusal = shardraft(issue(new), 2)
    assert f"shop would lose {dropped}, but" in refusal
    assert "add --keep-former" in refusal
    assert files_in(folder) == before

    if not keeps_former:
        shardraft(revocation_in(refusal))
    shardraft(issue(new, "--keep-former" if keeps_former else ""))
    assert texts_in(folder / "shop") == new.split()
    assert revoked_serials(folder) == (set() if keeps_former else {serial})
    shardraft(issue(new))


@pytest.mark.parametrize(
    ("former", "new"),
    [
        ("read:a/ write:b/", "write:b/ read:a/"),
        ("read:shop/", "write:shop/"),
        ("write:shop/a/ read:shop/b/", "write:shop/"),
        ("write:shop/ read:shop/a/", "write:shop/"),
    ],
)
def test_a_reissue_that_keeps_every_right_needs_no_option(shardraft, tmp_path, former, new):  # noqa: F811
    shardraft(issue(former))
    shardraft(issue(new))
    assert sorted(texts_in(tmp_path / "certificates/shop")) == sorted(new.split())


@pytest.mark.parametrize("cause", ["expired", "untrusted", "damaged"])
def test_a_former_certificate_that_no_host_accepts_is_no_obstacle(shardraft, tmp_path, cause):  # noqa: F811
    folder = tmp_path / "certificates"
    if cause == "untrusted":
        Authority.create(tmp_path / "other", "prod").issue("shop", "write").rename(folder / "shop")
    else:
        age = timedelta(days=400 if cause == "expired" else 0)
        Authority(folder).issue("shop", "write", begins=datetime.now(UTC) - age)
    if cause == "damaged":
        (folder / "shop/tls.crt").write_text("damaged")
    shardraft(issue("read"))
    assert texts_in(folder / "shop") == ["read"]


@pytest.mark.parametrize("keeps_former", [False, True])
def test_a_renewal_of_the_secrets_drops_no_right_that_was_added_by_hand(shardraft, tmp_path, keeps_former):  # noqa: F811
    shardraft(f"{SECRETS} --init")
    shardraft(SECRETS)
    shardraft("certificates client store-client --grant admin")
    before = files_in(tmp_path)
    refusal = shardraft(SECRETS, 2)
    assert "store-client would lose admin" in refusal
    assert files_in(tmp_path) == before
    if not keeps_former:
        shardraft(revocation_in(refusal))
    shardraft(f"{SECRETS} {'--keep-former' if keeps_former else ''}")
    assert texts_in(tmp_path / "certificates/store-client") == ["write"]


@pytest.mark.parametrize("keeps_former", [False, True])
@pytest.mark.parametrize("rotates", [False, True])
@pytest.mark.parametrize(("name", "directory"), [("shop", "shop"), ("gateway-1", "10.0.0.1/gateway")])
def test_an_edited_description_drops_no_right(shardraft, tmp_path, name, directory, rotates, keeps_former):  # noqa: F811
    def narrow(description):
        if name == "shop":
            description["clients"][1]["role"] = "read"
        else:
            description["machines"][0]["gateway_role"] = "read"

    prod = tmp_path / "prod"
    shardraft("deploy init prod --host 10.0.0.1 --client shop=write")
    serial = Authority(prod / "ca").current_serial(name)
    if rotates:
        shardraft("deploy update prod --rotate-ca start")
    edit(prod / "cluster.json", narrow)
    before = files_in(prod)
    assert "deploy update with --keep-former" in shardraft("deploy move prod 10.0.0.1 10.0.0.2", 2)
    refusal = shardraft("deploy update prod", 2)
    assert f"{name} would lose write" in refusal
    assert files_in(prod) == before

    if not keeps_former:
        shardraft(revocation_in(refusal))
    shardraft(f"deploy update prod {'--keep-former' if keeps_former else ''}")
    assert texts_in(prod / directory) == ["read"]
    assert (serial in revoked_serials(prod / "10.0.0.1/host-1")) != keeps_former


def test_one_revocation_serves_all_gateways(shardraft, tmp_path):  # noqa: F811
    shardraft("deploy init prod --host 10.0.0.1,10.0.0.2")
    edit(tmp_path / "prod/cluster.json", lambda it: [each.update(gateway_role="read") for each in it["machines"]])
    shardraft(revocation_in(shardraft("deploy update prod", 2)))
    shardraft("deploy update prod")
    assert [texts_in(tmp_path / f"prod/10.0.0.{number}/gateway") for number in (1, 2)] == [["read"]] * 2


def test_forgetting_a_client_revokes_it_and_so_allows_fewer_rights(shardraft, tmp_path):  # noqa: F811
    shardraft("deploy init prod --host 10.0.0.1 --client shop=write")
    shardraft("deploy update prod --forget shop --client shop=read")
    assert json.loads((tmp_path / "prod/cluster.json").read_text())["clients"][1]["role"] == "read"
    assert len(revoked_serials(tmp_path / "prod/ca")) == 1
