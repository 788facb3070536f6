"""``deploy adopt`` keeps what identifies a cluster, and ``install`` takes over only the machines that it describes."""

import json
import re
import shutil
import subprocess

import pytest

from shardraft.access.grants import Grant
from shardraft.cli import deploy_install
from shardraft.cli.main import run
from shardraft.cli.serve import host_command
from shardraft.deploy.changes import Changes
from shardraft.deploy.directory import init_deployment, rebuild_deployment, update_deployment
from shardraft.deploy.environment_file import read_environment
from shardraft.deploy.installing.takeover import check_rights, is_adopted
from shardraft.deploy.manifest import read_manifest
from shardraft.deploy.writing import adoption
from shardraft.deploy.writing.adoption import adopt_deployment
from shardraft.deploy.writing.issuing import grants_in, principal_in, served_names
from shardraft.errors import Conflict, InvalidArgument
from shardraft.tls.authority import Authority

PEERS = "2=10.0.0.2:7400,5=10.0.0.5:7400,7=10.0.0.7:7400"


class ByHand:
    """The CA and the environment files of three founders with scattered ids, a joined host and a learner."""

    def __init__(self, folder):
        self.folder, self.prod, self.pki = folder, folder / "prod", folder / "pki"
        authority = Authority.create(self.pki, "shop")
        for host in (2, 5, 7):
            authority.issue(f"host-{host}", "host", host=host)
            self.write("host", host, LISTEN="0.0.0.0:7400", PEER=PEERS, PARTITIONING="range", DOMAIN=f"rack-{host}")
        self.write("host", 9, LISTEN="10.0.0.9:7500", JOIN="10.0.0.2:7400", PROCESSES="2", HTTP="10.0.0.9:8080")
        self.write("learner", 20, LISTEN="0.0.0.0:7400", ADVERTISE="d.example:7400", PARENT="10.0.0.9:7500")

    def write(self, role, number, **options):
        options.setdefault("CERTIFICATES", f"{self.folder}/pki/{role}-{number}")
        lines = [f"SHARDRAFT_{role.upper()}_{name}={value}\n" for name, value in options.items()]
        (self.folder / f"{role}-{number}.env").write_text("".join(["# By hand.\n", *lines]))

    def append(self, name, text):
        with open(self.folder / name, "a") as file:
            file.write(f"{text}\n")

    def adopt(self):
        return adopt_deployment(self.prod, self.pki, list(self.folder.glob("*.env")))


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    monkeypatch.setattr("shardraft.platform.durable.sync", lambda _: None)
    return ByHand(tmp_path)


def options_in(path):
    return {name.split("_", 2)[2]: value for name, value in read_environment(path).items()}


@pytest.mark.heavy
def test_the_description_follows_the_files_and_later_updates_keep_the_variables(cluster):
    outcome = cluster.adopt()
    assert [(each.id, str(each.endpoint), each.processes, each.zone, each.parents) for each in outcome.machines] == [
        *((host, f"10.0.0.{host}:7400", 1, f"rack-{host}", ()) for host in (2, 5, 7)),
        (9, "10.0.0.9:7500", 2, "", ()),
        (20, "d.example:7400", 1, "", ("10.0.0.9",)),
    ]
    assert ([client.name for client in outcome.clients], outcome.warnings) == (["ops"], ())
    assert update_deployment(cluster.prod).machines == ()
    assert update_deployment(cluster.prod, Changes(processes=2)).warnings == ()
    founder = options_in(cluster.prod / "10.0.0.5/host-5.env")
    expected = {"PEER": PEERS, "CLUSTER": "shardraft", "SHARDS": "8", "PARTITIONING": "range", "LISTEN": "0.0.0.0:7400"}
    expected |= {"PROCESSES": "2", "NO_BOOTSTRAP": "true", "CERTIFICATES": "/etc/shardraft/host-5"}
    assert expected.items() <= founder.items()
    assert "HTTP" not in founder
    assert options_in(cluster.prod / "10.0.0.9/host-9.env")["HTTP"] == "10.0.0.9:8080"
    assert (cluster.prod / "ops/ca.crt").read_bytes() == (cluster.pki / "ca.crt").read_bytes()


