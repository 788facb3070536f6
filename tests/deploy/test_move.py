"""``deploy move`` changes every reference to an address, and keeps the machine's id and the operator's edits."""

import json

import pytest
from cryptography import x509

from shardraft.cli.main import run
from shardraft.deploy.changes import Changes
from shardraft.deploy.directory import init_deployment, update_deployment
from shardraft.deploy.environment_file import read_environment
from shardraft.deploy.manifest import read_manifest
from shardraft.deploy.writing import moving
from shardraft.deploy.writing.moving import move_machine
from shardraft.errors import Conflict, InvalidArgument
from shardraft.tls.authority import Authority


@pytest.fixture
def prod(tmp_path, monkeypatch):
    monkeypatch.setattr("shardraft.platform.durable.sync", lambda _: None)
    hosts, parents = ["10.0.0.1", "10.0.0.2", "10.0.0.3:7500"], [("10.0.0.4", "10.0.0.3")]
    init_deployment(
        tmp_path / "prod", Changes(hosts=hosts, learners=["10.0.0.4"], parents=parents, archiver="10.0.0.3")
    )
    with open(tmp_path / "prod/10.0.0.3/host-3.env", "a") as file:
        file.write("SHARDRAFT_HOST_LEADER_PRIORITY=5\n")
    return tmp_path / "prod"


def contents(directory):
    return {path.relative_to(directory): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def check_moved(prod):
    variables = read_environment(prod / "10.0.0.13/host-3.env")
    assert (variables["SHARDRAFT_HOST_LISTEN"], variables["SHARDRAFT_HOST_LEADER_PRIORITY"]) == ("10.0.0.13:7500", "5")
    assert read_environment(prod / "10.0.0.4/learner-101.env")["SHARDRAFT_LEARNER_PARENT"] == "10.0.0.13:7500"
    manifest = read_manifest(prod / "10.0.0.13")
    assert (manifest.id, manifest.is_founder, manifest.services) == (3, True, ("host", "archive"))
    assert [name for name, data in contents(prod).items() if b"10.0.0.3" in bytes(name) + data] == []


@pytest.mark.heavy
def test_a_founder_moves_with_its_children_and_its_archiver_and_a_repeat_changes_nothing(prod, capsys):
    assert run(["deploy", "move", str(prod), "10.0.0.3", "10.0.0.13", "--json"]) == 0
    printed = json.loads(capsys.readouterr().out)
    assert [each["id"] for each in printed["machines"]] == [3, 1, 2, 101]
    assert [each["name"] for each in printed["clients"]] == ["ops"]
    check_moved(prod)
    before = contents(prod)
    assert move_machine(prod, "10.0.0.3", "10.0.0.13").machines == ()
    assert contents(prod) == before


@pytest.mark.heavy
def test_the_gateway_loses_the_old_address_and_keeps_added_names(prod):
    Authority(prod / "ca").issue("gateway-3", "write", serves=["10.0.0.3", "kv.example"])
    move_machine(prod, "10.0.0.3", "fd00::3")
    update_deployment(prod, renew_all=True)
    certificate = x509.load_pem_x509_certificate((prod / "fd00__3/gateway/tls.crt").read_bytes())
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert [str(name.value) for name in names][1:] == ["fd00::3", "kv.example"]


@pytest.mark.heavy
def test_the_operators_own_mention_of_the_old_address_is_reported(prod):
    with open(prod / "10.0.0.3/host-3.env", "a") as file:
        file.write("SHARDRAFT_HOST_ADVERTISE=10.0.0.3:7500\n")
    (warning,) = move_machine(prod, "10.0.0.3", "10.0.0.30").warnings
    assert "SHARDRAFT_HOST_ADVERTISE still names 10.0.0.3:" in warning


@pytest.mark.heavy
def test_only_the_port_changes(prod):
    move_machine(prod, "10.0.0.3", "10.0.0.3:7400")
    assert read_environment(prod / "10.0.0.1/host-1.env")["SHARDRAFT_HOST_PEER"].endswith(",3=10.0.0.3:7400")


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("10.0.0.9", "10.0.0.13", "neither a host nor a learner"),
        ("10.0.0.3", "10.0.0.2", "is repeated"),
        ("10.0.0.3", "ops", "is taken"),
        ("10.0.0.3", "10.0.0.13:7480", "for its gateway"),
        ("10.0.0.3", "notes", "move it away"),
    ],
)
def test_a_refused_move_writes_nothing(prod, old, new, message):
    (prod / "notes").write_text("the operator's own file")
    before = contents(prod)
    with pytest.raises((InvalidArgument, Conflict), match=message):
        move_machine(prod, old, new)
    assert contents(prod) == before


@pytest.mark.parametrize("step", ["machine_holders", "write_file", "update_deployment"])
def test_the_same_command_completes_an_interrupted_move(prod, monkeypatch, step):
    def interrupt(*_):
        raise InterruptedError

    with monkeypatch.context() as patch:
        patch.setattr(moving, step, interrupt)
        with pytest.raises(InterruptedError):
            move_machine(prod, "10.0.0.3", "10.0.0.13")
    assert len(move_machine(prod, "10.0.0.3", "10.0.0.13").machines) == 4
    check_moved(prod)
