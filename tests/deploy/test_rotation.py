"""``deploy update --rotate-ca`` replaces the CA, and ``deploy rebuild`` a lost deployment, with trust at every step."""

import json
import shutil
import signal
from datetime import UTC, datetime, timedelta

import attrs
import pytest

from shardraft.cli.main import run
from shardraft.deploy.changes import Changes
from shardraft.deploy.description import Client, read_description
from shardraft.deploy.directory import init_deployment, rebuild_deployment, update_deployment
from shardraft.deploy.installing import installed_files, interruptions
from shardraft.deploy.writing import rotation
from shardraft.deploy.writing import writer as writing
from shardraft.errors import Conflict, InvalidArgument, Unavailable
from shardraft.tls.authority import Authority
from shardraft.tls.credentials import Credentials
from shardraft.tls.self_check import handshake_defect
from tests.deploy.installing_credentials import HOST, contents, copy_of, edit_tokens, install, is_revoked, token_names
from tests.ports import reserve_port

pytestmark = pytest.mark.slow


@pytest.fixture
def prod(tmp_path):
    changes = Changes(hosts=[HOST], processes=2, clients=[Client("former"), Client("shop")], access_tokens=True)
    init_deployment(tmp_path / "prod", changes)
    return tmp_path / "prod"


def rotate(deployment, step, **options):
    return update_deployment(deployment, rotate_ca=step, force=True, **options)


def connects(client, host):
    return not handshake_defect(Credentials(client).dialing, Credentials(host).accepting)


def rotate_with_trust(deployment, etc, client, steps):
    """Check at each step that the directories before and after it trust each other."""
    for step in steps:
        rotate(deployment, step)
        assert connects(deployment / "shop", etc / "host-1")
        assert "warning" not in install(deployment / HOST, etc)
        assert connects(client, etc / "host-1")
        shutil.copytree(deployment / "shop", client, dirs_exist_ok=True)
        assert Credentials(client).warning() == Credentials(etc / "host-1").warning() == ""


def test_each_step_trusts_the_one_before_and_only_the_last_removes_the_list(prod, tmp_path):
    Authority(prod / "ca").issue("gateway-1", "write", serves=[HOST, "kv.example"])
    original, client, etc = copy_of(prod), copy_of(prod, "clients") / "shop", tmp_path / "etc"
    former_key = (prod / "ca/ca.key").read_bytes()
    update_deployment(prod, forget=["former"])
    install(prod / HOST, etc)
    for step in ("start", "switch"):
        rotate_with_trust(prod, etc, client, [step])
        assert is_revoked(original / "former", at=etc / "host-1")
        assert (rotate(prod, step).machines, update_deployment(prod).rotation_step) == ((), step)
    rotate_with_trust(prod, etc, client, ["finish"])
    assert (etc / "host-1/ca.crl").read_text().count("BEGIN") == (etc / "host-1/ca.crt").read_text().count("BEGIN") == 1
    shutil.copy(prod / "ca/ca.crt", original / "shop")
    assert not connects(original / "shop", etc / "host-1")
    assert Credentials(etc / "gateway").certificate.names == ("kv.example",)
    assert former_key not in contents(prod).values()
    assert (update_deployment(prod).machines, rotate(prod, "start").rotation_step) == ((), "start")


@pytest.mark.parametrize("steps", [["start"], ["start", "switch"]])
def test_a_revocation_during_the_rotation_covers_the_certificates_of_both_cas(prod, steps):
    copies = [copy_of(prod, "original")]
    for step in steps:
        rotate(prod, step)
    copies.append(copy_of(prod))
    assert run(["certificates", "revoke", f"--dir={prod}/ca", "shop"]) == 0
    assert update_deployment(prod, forget=["former"]).renewed == ("shop",)
    assert all(is_revoked(copy / name, at=prod / HOST / "host-1") for copy in copies for name in ("former", "shop"))
    assert update_deployment(prod).machines == ()


def test_steps_out_of_order_and_other_changes_at_the_start_are_refused(prod):
    before = contents(prod)
    with pytest.raises(Conflict, match=r"no rotation is in progress.*--rotate-ca start"):
        rotate(prod, "switch")
    with pytest.raises(InvalidArgument, match="without other changes"):
        rotate(prod, "start", renew_all=True)
    with pytest.raises(InvalidArgument, match="must be start, switch or finish"):
        rotate(prod, "begin")
    assert contents(prod) == before
    rotate(prod, "start")
    with pytest.raises(Conflict, match="--rotate-ca switch"):
        rotate(prod, "finish")