@pytest.mark.heavy
@pytest.mark.parametrize("is_kept", [True, False])
def test_an_empty_file_never_replaces_the_access_tokens_of_adopted_machines(cluster, is_kept):
    cluster.append("host-9.env", "SHARDRAFT_HOST_HTTP_TOKENS=/etc/shardraft/tokens.json")
    installed = cluster.folder / "tokens.json"
    assert run(["tokens", "create", "shop", "--file", str(installed), "--grant", "read"]) == 0
    (warning,) = cluster.adopt().warnings
    assert f"copy that file to {cluster.prod}/tokens.json before" in warning
    with pytest.raises(InvalidArgument, match=r"host 9 has access tokens.*copy that file.*shardraft tokens create"):
        update_deployment(cluster.prod, Changes(access_tokens=True))
    assert not update_deployment(cluster.prod).description.access_tokens, "the refused update has written nothing"
    if is_kept:
        shutil.copy(installed, cluster.prod)
    else:
        installed = cluster.prod / "tokens.json"
        assert run(["tokens", "create", "new", "--file", str(installed), "--grant", "read"]) == 0
    update_deployment(cluster.prod, Changes(access_tokens=True))
    assert (cluster.prod / "10.0.0.9/tokens.json").read_bytes() == installed.read_bytes()


def test_the_assumed_defaults_are_those_of_the_host():
    defaults = {option.name: option.default for option in host_command.params}
    assert (defaults["shards"], defaults["cluster_token"]) == (adoption._SHARDS_DEFAULT, adoption._TOKEN_DEFAULT)


@pytest.mark.heavy
def test_files_from_windows_are_read_and_a_missing_founder_is_named(cluster, capsys):
    (cluster.folder / "host-7.env").unlink()
    assert run(["certificates", "revoke", f"--dir={cluster.pki}", "host-7"]) == 0
    files = list(cluster.folder.glob("*.env"))
    for path in files:
        path.write_text(path.read_text() + 'SHARDRAFT_HOST_CLUSTER="our shop"\n', "utf-8-sig", newline="\r\n")
    assert run(["deploy", "adopt", str(cluster.prod), str(cluster.pki), *map(str, files)]) == 0
    printed = capsys.readouterr()
    assert f"{cluster.prod}/d.example  learner 20" in printed.out
    assert "the founder 7 counts as removed" in printed.err
    assert {"PEER": PEERS, "CLUSTER": "our shop"}.items() <= options_in(cluster.prod / "10.0.0.2/host-2.env").items()


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("gateway.env", "", "named after its role and id"),
        ("host-9.env", "SHARDRAFT_HOST_CERTIFICATES=", "migrate the cluster to TLS"),
        ("host-9.env", "SHARDRAFT_HOST_TLS=prefer", "migrate the cluster to TLS"),
        ("host-9.env", "SHARDRAFT_HOST_LISTEN=", "lacks SHARDRAFT_HOST_LISTEN"),
        ("host-9.env", "SHARDRAFT_HOST_LISTEN=0.0.0.0:7400", "host-9.env: .* not the address of one machine"),
        ("host-9.env", "SHARDRAFT_HOST_LISTEN=10.0.0.2:7500", "is repeated"),
        ("host-9.env", "SHARDRAFT_HOST_PROCESSES=two", "must be a number"),
        ("host-5.env", "SHARDRAFT_HOST_PEER=10.0.0.2:7400", "ID=HOST:PORT"),
        ("host-5.env", "SHARDRAFT_HOST_CLUSTER=another", "the files of one cluster"),
    ],
)
def test_a_cluster_that_cannot_be_described_is_refused(cluster, name, text, message):
    cluster.append(name, text)
    with pytest.raises(InvalidArgument, match=message):
        cluster.adopt()
    assert not cluster.prod.exists()


def test_an_interruption_leaves_no_directory_and_a_used_directory_is_refused(cluster, monkeypatch):
    def interrupt(*_):
        raise InterruptedError

    before = set(cluster.folder.iterdir())
    with monkeypatch.context() as patch:
        patch.setattr(adoption, "_keep_variables", interrupt)
        with pytest.raises(InterruptedError):
            cluster.adopt()
    assert set(cluster.folder.iterdir()) == before
    cluster.adopt()
    with pytest.raises(Conflict, match="not empty"):
        cluster.adopt()


