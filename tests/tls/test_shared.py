"""Certificates that serve all hosts or all learners, and the command that prints them as Secrets."""

import base64
import json
import shutil
import subprocess
from pathlib import Path

import pytest

from shardraft.access.roles import Principal
from shardraft.cli.certificates import NAMESPACE_CHARS_MAX, RELEASE_CHARS_MAX
from shardraft.cli.main import run
from shardraft.errors import InvalidArgument, PermissionDenied, ProtocolError
from shardraft.requests import AddressRequest
from shardraft.server.options import ServerOptions
from shardraft.server.startup.preflight import checked_processes
from shardraft.tls.credentials import Credentials
from shardraft.types import Endpoint
from shardraft.wire.hello import Hello, HelloReply, Role

HOSTS, LEARNERS = (Principal.named([f"shardraft://prod/{role}/any"]) for role in ("host", "learner"))


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def certificates(line):
    return run(["certificates", *line.split()])


def secrets(capsys, options=""):
    capsys.readouterr()
    assert certificates(f"secrets db --namespace prod {options}") == 0
    items = json.loads(capsys.readouterr().out)["items"]
    assert {each["metadata"]["namespace"] for each in items} == {"prod"}
    return {each["metadata"]["name"]: each["data"] for each in items}


@pytest.mark.parametrize("host", [1, 1001, 2**32 - 1])
def test_a_shared_certificate_serves_every_id_but_only_its_own_role(host):
    for own, other, role, tier in ((HOSTS, LEARNERS, Role.PEER, 0), (LEARNERS, HOSTS, Role.LEARNER, 1)):
        own.check_hello(Hello(role=role, host=host))
        own.check_answer(HelloReply(host=host, tier=tier))
        with pytest.raises(ProtocolError):
            other.check_hello(Hello(role=role, host=host))
        with pytest.raises(ProtocolError):
            other.check_answer(HelloReply(host=host, tier=tier))
    with pytest.raises(ProtocolError):
        LEARNERS.check_answer(HelloReply(host=host, tier=1), Role.PEER)
    HOSTS.check_request(AddressRequest(1, host, "a:1"), None)
    for principal, endpoint in ((LEARNERS, "a:1"), (HOSTS, "")):
        with pytest.raises(PermissionDenied):
            principal.check_request(AddressRequest(1, host, endpoint), None)


def test_a_shared_certificate_covers_all_processes_of_a_host(tmp_path):
    def check(name):
        address, credentials = Endpoint("127.0.0.1", 7), Credentials(tmp_path / "certificates" / name)
        options = {"host": 1, "listen": address, "peers": ((1, address),), "processes": 2}
        return checked_processes(ServerOptions(data_dir=tmp_path, credentials=credentials, **options))

    assert [certificates(line) for line in ("init", "host --shared", "learner --shared", "show")] == [0] * 4
    assert [each.host for each in check("host-any")] == [1, 1001]
    with pytest.raises(InvalidArgument, match="learner/any is not that of host 1"):
        check("learner-any")


def test_secrets_are_renewed_under_the_same_ca_and_never_have_its_key(tmp_path, capsys):
    first = secrets(capsys, "--init")
    assert sorted(first) == ["db-admin", "db-client", "db-gateway", "db-hosts", "db-learners"]
    assert certificates("revoke db-client") == 0
    ca_key = base64.b64encode((tmp_path / "certificates" / "ca.key").read_bytes()).decode()
    for name, renewed in secrets(capsys, "--init --serves kv.example.org").items():
        assert sorted(renewed) == ["ca.crl", "ca.crt", "tls.crt", "tls.key"]
        assert [key for key, content in first[name].items() if renewed[key] == content] == ["ca.crt"]
        assert ca_key not in renewed.values()
    names = Credentials(tmp_path / "certificates" / "db-gateway").certificate.names
    assert {"localhost", "db-http", "db-learner-http.prod.svc.cluster.local", "kv.example.org"} <= set(names)


def test_a_renewal_keeps_the_names_of_the_gateway_unless_it_gives_others(tmp_path, capsys):
    def names_after(options):
        secrets(capsys, options)
        names = Credentials(tmp_path / "certificates" / "db-gateway").certificate.names
        return {name for name in names if name.endswith(".test") and "learner" not in name}

    first = names_after("--init --serves a.test --cluster-domain k.test")
    assert names_after("") == first == {"a.test", "db-http.prod.svc.k.test"}
    assert names_after("--serves b.test") == names_after("") == {"b.test", "db-http.prod.svc.k.test"}
    assert names_after("--serves localhost --cluster-domain cluster.local") == set()


@pytest.mark.parametrize("other", ["staging --namespace prod", "db --namespace staging"])
def test_a_ca_serves_only_one_release(capsys, other):
    secrets(capsys, "--init")
    for option in ("--init", ""):
        assert certificates(f"secrets {other} {option}") != 0
        output = capsys.readouterr()
        assert (output.out, "serves release db in namespace prod" in output.err) == ("", True)
        assert certificates(f"secrets {other} {option} --dir other") == 0
        capsys.readouterr()


def test_only_init_assigns_an_existing_ca_to_a_release(capsys):
    assert [certificates(line) for line in ("init", "host 1")] == [0, 0]
    assert certificates("secrets db --namespace prod") != 0
    assert "serves no release" in capsys.readouterr().err
    assert certificates("secrets db --namespace prod --init") == 0
    assert "has issued other certificates" in capsys.readouterr().err


def test_a_renewal_reads_and_keeps_the_sample_release_file(tmp_path, capsys):
    sample = (Path(__file__).parents[1] / "formats" / "release-1.json").read_text()
    assert certificates("init") == 0
    (path := tmp_path / "certificates" / "release.json").write_text(sample)
    secrets(capsys)
    assert path.read_text() == sample


def test_the_advice_for_a_damaged_release_file_keeps_the_ca(tmp_path, capsys):
    first = secrets(capsys, "--init")
    (path := tmp_path / "certificates" / "release.json").write_text("[]")
    assert certificates("secrets db --namespace prod") != 0
    assert "is damaged: delete it" in capsys.readouterr().err
    path.unlink()
    assert secrets(capsys, "--init")["db-hosts"]["ca.crt"] == first["db-hosts"]["ca.crt"]


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("secrets db --namespace prod", "there is no CA"),
        ("secrets DB --namespace prod --init", "lowercase"),
        (f"secrets {'a' * (RELEASE_CHARS_MAX + 1)} --namespace prod --init", "1 to 40"),
        (f"secrets db --namespace {'a' * (NAMESPACE_CHARS_MAX + 1)} --init", "1 to 63"),
        ("host", "either an ID or --shared"),
        ("learner 1 --shared", "either an ID or --shared"),
        ("client host-any", "choose another name"),
    ],
)
def test_a_mistaken_command_creates_and_prints_nothing(tmp_path, capsys, line, said):
    assert certificates(line) != 0
    output = capsys.readouterr()
    assert (output.out, said in output.err, (tmp_path / "certificates").exists()) == ("", True, False)


@pytest.mark.skipif(shutil.which("git") is None, reason="needs Git")
def test_git_stages_no_key_in_a_directory_that_the_command_has_created(tmp_path):
    (tmp_path / "notes.txt").touch()
    for line in ("init", "host 1", "init --dir .", "client shop --dir ."):
        assert certificates(line) == 0
    subprocess.run(["git", "init", "--quiet"], check=True)
    listed = subprocess.check_output(["git", "ls-files", "--others", "--exclude-standard"], text=True).split()
    assert "notes.txt" in listed
    assert [name for name in listed if name.endswith(".key")] == ["ca.key"]
