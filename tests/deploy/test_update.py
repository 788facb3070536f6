"""``deploy update`` changes only what it must, keeps the operator's edits, and completes an interrupted run."""

import json
import os
import shutil
from datetime import UTC, datetime, timedelta

import attrs
import pytest

from shardraft.cli.main import run
from shardraft.deploy.changes import Changes, with_changes
from shardraft.deploy.description import Client, read_description
from shardraft.deploy.directory import init_deployment, update_deployment
from shardraft.deploy.environment_file import read_environment
from shardraft.deploy.manifest import read_manifest
from shardraft.deploy.writing import writer as writing
from shardraft.errors import InvalidArgument
from shardraft.tls.authority import Authority
from shardraft.tls.credentials import Credentials

HOSTS = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
MACHINES = [*HOSTS, "10.0.0.4", "10.0.0.5"]


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    directory = tmp_path_factory.mktemp("deployment") / "prod"
    changes = Changes(
        hosts=HOSTS, learners=MACHINES[3:], parents=[("10.0.0.5", "10.0.0.4")], archiver="10.0.0.4", access_tokens=True
    )
    init_deployment(directory, changes)
    return directory


@pytest.fixture
def prod(original, tmp_path):
    return shutil.copytree(original, tmp_path / "prod")


def listed(outcome):
    return [machine.address for machine in outcome.machines]


def contents(directory):
    return {path.relative_to(directory): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def is_revoked(certificates, at):
    return bool(Credentials(at).revocations.why_revoked(Credentials(certificates).certificate.chain))


@pytest.mark.slow
def test_without_a_reason_nothing_changes(prod, original, capsys):
    assert run(["deploy", "update", str(prod)]) == 0
    assert "Nothing has changed" in capsys.readouterr().out
    assert contents(prod) == contents(original)


@pytest.mark.slow
def test_an_added_host_joins_and_no_other_machine_needs_an_install(prod, capsys):
    assert run(["deploy", "update", str(prod), "--host=10.0.0.6", "--client=shop=write:a,b=c:/", "--json"]) == 0
    printed = json.loads(capsys.readouterr().out)
    assert [each["command"] for each in printed["machines"]] == ["sudo shardraft deploy install 10.0.0.6"]
    assert [each["name"] for each in printed["clients"]] == ["ops", "shop"]
    assert "SHARDRAFT_HOST_JOIN" in read_environment(prod / "10.0.0.6/host-4.env")
    assert not read_manifest(prod / "10.0.0.6").is_founder
    assert (prod / "ops/endpoints").read_text().split() == [
        f"{each}:7400" for each in [*HOSTS, "10.0.0.6", *MACHINES[3:]]
    ]
    assert Credentials(prod / "shop").certificate.principal.grants[0].prefix == b"a,b=c:/"


@pytest.mark.slow
def test_more_processes_change_the_hosts_and_later_learners_only(prod):
    assert listed(update_deployment(prod, Changes(processes=3))) == HOSTS
    variables = read_environment(prod / "10.0.0.2/host-2.env")
    assert (variables["SHARDRAFT_HOST_PROCESSES"], variables["SHARDRAFT_HOST_SHARDS"]) == ("3", "8")
    assert Credentials(prod / "10.0.0.2/host-2", certificate_name="tls-2002.crt").certificate.principal.host == 2002
    assert [read_manifest(prod / each).revision for each in MACHINES] == [2, 2, 2, 1, 1]
    (added,) = update_deployment(prod, Changes(learners=["10.0.0.7"])).machines
    assert (added.id, added.processes) == (103, 3)


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        (Changes(processes=0), "can only be raised"),
        (Changes(learner_processes=2), "fixed when it is added"),
        (Changes(hosts=["10.0.0.4"]), "is repeated"),
        (Changes(clients=[Client("ops", "read")]), "already has another role"),
    ],
)
def test_a_refused_change_writes_and_revokes_nothing(prod, original, changes, cause):
    with pytest.raises(InvalidArgument, match=cause):
        update_deployment(prod, changes, forget=["10.0.0.5"])
    assert contents(prod) == contents(original)


@pytest.mark.heavy
def test_only_certificates_that_expire_soon_are_renewed(prod):
    authority, now = Authority(prod / "ca"), datetime.now(UTC)
    authority.issue("host-2", "host", host=2, begins=now - timedelta(days=340))
    authority.issue("ops", "admin", begins=now - timedelta(days=400))
    authority.issue("host-3", "host", host=3, begins=now - timedelta(days=300))
    assert update_deployment(prod).renewed == ("host-2", "ops")
    assert Credentials(prod / "10.0.0.2/host-2").warning() == Credentials(prod / "ops").warning() == ""


