"""No copy of a deployment undoes a revocation on a machine."""

import shutil

import pytest

from shardraft.deploy.changes import Changes
from shardraft.deploy.description import Client
from shardraft.deploy.directory import init_deployment, update_deployment
from shardraft.deploy.history import HISTORY
from shardraft.errors import Conflict
from shardraft.tls.authority import Authority
from shardraft.tls.credentials import Credentials
from tests.deploy.installing_credentials import HOST, contents, copy_of, edit_tokens, install, is_revoked, token_names

pytestmark = pytest.mark.slow


@pytest.fixture
def prod(tmp_path):
    directory = tmp_path / "prod"
    clients = [Client("former", "admin"), Client("other")]
    init_deployment(directory, Changes(hosts=[HOST], clients=clients, access_tokens=True))
    edit_tokens(directory, "create", "first", 1)
    update_deployment(directory)
    return directory


@pytest.fixture
def etc(prod, tmp_path):
    install(prod / HOST, tmp_path / "etc")
    return tmp_path / "etc"


def update_and_install(deployment, etc, *, force=False, **options):
    update_deployment(deployment, **options)
    return install(deployment / HOST, etc, force=force)


def forget_history(deployment):
    for path in deployment.rglob(HISTORY.name):
        path.unlink()


def test_a_descendant_is_accepted_after_skipped_updates_and_from_another_path(prod, etc):
    update_deployment(prod, renew_all=True)
    copy = copy_of(prod)
    update_and_install(copy, etc, forget=["former"])
    assert is_revoked(prod / "former", at=etc / "host-1")
    assert install(copy / HOST, etc) == ""


@pytest.mark.parametrize("updates", [0, 1, 3])
def test_a_diverged_copy_is_refused_whatever_its_revision(prod, etc, updates):
    copy = copy_of(prod)
    update_and_install(prod, etc, renew_all=True)
    for _ in range(updates):
        update_deployment(copy, renew_all=True)
    before = contents(etc)
    with pytest.raises(Conflict, match=r"does not descend.*repeat your change.*--force"):
        install(copy / HOST, etc)
    assert contents(etc) == before
    install(copy / HOST, etc, force=True)
    assert "tls.key" in update_and_install(copy, etc, renew_all=True)


def test_without_a_history_the_lists_reveal_a_diverged_copy(prod, etc):
    copy = copy_of(prod)
    update_and_install(prod, etc, forget=["former"])
    forget_history(etc)
    with pytest.raises(Conflict, match="does not descend"):
        update_and_install(copy, etc, forget=["other"])


@pytest.mark.parametrize("forgotten", [[], ["other"], ["other", "ops"]])
def test_force_keeps_the_installed_list_and_the_advice_combines_both(prod, etc, forgotten):
    original, copy = copy_of(prod, "original"), copy_of(prod)
    update_and_install(prod, etc, forget=["former"])
    for name in forgotten:
        update_deployment(copy, forget=[name])
    output = install(copy / HOST, etc, force=True)
    assert f"append {etc}/gateway/ca.crl" in output or f"append {etc}/host-1/ca.crl" in output
    assert ("do NOT apply yet" in output) == bool(forgotten)
    assert all(is_revoked(original / "former", at=etc / holder) for holder in ("host-1", "gateway"))
    if forgotten:
        with pytest.raises(Conflict, match=r"revocation list .* does not descend.*append"):
            install(copy / HOST, etc)
    running = Credentials(etc / "host-1")
    with open(copy / "ca/ca.crl", "ab") as file:
        file.write((etc / "host-1/ca.crl").read_bytes())
    assert update_deployment(copy).renewed == ("former",)
    assert "warning" not in install(copy / HOST, etc)
    running.refresh()
    assert running.warning() == ""
    for name in ("former", *forgotten):
        assert running.revocations.why_revoked(Credentials(original / name).certificate.chain)


def test_force_does_not_install_a_certificate_that_is_revoked_on_the_machine(prod, etc):
    copy, authority = copy_of(prod), Authority(prod / "ca")
    authority.revoke([authority.current_serial("host-1")])
    update_and_install(prod, etc)
    with pytest.raises(Conflict, match=r"host-1/tls\.crt is revoked on this machine: append"):
        install(copy / HOST, etc, force=True)


