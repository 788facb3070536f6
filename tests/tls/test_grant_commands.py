"""The commands that create certificates, clients and access tokens with grants."""

import json
import shlex

import pytest

from shardraft.cli.main import run
from shardraft.deploy.directory import rebuild_deployment
from shardraft.deploy.writing.issuing import grants_in
from shardraft.tls.authority import Authority
from tests.gateway.access import tokens_in

EDGE = ["read:config/", "write:services/edge/"]


@pytest.fixture
def shardraft(tmp_path, monkeypatch, capsys):
    """Run a command in a directory with a CA, and return its standard error."""
    monkeypatch.chdir(tmp_path)
    Authority.create(tmp_path / "certificates", "prod")

    def call(line, code=0):
        assert run(shlex.split(line)) == code, capsys.readouterr().err
        return capsys.readouterr().err

    return call


def texts_in(folder):
    return [str(grant) for grant in grants_in(folder)]


def edit(path, change):
    description = json.loads(path.read_text())
    change(description)
    path.write_text(json.dumps(description))


def test_one_command_lists_all_grants_of_a_certificate(shardraft, tmp_path):
    edge = tmp_path / "certificates/edge"
    for options, expected in (
        ("--grant read:config/ --grant write:services/edge/ --grant read:config/", EDGE),
        ("--grant write:other/", ["write:other/"]),
        ("--prefix a/", ["read:a/"]),
        ("", ["read"]),
    ):
        shardraft(f"certificates client edge {options} --keep-former")
        assert texts_in(edge) == expected
    for option in ("--role read", "--prefix a/", "--prefix ''"):
        assert "either --grant" in shardraft(f"certificates client edge --grant write:a/ {option}", 2)
    for grant, cause in (("host", "must be read"), ("write:", "empty prefix"), ("write:{", "locks of all clients")):
        assert cause in shardraft(f"certificates client edge --grant {grant}", 2)
    assert texts_in(edge) == ["read"]


@pytest.mark.parametrize("prefix", ["shop", "id7", "café", "cafe\u0301", "商店", "it's a"])
@pytest.mark.parametrize(
    "line",
    [
        "certificates client shop --grant read:a/ --grant write:{}",
        "certificates client shop --role write --prefix {}",
        "tokens create shop --file tokens.json --grant write:{}",
    ],
)
def test_a_prefix_that_ends_in_a_letter_or_digit_needs_the_option_that_the_refusal_names(
    shardraft, tmp_path, line, prefix
):
    line = line.format(shlex.quote(prefix))
    refusal = shardraft(f"{line} --confirm-prefix other", 2)
    assert f"use {prefix}/ instead" in refusal
    assert not (tmp_path / "certificates/shop").exists()
    assert not (tmp_path / "tokens.json").exists()
    shardraft(f"{line} {refusal.rpartition(' add ')[2]}")


def test_only_a_grant_that_the_certificate_or_token_file_has_needs_no_confirmation(shardraft, tmp_path):
    Authority(tmp_path / "certificates").issue("shop", "read", prefix=b"shop")
    shardraft("certificates client shop --prefix shop")
    shardraft("certificates client shop --grant read:shop --grant write:cart: --grant write:a_ --grant write:{b}")
    for line in ("shop --grant write:shop", "shop --grant read:sho", "other --grant read:shop"):
        assert "ends in a letter" in shardraft(f"certificates client {line}", 2)
    shardraft("tokens create first --file tokens.json --grant read:shop --confirm-prefix shop")
    shardraft("tokens create second --file tokens.json --grant read:shop")
    assert "ends in a letter" in shardraft("tokens create third --file tokens.json --grant write:shop", 2)
    assert "--grant" in shardraft("tokens create third --file tokens.json", 2)
    assert [token.name for token in tokens_in(tmp_path / "tokens.json")] == ["first", "second"]