@pytest.mark.slow
def test_a_renewal_can_be_forced(prod):
    outcome = update_deployment(prod, renew=["10.0.0.1:7400"])
    assert (outcome.renewed, listed(outcome)) == (("host-1", "gateway-1"), ["10.0.0.1"])
    assert listed(update_deployment(prod, renew_all=True)) == MACHINES


@pytest.mark.slow
def test_a_revoked_certificate_is_replaced_and_the_list_reaches_every_directory(prod, original):
    assert run(["certificates", "revoke", f"--dir={prod}/ca", "ops"]) == 0
    outcome = update_deployment(prod)
    assert (outcome.renewed, listed(outcome), outcome.warnings) == (("ops",), MACHINES, ())
    assert all(is_revoked(original / "ops", at=key.parent) for key in prod.glob("10.*/*/tls.key"))


@pytest.mark.slow
def test_the_owner_of_a_revoked_certificate_is_installed_first(prod, capsys):
    assert run(["certificates", "revoke", f"--dir={prod}/ca", "host-2"]) == 0
    assert "run shardraft deploy update" in capsys.readouterr().out
    assert run(["deploy", "update", str(prod)]) == 0
    assert "before its revocation:\n  sudo shardraft deploy install 10.0.0.2\n" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_the_operators_settings_are_kept(prod, encoding):
    path = prod / "10.0.0.1/host-1.env"
    edited = path.read_text().replace("HTTP=10.0.0.1", "HTTP=0.0.0.0") + "# Für Tests\nSHARDRAFT_HOST_LOG_LEVEL=debug\n"
    edited = edited.replace("SHARDRAFT_HOST_HTTP_TOKENS=/etc/shardraft/tokens.json\n", "")
    path.write_bytes(edited.replace("\n", "\r\n").encode(encoding))
    (prod / "10.0.0.2/settings.toml").write_text("")
    (prod / "ops/endpoints").write_text("kv.example:7400\n")
    assert listed(update_deployment(prod)) == HOSTS[:2]
    assert update_deployment(prod, Changes(processes=2, hosts=["10.0.0.6"])).warnings == ()
    assert path.read_bytes() == edited.replace("PROCESSES=1", "PROCESSES=2").encode()
    assert (prod / "ops/endpoints").read_text() == "kv.example:7400\n"


@pytest.mark.slow
def test_a_conflicting_setting_is_kept_with_a_warning(prod):
    path = prod / "10.0.0.5/learner-102.env"
    path.write_text(path.read_text() + "SHARDRAFT_LEARNER_PARENT=mine.example:7400\n")
    (warning,) = update_deployment(prod, Changes(parents=[("10.0.0.5", "10.0.0.1")])).warnings
    assert "SHARDRAFT_LEARNER_PARENT, although the description needs 10.0.0.1:7400" in warning
    assert read_environment(path)["SHARDRAFT_LEARNER_PARENT"] == "mine.example:7400"


@pytest.mark.slow
def test_an_edited_number_of_processes_warns_because_certificates_are_missing(prod):
    path = prod / "10.0.0.1/host-1.env"
    path.write_text(path.read_text() + "SHARDRAFT_HOST_PROCESSES=4\n")
    assert "SHARDRAFT_HOST_PROCESSES" in update_deployment(prod).warnings[0]
    assert update_deployment(prod, Changes(processes=4)).warnings == ()


@pytest.mark.slow
def test_the_token_file_is_copied_unless_it_is_damaged_or_older(prod):
    source, copy = prod / "tokens.json", prod / "10.0.0.1/tokens.json"
    assert run(["tokens", "create", "shop", f"--file={source}", "--grant=read"]) == 0
    os.utime(source, (4e9, 4e9))
    assert listed(update_deployment(prod)) == MACHINES
    assert (copy.read_bytes(), read_manifest(copy.parent).tokens_modified) == (source.read_bytes(), 4e9)
    assert run(["tokens", "revoke", "shop", f"--file={copy}"]) == 0
    os.utime(copy, (4e9 + 1, 4e9 + 1))
    assert "was kept" in update_deployment(prod).warnings[0]
    assert b"shop" not in copy.read_bytes()
    source.write_text("{")
    with pytest.raises(InvalidArgument, match="token file"):
        update_deployment(prod)


@pytest.mark.slow
def test_an_unchanged_token_file_keeps_its_time_after_the_directory_was_copied(prod, original):
    for path in prod.rglob("tokens.json"):
        os.utime(path, (4e9, 4e9))
    update_deployment(prod, renew=["10.0.0.1"])
    assert read_manifest(prod / "10.0.0.1").tokens_modified == read_manifest(original / "10.0.0.1").tokens_modified