def test_a_recreated_directory_removes_the_list_with_its_ca_and_keeps_revoked_tokens(prod, etc, tmp_path):
    tokens = (prod / "tokens.json").read_bytes()
    edit_tokens(prod, "revoke", "first", 2)
    update_and_install(prod, etc, forget=["former"])
    recreated = tmp_path / "new" / "prod"
    init_deployment(recreated, Changes(hosts=[HOST], access_tokens=True))
    (recreated / "tokens.json").write_bytes(tokens)
    with pytest.raises(Conflict, match="does not descend"):
        update_and_install(recreated, etc)
    added, removed = (Authority(each / "ca").certificate.subject.rfc4514_string() for each in (recreated, prod))
    output = install(recreated / HOST, etc, force=True)
    assert f'add the CA "{added}"\nremove the CA "{removed}"\nwarning: machines and clients' in output
    assert (list(etc.rglob("ca.crl")), token_names(etc)) == ([], set())
    assert Credentials(etc / "host-1").warning() == ""


@pytest.mark.parametrize("place", ["deployment", "machine"])
def test_a_revoked_token_stays_revoked_and_a_new_one_is_named(prod, etc, place):
    copy = copy_of(prod)
    edit_tokens(prod if place == "deployment" else etc, "revoke", "first", 2)
    if place == "deployment":
        update_and_install(prod, etc)
    for modified, name in enumerate(("second", "third"), 3):
        edit_tokens(copy, "create", name, modified)
        output = update_and_install(copy, etc, force=True)
        assert "the access token first stays revoked" in output
        assert [line for line in output.splitlines() if line.startswith("add")] == [f"add the access token {name}"]
    assert token_names(etc) == {"second", "third"}


def test_the_changes_of_both_files_apply_whichever_is_newer(prod, etc):
    edit_tokens(prod, "revoke", "first", 2)
    edit_tokens(prod, "create", "second", 2)
    edit_tokens(etc, "create", "local", 3)
    assert "warning: keep" in update_and_install(prod, etc)
    assert token_names(etc) == {"second", "local"}


@pytest.mark.parametrize("has_record", [True, False])
def test_a_removed_token_is_named(prod, etc, has_record):
    edit_tokens(etc, "create", "local", 2)
    if not has_record:  # An adopted machine has only its token file.
        (etc / "installed-tokens.json").unlink()
    edit_tokens(prod, "revoke", "first", 3)
    assert "remove the access token first\nremove the access token local\n" in update_and_install(prod, etc)
    assert (token_names(etc), install(prod / HOST, etc)) == (set(), "")


def test_a_token_that_the_machine_never_had_is_revoked_too(prod, etc):
    edit_tokens(prod, "create", "second", 2)
    update_deployment(prod)
    copy = copy_of(prod)
    edit_tokens(prod, "revoke", "second", 3)
    update_and_install(prod, etc)
    edit_tokens(copy, "create", "third", 4)
    update_and_install(copy, etc, force=True)
    assert token_names(etc) == {"first", "third"}


def test_without_a_record_the_times_decide_and_an_added_token_is_named(prod, etc):
    edit_tokens(etc, "revoke", "first", 2)
    (etc / "installed-tokens.json").unlink()
    for _ in range(2):
        assert "warning: keep" in install(prod / HOST, etc)
        assert token_names(etc) == set()
    edit_tokens(prod, "create", "second", 3)
    assert "add the access token first\nadd the access token second" in update_and_install(prod, etc)


@pytest.mark.parametrize("damage", [lambda path: path.unlink(), lambda path: path.write_text("{")])
def test_a_missing_or_damaged_token_file_revokes_nothing(prod, etc, damage):
    damage(etc / "tokens.json")
    install(prod / HOST, etc)
    assert token_names(etc) == {"first"}


def test_update_removes_a_revoked_token_that_returns_with_an_old_file(prod):
    old = (prod / "tokens.json").read_bytes()
    edit_tokens(prod, "revoke", "first", 2)
    update_deployment(prod)
    shutil.rmtree(prod / HOST)
    (prod / "tokens.json").write_bytes(old)
    assert "they were removed: first" in update_deployment(prod).warnings[-1]
    assert token_names(prod) == token_names(prod / HOST) == set()


def test_an_interrupted_installation_is_completed(prod, etc):
    edit_tokens(etc, "revoke", "first", 2)
    edit_tokens(prod, "create", "second", 3)
    update_deployment(prod, renew_all=True, forget=["former"])
    complete = copy_of(etc, "complete")
    for count in range(len(install(prod / HOST, complete).splitlines())):
        interrupted = copy_of(etc, str(count))
        install(prod / HOST, interrupted, steps_max=count)
        install(prod / HOST, interrupted)
        assert contents(interrupted) == contents(complete)