@pytest.mark.heavy
def test_only_the_described_machine_is_taken_over(cluster):
    cluster.adopt()
    directory, data_dir = cluster.prod / "10.0.0.2", cluster.folder / "data"

    def check():
        files = {path.relative_to(directory): path.read_bytes() for path in directory.rglob("*") if path.is_file()}
        return is_adopted(cluster.folder, data_dir, files, read_manifest(directory))

    with pytest.raises(Conflict, match="does not have the data of host 2"):
        check()
    data_dir.mkdir()
    (data_dir / "identity").touch()
    assert check()
    (cluster.folder / "archiver").mkdir()
    with pytest.raises(Conflict, match=r"with --archiver 10\.0\.0\.2"):
        check()
    update_deployment(cluster.prod, Changes(archiver="10.0.0.2"))
    assert check()
    cluster.append("host-2.env", "SHARDRAFT_HOST_LEADER_PRIORITY=2")
    with pytest.raises(Conflict, match=r"copy it to adopted\.env"):
        check()
    shutil.copy(cluster.folder / "host-2.env", directory / "adopted.env")
    assert check()
    shutil.copy(Authority.create(cluster.folder / "other", "shop").folder / "ca.crt", cluster.pki / "host-2")
    with pytest.raises(Conflict, match="lacks the CA"):
        check()
    (directory / "adopted.env").unlink()
    assert not check()


def add_gateway(cluster, *further):
    """Give host 2 a gateway that may read one prefix and has ``further`` grants, and return its directory."""
    original = Authority(cluster.pki).issue("web", [Grant("read", b"public/"), *further], serves=["kv.example"])
    held = shutil.copytree(original, cluster.folder / "tls/web")
    cluster.append("host-2.env", f"SHARDRAFT_HOST_HTTP=10.0.0.2:7480\nSHARDRAFT_HOST_HTTP_CERTIFICATES={held}")
    return held


def rights_in(folder):
    (grant,) = principal_in(folder).grants
    return grant.role, grant.prefix


@pytest.mark.slow
def test_a_gateway_keeps_its_rights_and_names_through_renewals_and_a_rebuild(cluster):
    add_gateway(cluster)
    assert "--forget web" in cluster.adopt().warnings[0]
    update_deployment(cluster.prod, renew_all=True, forget=["web"])
    rebuild_deployment(cluster.folder / "rebuilt", [path.parent for path in cluster.prod.glob("*/machine.json")])
    for root in (cluster.prod, cluster.folder / "rebuilt"):
        assert rights_in(root / "10.0.0.2/gateway") == ("read", b"public/")
        assert served_names(root / "10.0.0.2/gateway") == {"kv.example", "10.0.0.2"}
        assert options_in(root / "10.0.0.2/host-2.env")["HTTP_CERTIFICATES"] == "/etc/shardraft/gateway"
        assert rights_in(root / "d.example/gateway") == ("read", b"")
    cluster.append("prod/10.0.0.2/host-2.env", "SHARDRAFT_HOST_HTTP_CERTIFICATES=/srv/web")
    assert "/srv/web get no renewal" in update_deployment(cluster.prod).warnings[0]


@pytest.mark.slow
def test_a_gateway_and_a_client_keep_several_grants(cluster):
    add_gateway(cluster)
    grants = (Grant("read", b"public/"), Grant("write", b"shop"))
    Authority(cluster.pki).issue("web", grants, serves=["kv.example"])
    cluster.adopt()
    update_deployment(cluster.prod, renew_all=True)
    assert grants_in(cluster.prod / "10.0.0.2/gateway") == grants_in(cluster.prod / "web") == grants


@pytest.mark.slow
def test_an_unknown_gateway_and_an_omitted_learner_are_refused_until_the_advice_is_followed(cluster):
    held = add_gateway(cluster)
    shutil.rmtree(cluster.pki / "web")
    Authority(cluster.pki).issue("learner-21", "learner", host=21)
    with pytest.raises(InvalidArgument, match=r"learner-21\.env") as refusal:
        cluster.adopt()
    assert run(str(refusal.value).rpartition("run shardraft ")[2].split()) == 0
    with pytest.raises(InvalidArgument, match=f"{held} to {cluster.pki}/gateway-2"):
        cluster.adopt()
    shutil.copytree(held, cluster.pki / "gateway-2")
    cluster.adopt()
    assert rights_in(cluster.prod / "10.0.0.2/gateway") == ("read", b"public/")