@pytest.mark.heavy
def test_a_new_machine_without_the_settings_file_of_its_role_gets_a_warning(prod):
    with (prod / "10.0.0.2/host-2.env").open("a") as file:
        file.write("SHARDRAFT_HOST_CONFIG=/etc/shardraft/settings.toml\n")
    (warning,) = update_deployment(prod, Changes(hosts=["10.0.0.6"], learners=["10.0.0.7"])).warnings
    assert warning.startswith("10.0.0.6 has the default settings, unlike 10.0.0.2: ")
    assert warning.endswith(f"add SHARDRAFT_HOST_CONFIG=/etc/shardraft/settings.toml to {prod}/10.0.0.6/host-4.env")
    assert update_deployment(prod).warnings == ()


@pytest.mark.slow
def test_a_name_that_the_operator_added_to_a_gateway_survives_renewals(prod, capsys):
    Authority(prod / "ca").issue("gateway-1", "write", serves=["10.0.0.1", "kv.example.org"])
    assert listed(update_deployment(prod)) == ["10.0.0.1"]
    assert run(["deploy", "update", str(prod), "--renew=all"]) == 0
    assert Credentials(prod / "10.0.0.1/gateway").certificate.names == ("kv.example.org",)
    assert "Do not add --found, unless the cluster has never run" in capsys.readouterr().out


@pytest.mark.slow
def test_a_forgotten_founder_is_revoked_stays_a_peer_and_its_id_is_not_reused(prod, original):
    outcome = update_deployment(prod, Changes(hosts=["10.0.0.3"]), forget=["10.0.0.3"], force=True)
    assert outcome.revoked == ("gateway-3", "host-3")
    assert is_revoked(original / "10.0.0.3/host-3", at=prod / "10.0.0.1/host-1")
    assert sorted(os.listdir(prod / "10.0.0.3")) == ["gateway", "host-4", "host-4.env", "machine.json", "tokens.json"]
    assert not read_manifest(prod / "10.0.0.3").is_founder
    assert (prod / "10.0.0.1/host-1.env").read_bytes() == (original / "10.0.0.1/host-1.env").read_bytes()


@pytest.mark.slow
def test_the_child_of_a_forgotten_learner_attaches_to_hosts(prod):
    outcome = update_deployment(prod, forget=["10.0.0.4"])
    assert outcome.revoked == ("archiver-101", "gateway-101", "learner-101")
    assert outcome.warnings == ("the archiver's machine was forgotten: name another",)
    assert "10.0.0.1:7400" in read_environment(prod / "10.0.0.5/learner-102.env")["SHARDRAFT_LEARNER_PARENT"]
    assert not (prod / "10.0.0.4").exists()


@pytest.mark.slow
def test_a_moved_archiver_leaves_no_usable_key(prod, original):
    assert update_deployment(prod, Changes(archiver="10.0.0.5")).revoked == ("archiver-101",)
    assert [path.parent.name for path in (*prod.glob("*/archiver"), *prod.glob("*/backup.env"))] == ["10.0.0.5"] * 2
    assert is_revoked(original / "10.0.0.4/archiver", at=prod / "10.0.0.1/host-1")


@pytest.mark.slow
def test_an_id_is_not_reused_after_the_description_was_restored_from_a_copy(prod, original):
    update_deployment(prod, Changes(hosts=["10.0.0.6"]))
    shutil.copy(original / "cluster.json", prod)
    assert [machine.id for machine in update_deployment(prod, Changes(hosts=["10.0.0.7"])).machines] == [5]


def test_the_ids_end_below_those_of_siblings(original):
    description = attrs.evolve(read_description(original), retired_ids=tuple(range(103, 999)))
    assert with_changes(description, Changes(learners=["a"])).machines[-1].id == 999
    with pytest.raises(InvalidArgument, match="no id is left for the learner b"):
        with_changes(description, Changes(learners=["a", "b"]))