def test_a_client_of_a_deployment_has_the_grants_of_one_command(shardraft, tmp_path):
    first, second = (f"--client edge={grant}" for grant in EDGE)
    shardraft(f"deploy init prod --host 10.0.0.1 {first} {second}")
    shardraft(f"deploy update prod {second} {first} --renew all")
    assert "never merged: add --forget edge" in shardraft("deploy update prod --client edge=write:other/", 2)
    assert "write new=read" in shardraft("deploy update prod --client new --client new=write:a/", 2)
    assert texts_in(tmp_path / "prod/edge") == EDGE
    shardraft(f"deploy update prod --forget edge {first}")
    assert texts_in(tmp_path / "prod/edge") == EDGE[:1]
    assert "grants" not in (tmp_path / "prod/cluster.json").read_text()


def test_a_deployment_refuses_a_new_prefix_that_ends_in_a_letter(shardraft, tmp_path):
    line = "deploy init prod --host 10.0.0.1 --client shop=write:shop"
    assert "use shop/ instead" in shardraft(line, 2)
    shardraft(f"{line} --confirm-prefix shop")
    for options in ("--client shop=write:shop", "--forget shop --client shop=write:shop", "--rotate-ca start"):
        shardraft(f"deploy update prod {options}")
    (tmp_path / "prod/ca/shop/tls.crt").unlink()
    shardraft("deploy update prod")
    assert "use shop/ instead" in shardraft("deploy update prod --client other=write:shop", 2)
    edit(tmp_path / "prod/cluster.json", lambda each: each["machines"][0].update(gateway_prefix="web"))
    assert "use web/ instead" in shardraft("deploy update prod", 2)
    shardraft("deploy update prod --confirm-prefix web --keep-former")
    shardraft("deploy update prod --host 10.0.0.2")
    assert texts_in(tmp_path / "prod/10.0.0.2/gateway") == ["write:web"]


def test_a_gateway_keeps_its_grants_and_passes_them_on_to_an_added_machine(shardraft, tmp_path):
    shardraft("deploy init prod --host 10.0.0.1")
    grants = ["read", "admin:services/"]
    edit(tmp_path / "prod/cluster.json", lambda each: each["machines"][0].update(gateway_grants=grants))
    shardraft("deploy update prod --keep-former")
    warnings = shardraft("deploy update prod --host 10.0.0.2 --renew all")
    assert "10.0.0.2 has only read, write:services/, because" in warnings
    assert "edit its gateway_grants" in warnings
    rebuild_deployment(tmp_path / "rebuilt", [path.parent for path in tmp_path.glob("prod/*/machine.json")])
    for root in (tmp_path / "prod", tmp_path / "rebuilt"):
        assert texts_in(root / "10.0.0.1/gateway") == grants
        assert texts_in(root / "10.0.0.2/gateway") == ["read", "write:services/"]


def test_a_prefix_that_is_not_text_is_printed_escaped(shardraft, capsys):
    grant = "write:\udcff\x1b/"
    shardraft(f"tokens create odd --file tokens.json --grant {grant}")
    assert run(["deploy", "init", "prod", "--host=10.0.0.1", f"--client=odd={grant}"]) == 0
    assert run(["tokens", "list", "--file=tokens.json"]) == 0
    assert capsys.readouterr().out.count(r"write:\xff\x1b/") == 2
    shardraft(f"deploy update prod --client other={grant} --json")


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ("read:config/ write:config/edge/", "write:config/", "read:config/ write:config/edge/"),
        ("read write:a/", "read write:a/", "read write:a/"),
        ("read:a/ write:b/", "write:a/x/ read:b/ write:c/", "read:a/x/ read:b/"),
        ("admin:a/", "write", "write:a/"),
        ("read:a/", "write:long/", "read:long/"),  # They have no key in common.
    ],
)
def test_an_added_gateway_gets_what_all_limited_gateways_allow(shardraft, tmp_path, first, second, expected):
    def limit(description):
        for machine, grants in zip(description["machines"], (first, second), strict=True):
            machine["gateway_grants"] = grants.split()

    shardraft("deploy init prod --host 10.0.0.1,10.0.0.2")
    edit(tmp_path / "prod/cluster.json", limit)
    shardraft("deploy update prod --host 10.0.0.3 --keep-former")
    assert sorted(texts_in(tmp_path / "prod/10.0.0.3/gateway")) == expected.split()