@pytest.mark.slow
def test_clients_keep_their_rights_and_a_revoked_one_gets_no_certificate(cluster):
    authority = Authority(cluster.pki)
    for name in ("ops", "leaked", "elsewhere"):
        authority.issue(name, "write", prefix=b"shop/")
    authority.revoke([authority.current_serial("leaked")])
    held = shutil.move(cluster.pki / "elsewhere", cluster.folder)
    with pytest.raises(InvalidArgument, match=f"directory back under that name, as in {cluster.pki}/elsewhere"):
        cluster.adopt()
    shutil.copytree(held, cluster.pki / "elsewhere")
    outcome = cluster.adopt()
    rights = {client.name: rights_in(cluster.prod / client.name) for client in outcome.clients}
    assert rights == {"ops-admin": ("admin", b""), "ops": ("write", b"shop/"), "elsewhere": ("write", b"shop/")}
    assert outcome.warnings == ()


@pytest.mark.slow
def test_certificates_that_would_be_left_out_are_refused_until_they_are_revoked_or_renamed(cluster):
    authority = Authority(cluster.pki)
    for name in ("gone", "lost"):
        shutil.rmtree(authority.issue(name, "read"))
    assert run(["certificates", "learner", f"--dir={cluster.pki}", "--shared"]) == 0
    for message in ("revocations: gone, lost", "give each holder its own"):
        with pytest.raises(InvalidArgument, match=message) as refusal:
            cluster.adopt()
        assert run(str(refusal.value).rpartition("run shardraft ")[2].split()) == 0
    separate = authority.issue("gateway-2", "write")  # Machine 2 has no gateway, so another process holds this.
    with pytest.raises(InvalidArgument, match=f"rename {separate}, for example to client-gateway-2"):
        cluster.adopt()
    assert not cluster.prod.exists()
    separate.rename(cluster.pki / "client-gateway-2")
    cluster.adopt()
    assert rights_in(cluster.prod / "client-gateway-2") == ("write", b"")


@pytest.mark.slow
@pytest.mark.parametrize("further", [(), (Grant("write", b"sessions/"),)])
def test_install_refuses_what_adopt_could_not_see_until_the_advice_is_followed(cluster, further):
    held, etc, directory = add_gateway(cluster, *further), cluster.folder / "etc", cluster.prod / "10.0.0.2"
    Authority(cluster.pki).issue("web", "write")  # The machine never got this renewal.
    cluster.adopt()
    etc.mkdir()
    shutil.copy(cluster.folder / "host-2.env", etc)

    def refusal(**options):
        update_deployment(cluster.prod, **options)
        try:
            check_rights(directory, etc, etc, read_manifest(directory))
        except Conflict as error:
            return str(error)
        return ""

    assert "update with --keep-former" in refusal()
    description = json.loads((cluster.prod / "cluster.json").read_text())
    description["machines"][0] |= json.loads("{" + re.search("set (.*) for", refusal())[1] + "}")
    (cluster.prod / "cluster.json").write_text(json.dumps(description))
    assert refusal(keep_former=True) == ""
    revocations = Authority(cluster.pki).revoke([7])
    assert "has revocations that the deployment lacks" in refusal()
    shutil.copy(revocations, cluster.prod / "ca")
    (etc / "backup.env").write_text(f"SHARDRAFT_CERTIFICATES={etc}/ops")
    assert "would miss revocations" in refusal()
    shutil.copytree(cluster.prod / "ops", etc / "ops")
    assert refusal() == ""
    shutil.copy(Authority.create(cluster.folder / "other", "shop").folder / "ca.crt", held)
    assert "lists other CAs" in refusal()
    (etc / "shardraft-host@.service").write_text("ExecStart=shardraft host --id %i --http-certificates /srv/tls")
    assert "sets --http-certificates" in refusal()