@pytest.mark.sweep
@pytest.mark.parametrize("writes", [4, 0, 1, 2, 3, 8, 16])
def test_the_next_update_completes_an_interrupted_one_and_lists_its_machines(prod, monkeypatch, writes):
    remaining, write_file = iter(range(writes)), writing.write_file

    def write_until_interrupted(*arguments):
        if next(remaining, None) is None:
            raise KeyboardInterrupt
        return write_file(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(writing, "write_file", write_until_interrupted)
        assert run(["deploy", "update", str(prod), "--processes=2", "--host=10.0.0.6"]) == 130
    outcome = update_deployment(prod)
    assert (sorted(listed(outcome)), outcome.warnings) == ([*HOSTS, "10.0.0.6"], ())
    assert {read_environment(path)["SHARDRAFT_HOST_PROCESSES"] for path in prod.glob("*/host-*.env")} == {"2"}


@pytest.mark.slow
def test_a_deleted_directory_is_written_again(prod, original):
    shutil.rmtree(prod / "10.0.0.2")
    update_deployment(prod)
    assert contents(prod / "10.0.0.2") == contents(original / "10.0.0.2")


def test_a_missing_ca_key_is_not_replaced(prod):
    (prod / "ca/ca.key").unlink()
    with pytest.raises(InvalidArgument, match=r"ca\.key is missing"):
        update_deployment(prod)


@pytest.mark.slow
def test_adding_again_changes_nothing_but_forgetting_again_fails_and_renewing_renews(prod, capsys):
    options = ["--host=10.0.0.6:7500@east", "--learner=10.0.0.7", "--learner-processes=2", "--client=shop=write:shop/"]
    options += ["--parent=10.0.0.7=10.0.0.4", "--archiver=10.0.0.7", "--tokens"]
    assert run(["deploy", "update", str(prod), *options, "--forget=10.0.0.5"]) == 0
    before = contents(prod)
    capsys.readouterr()
    assert run(["deploy", "update", str(prod), *options]) == 0
    assert capsys.readouterr().out == f"Nothing has changed in {prod} since the last update.\n"
    assert run(["deploy", "update", str(prod), "--forget=10.0.0.5"]) == 2
    assert contents(prod) == before
    assert update_deployment(prod, renew=["shop"]).renewed == update_deployment(prod, renew=["shop"]).renewed != ()


@pytest.mark.parametrize(
    "changes",
    [
        Changes(hosts=["10.0.0.1:7500"]),
        Changes(hosts=["10.0.0.1@east"]),
        Changes(learners=["10.0.0.1"]),
        Changes(learners=["10.0.0.4"], learner_processes=2),
    ],
)
def test_adding_again_with_other_settings_is_refused(original, changes):
    with pytest.raises(InvalidArgument, match=r"other settings: it is .* with the port 7400, no zone and 1 process\."):
        with_changes(read_description(original), changes)


@pytest.mark.slow
def test_a_ca_key_that_others_can_read_gets_a_warning(prod):
    (prod / "ca/ca.key").chmod(0o644)
    (warning,) = update_deployment(prod).warnings
    assert warning.endswith(f"run chmod 600 {prod}/ca/ca.key")
    (prod / "ca/ca.key").chmod(0o600)
    assert update_deployment(prod).warnings == ()


@pytest.mark.slow
def test_the_expect_commands_follow_the_learners_and_the_archiver(prod, capsys):
    assert run(["deploy", "update", str(prod), "--learner=10.0.0.6", "--forget=10.0.0.4"]) == 0
    expect = f"SHARDRAFT_CERTIFICATES={prod}/ops shardraft expect"
    assert capsys.readouterr().out.endswith(f"  {expect} 103\n  {expect} 101 archive --undo\n")
    assert run(["deploy", "update", str(prod), "--archiver=10.0.0.5", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["expect_commands"] == [f"{expect} archive"]
    assert update_deployment(prod, Changes(archiver="10.0.0.6")).expect_arguments == ()


@pytest.mark.slow
def test_compression_changes_only_the_named_learner_and_can_be_turned_off(prod):
    assert "compress" not in (prod / "cluster.json").read_text()  # A default changes no stored file.
    assert listed(update_deployment(prod, Changes(compress=["10.0.0.4"]))) == ["10.0.0.4"]
    assert run(["deploy", "update", str(prod), "--compress", "10.0.0.5"]) == 0
    paths = [prod / each / read_manifest(prod / each).environment_file for each in MACHINES[3:]]
    assert [read_environment(path)["SHARDRAFT_LEARNER_COMPRESS"] for path in paths] == ["true", "true"]
    paths[0].write_text(paths[0].read_text().replace("COMPRESS=true", "COMPRESS=false"))
    assert listed(update_deployment(prod)) == ["10.0.0.4"]
    assert read_environment(paths[0])["SHARDRAFT_LEARNER_COMPRESS"] == "false"


@pytest.mark.parametrize(("address", "text"), [("10.0.0.1", "only a learner can"), ("10.0.0.9", "not a learner")])
def test_only_a_learner_gets_compression(original, address, text):
    with pytest.raises(InvalidArgument, match=text):
        with_changes(read_description(original), Changes(compress=[address]))