def test_a_machine_that_does_not_answer_stops_the_next_step(tmp_path):
    init_deployment(tmp_path / "prod", Changes(hosts=[f"127.0.0.1:{reserve_port()}"]))
    rotate(tmp_path / "prod", "start")
    before = contents(tmp_path)
    with pytest.raises(Unavailable, match=r"127\.0\.0\.1 could not confirm.*--force"):
        update_deployment(tmp_path / "prod", rotate_ca="switch", timeout_seconds=0.5)
    assert contents(tmp_path) == before


@pytest.mark.parametrize("writes", range(1, 5))
def test_an_interrupted_start_must_be_repeated(prod, monkeypatch, writes):
    original, remaining, write_file = copy_of(prod), iter(range(writes)), rotation.write_file

    def write_until_interrupted(*arguments):
        if next(remaining, None) is None:
            raise KeyboardInterrupt
        return write_file(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(rotation, "write_file", write_until_interrupted)
        assert run(["deploy", "update", str(prod), "--rotate-ca=start"]) == 130
    with pytest.raises(Conflict, match="was interrupted"):
        update_deployment(prod)
    assert rotate(prod, "start").renewed == ()
    assert (prod / "ca/ca.crt").read_text().count("BEGIN") == 2
    assert connects(original / "shop", prod / HOST / "host-1")


@pytest.mark.parametrize(("module", "writes"), [(rotation, 1), (rotation, 2), (rotation, 3), (writing, 0)])
def test_an_interrupted_finish_can_be_repeated(prod, monkeypatch, module, writes):
    former_key, remaining, write_file = (prod / "ca/ca.key").read_bytes(), iter(range(writes)), module.write_file
    rotate(prod, "start")
    rotate(prod, "switch", forget=["former"])

    def write_until_interrupted(*arguments):
        if next(remaining, None) is None:
            raise KeyboardInterrupt
        return write_file(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(module, "write_file", write_until_interrupted)
        assert run(["deploy", "update", str(prod), "--rotate-ca=finish", "--force"]) == 130
    if module is rotation:
        with pytest.raises(Conflict, match=r"was interrupted.*--rotate-ca finish"):
            update_deployment(prod)
    assert [machine.address for machine in rotate(prod, "finish").machines] == [HOST]
    assert [(prod / HOST / "host-1" / name).read_text().count("BEGIN") for name in ("ca.crt", "ca.crl")] == [1, 1]
    assert former_key not in contents(prod).values()
    assert rotate(prod, "finish").machines == ()
    rotate(prod, "start")
    with pytest.raises(Conflict, match="--rotate-ca switch"):
        rotate(prod, "finish")


@pytest.mark.parametrize("backup_before", rotation.STEPS)
def test_force_does_not_bring_back_a_retired_ca_and_the_advice_works(prod, tmp_path, backup_before):
    etc, former = tmp_path / "etc", Authority(prod / "ca").certificate.subject.rfc4514_string()
    shutil.copytree(prod / HOST, etc)
    for step in rotation.STEPS:
        if step == backup_before:
            backup = copy_of(prod, "backup")
        rotate(prod, step)
        shutil.copy(prod / HOST / "machine.json", etc)
        output = install(prod / HOST, etc)
        assert ("add the CA" in output, f'remove the CA "{former}"' in output) == (step == "start", step == "finish")
    before = contents(etc)
    for force in (False, True):
        with pytest.raises(Conflict, match=rf"{former}.*has retired.*deploy rebuild.*delete {etc}/retired-ca\.pem"):
            install(backup / HOST, etc, force=force)
    assert contents(etc) == before
    rebuilt, rebuilt_etc = tmp_path / "rebuilt", copy_of(etc, "rebuilt-etc")
    rebuild_deployment(rebuilt, [etc])
    assert "warning" not in install(rebuilt / HOST, rebuilt_etc)
    assert connects(prod / "shop", rebuilt_etc / "host-1")
    assert not list(rebuilt.rglob("retired-ca.pem"))
    (etc / "retired-ca.pem").unlink()
    assert f'add the CA "{former}"' in install(backup / HOST, etc, force=True)


def test_the_warning_about_an_expiring_ca_names_a_remedy_that_works(prod, capsys):
    begins = datetime.now(UTC) - timedelta(days=3640)
    aged = Authority.create(prod.with_name("aged"), "prod", 3650, begins, renews=Authority(prod / "ca"))
    shutil.copy(aged.folder / "ca.crt", prod / "ca")
    (warning,) = update_deployment(prod).warnings[1:]
    assert warning.endswith("shardraft deploy update --rotate-ca start")
    assert run(["deploy", "update", str(prod), "--rotate-ca=start"]) == 0
    assert capsys.readouterr().out.endswith(f"shardraft deploy update {prod} --rotate-ca switch\n")
    assert rotate(prod, "switch").warnings[1:] == rotate(prod, "finish").warnings[1:] == ()


def test_a_certificate_that_the_description_lacks_is_named_before_its_ca_is_removed(prod):
    Authority(prod / "ca").issue("balancer", "read")
    rotate(prod, "start")
    assert "balancer/tls.crt is from the former CA" in rotate(prod, "switch").warnings[-1]


def test_a_rebuilt_deployment_continues_the_installed_one(prod, tmp_path):
    original, client, etc = copy_of(prod), copy_of(prod, "clients") / "shop", tmp_path / "etc"
    edit_tokens(prod, "create", "first", 1)
    update_deployment(prod, forget=["former"])
    shutil.copytree(prod / HOST, etc)
    install(prod / HOST, etc)
    shutil.rmtree(prod)
    assert rebuild_deployment(prod, [etc]).renewed == ()
    assert "tls.key" not in install(prod / HOST, etc)
    assert (token_names(etc), is_revoked(original / "former", at=etc / "host-1")) == ({"first"}, True)
    assert connects(client, etc / "host-1")
    update_deployment(prod, Changes(clients=[Client("shop"), Client("brief")]))
    assert "stay valid until --rotate-ca finish" in update_deployment(prod, forget=["brief"]).warnings[-1]
    rotate_with_trust(prod, etc, client, ["start", "switch", "finish"])
    assert (etc / "host-1/ca.crt").read_text().count("BEGIN") == 1


def test_rebuild_finds_the_description_and_changes_no_option(tmp_path, capsys):
    lost, rebuilt = tmp_path / "lost", tmp_path / "rebuilt"
    changes = Changes(
        hosts=["a.example@east", "b.example:7500@west", "c.example", "d.example"],
        learners=["e.example", "f.example", "g.example"],
        parents=[("g.example", "f.example")],
        processes=2,
        archiver="f.example",
        archive_keep="30d",
        archive_dir="/srv/archive",
        data_dir="/srv/data",
        certificate_days=90,
        access_tokens=True,
    )
    init_deployment(lost, changes, shards=5, http_port=8443)
    with open(lost / "a.example/host-1.env", "a") as file:
        file.write("SHARDRAFT_HOST_LOG_LEVEL=debug\n")
    update_deployment(lost, forget=["c.example", "e.example"], force=True)
    edit_tokens(lost / "a.example", "create", "local", -3e9)
    capsys.readouterr()
    copies = sorted(lost.glob("*.example"))
    assert run(["deploy", "rebuild", str(rebuilt), *map(str, copies), "--json"]) == 0
    printed = json.loads(capsys.readouterr().out)
    assert (printed["rotation_step"], printed["renewed"], token_names(rebuilt)) == ("start", [], set())
    assert [each.split(",")[0] for each in printed["warnings"]] == [
        "the access token local differs between the machines"
    ]

    def described(directory):
        description = read_description(directory)
        machines = tuple(attrs.evolve(each, revision=0, digest="") for each in description.machines)
        return attrs.evolve(description, machines=machines)

    assert described(rebuilt) == described(lost)
    for path in (*lost.glob("*.example/*.env"), *lost.glob("*.example/*/tls*")):
        assert (rebuilt / path.relative_to(lost)).read_bytes() == path.read_bytes()
    warnings = rebuild_deployment(tmp_path / "partial", copies[1:]).warnings
    assert any("no copy is from the host a.example:7400" in each for each in warnings)


def test_rebuild_and_later_updates_keep_a_variable_removed(prod, tmp_path):
    update_deployment(prod, Changes(archiver=HOST))
    removed, rebuilt = {"host-1.env": "SHARDRAFT_HOST_HTTP", "backup.env": "ARCHIVE_KEEP"}, tmp_path / "rebuilt"
    for name, prefix in removed.items():
        lines = (prod / HOST / name).read_text().splitlines(keepends=True)
        (prod / HOST / name).write_text("".join(line for line in lines if not line.startswith(prefix)))
    rebuild_deployment(rebuilt, [prod / HOST])
    assert update_deployment(rebuilt).machines == ()
    for name in removed:
        assert (rebuilt / HOST / name).read_text() == (prod / HOST / name).read_text()


def test_the_error_about_a_lost_ca_key_names_a_remedy_that_works(prod, tmp_path):
    (prod / "ca/ca.key").unlink()
    with pytest.raises(InvalidArgument, match=r"If it is lost.*deploy rebuild"):
        update_deployment(prod)
    rebuild_deployment(tmp_path / "rebuilt", [prod / HOST])
    assert update_deployment(tmp_path / "rebuilt", renew=[HOST]).renewed == ("host-1", "gateway-1")


def test_rebuild_refuses_unsuitable_copies_and_a_used_directory(prod, tmp_path):
    other, new = tmp_path / "other", tmp_path / "new"
    init_deployment(other, Changes(hosts=["10.0.0.2"], learners=["10.0.0.3"]))
    refused = {
        "different clusters": [prod / HOST, other / "10.0.0.2"],
        "is repeated": [prod / HOST, prod / HOST],
        "no directory is that of a host": [other / "10.0.0.3"],
        r"has no machine\.json.*/etc/shardraft": [prod / "ops"],
    }
    for cause, copies in refused.items():
        with pytest.raises(InvalidArgument, match=cause):
            rebuild_deployment(new, copies)
    assert not new.exists()
    with pytest.raises(Conflict, match=r"already describes.*choose a new directory"):
        rebuild_deployment(other, [prod / HOST])


@pytest.mark.parametrize("steps_installed", [0, 1, 2])
def test_rebuild_does_not_bring_back_a_ca_that_one_machine_has_retired(prod, tmp_path, steps_installed):
    update_deployment(prod, Changes(learners=["10.0.0.2"]), forget=["former"])
    retired, rebuilt = (prod / "ca/ca.crt").read_bytes(), tmp_path / "rebuilt"
    copies = [shutil.copytree(prod / name, tmp_path / name) for name in (HOST, "10.0.0.2")]
    for number, step in enumerate(rotation.STEPS):
        rotate(prod, step)
        for etc in copies if number < steps_installed else copies[:1]:
            install(prod / etc.name, etc)
    assert "10.0.0.2 still trusts a CA that was retired" in rebuild_deployment(rebuilt, copies).warnings[-1]
    assert not any(retired in data for data in contents(rebuilt).values())
    for etc in copies:
        install(rebuilt / etc.name, etc)
    assert connects(copies[1] / "learner-101", copies[0] / "host-1")


@pytest.mark.parametrize("writes", range(5))
def test_a_crash_during_a_renewal_leaves_each_key_with_its_certificates(prod, tmp_path, monkeypatch, writes):
    etc, copy_file, allowed = (
        shutil.copytree(prod / HOST, tmp_path / "etc"),
        installed_files.copy_file,
        [1] * (writes + 1),
    )
    install(prod / HOST, etc)
    update_deployment(prod, renew_all=True)
    with monkeypatch.context() as patch:
        patch.setattr(installed_files, "copy_file", lambda *arguments: allowed.pop() and copy_file(*arguments))
        with pytest.raises(IndexError):
            install(prod / HOST, etc)
    assert connects(etc / "gateway", etc / "host-1")
    assert Credentials(etc / "host-1", certificate_name="tls-1001.crt").defect() == ""
    inode = (etc / "host-1").stat().st_ino
    install(prod / HOST, etc)
    assert contents(etc / "host-1") == contents(prod / HOST / "host-1")
    assert ((etc / "host-1").stat().st_ino, list(etc.glob(".partial-*"))) == (inode, [])


def test_a_signal_waits_for_the_end_of_a_change():
    events = []
    former = signal.signal(signal.SIGHUP, lambda *_: events.append("signal"))
    try:
        with interruptions.deferred_signals():
            signal.raise_signal(signal.SIGHUP)
            events.append("change")
    finally:
        signal.signal(signal.SIGHUP, former)
    assert events == ["change", "signal"]