def test_a_settings_file_of_the_machine_is_accepted_unless_the_directory_replaces_it(cluster, monkeypatch):
    monkeypatch.setattr(deploy_install, "CONFIG_DIR", cluster.folder)
    directory = cluster.prod / "10.0.0.2"
    init_deployment(cluster.prod, Changes(hosts=["10.0.0.2"]))
    path = directory / "host-1.env"
    text = f"{path.read_text()}SHARDRAFT_HOST_CONFIG=/etc/shardraft/settings.toml"
    path.write_text(text.replace("/etc/shardraft", str(cluster.folder)))
    cluster.append("settings.toml", "[limits]")
    assert deploy_install._check_service_options(directory, read_manifest(directory)) == []
    (directory / "settings.toml").write_text("[limmits]")
    with pytest.raises(InvalidArgument, match="limmits"):
        deploy_install._check_service_options(directory, read_manifest(directory))


@pytest.mark.slow
def test_git_stages_nothing_of_a_new_an_adopted_or_a_rebuilt_deployment(cluster):
    cluster.adopt()
    (cluster.folder / "new").mkdir()
    init_deployment(cluster.folder / "new", Changes(hosts=["10.0.0.1"]))
    rebuild_deployment(cluster.folder / "rebuilt", [cluster.folder / "new/10.0.0.1"])
    script = "git init --quiet && git add . && git ls-files prod new rebuilt host-2.env"
    assert subprocess.check_output(["sh", "-c", script], cwd=cluster.folder) == b"host-2.env\n"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["host-7", "learner-20"])
def test_an_omitted_founder_and_an_omitted_learner_whose_certificate_was_moved_are_refused(cluster, name):
    shutil.rmtree(Authority(cluster.pki).issue("learner-20", "learner", host=20))
    (cluster.folder / f"{name}.env").unlink()
    with pytest.raises(InvalidArgument, match=f"give {name}.env too") as refusal:
        cluster.adopt()
    assert run(str(refusal.value).rpartition("run shardraft ")[2].split()) == 0
    assert len(cluster.adopt().machines) == 4


@pytest.mark.slow
def test_the_holder_of_an_expired_certificate_does_not_become_the_operator(cluster, monkeypatch):
    Authority(cluster.pki).issue("ops", "read")
    monkeypatch.setattr(
        "shardraft.deploy.writing.adopted_certificates._has_expired", lambda folder: folder.name == "ops"
    )
    assert [client.name for client in cluster.adopt().clients] == ["ops-admin"]


@pytest.mark.slow
def test_an_added_host_gets_a_limited_gateway_until_the_operator_lifts_the_limit(cluster):
    add_gateway(cluster)
    cluster.adopt()
    adding, path = Changes(hosts=["10.0.0.6"], learners=["10.0.0.77"]), cluster.prod / "cluster.json"
    assert "10.0.0.6 has only read:public/," in update_deployment(cluster.prod, adding).warnings[-2]
    assert rights_in(cluster.prod / "10.0.0.6/gateway") == ("read", b"public/")
    assert rights_in(cluster.prod / "10.0.0.77/gateway") == ("read", b"")  # Like the other learner's.
    description = json.loads(path.read_text())
    (added,) = (each for each in description["machines"] if each["address"] == "10.0.0.6")
    added |= {"gateway_role": "write", "gateway_prefix": ""}
    path.write_text(json.dumps(description))
    assert "gateway of" not in str(update_deployment(cluster.prod, adding).warnings)
    assert rights_in(cluster.prod / "10.0.0.6/gateway") == ("write", b"")


@pytest.mark.slow
def test_git_stages_no_copied_client_and_no_earlier_deployment_after_its_warning(cluster):
    cluster.adopt()
    shutil.copytree(cluster.prod / "ops", cluster.folder / "copy")
    (cluster.prod / ".gitignore").unlink()
    subprocess.run(["git", "init", "--quiet"], cwd=cluster.folder, check=True)
    (warning,) = update_deployment(cluster.prod).warnings
    script = f"{warning.rpartition(': run ')[2]} && git add . && git ls-files prod copy host-2.env"
    assert subprocess.check_output(["sh", "-c", script], cwd=cluster.folder) == b"host-2.env\n"
    assert update_deployment(cluster.prod).warnings == ()
