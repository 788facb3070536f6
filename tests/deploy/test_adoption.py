"""``deploy adopt`` keeps what identifies a cluster, and ``install`` takes over only the machines that it describes."""

import shutil

import pytest

from shardraft.cli.main import run
from shardraft.cli.serve import host_command
from shardraft.deploy import adoption
from shardraft.deploy.adoption import adopt_deployment
from shardraft.deploy.changes import Changes
from shardraft.deploy.directory import update_deployment
from shardraft.deploy.environment_file import read_environment
from shardraft.deploy.manifest import read_manifest
from shardraft.deploy.takeover import is_adopted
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
    monkeypatch.setattr("shardraft.deploy.files.sync", lambda _: None)
    monkeypatch.setattr("shardraft.deploy.files.sync_directory", lambda _: None)
    return ByHand(tmp_path)


def options_in(path):
    return {name.split("_", 2)[2]: value for name, value in read_environment(path).items()}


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


def test_access_tokens_are_kept_by_following_the_warning(cluster):
    cluster.append("host-9.env", "SHARDRAFT_HOST_HTTP_TOKENS=/etc/shardraft/tokens.json")
    installed = cluster.folder / "tokens.json"
    assert run(["tokens", "create", "shop", "--file", str(installed), "--grant", "read"]) == 0
    (warning,) = cluster.adopt().warnings
    assert f"copy that file to {cluster.prod}/tokens.json before" in warning
    shutil.copy(installed, cluster.prod)
    update_deployment(cluster.prod, Changes(access_tokens=True))
    assert (cluster.prod / "10.0.0.9/tokens.json").read_bytes() == installed.read_bytes()


def test_the_assumed_defaults_are_those_of_the_host():
    defaults = {option.name: option.default for option in host_command.params}
    assert (defaults["shards"], defaults["cluster_token"]) == (adoption._SHARDS_DEFAULT, adoption._TOKEN_DEFAULT)


def test_files_from_windows_are_read_and_a_missing_founder_is_named(cluster, capsys):
    (cluster.folder / "host-7.env").unlink()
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
