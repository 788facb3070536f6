"""Drills for certificates, revocation lists and access tokens."""

import shutil
from datetime import UTC, datetime, timedelta

import pytest

from shardraft.admin.health.verdict import Finding
from shardraft.cli.main import run
from shardraft.gateway import Gateway
from shardraft.tls.authority import Authority
from tests.drills.drill import cleared, commands_in, drill, reported
from tests.gateway.access import add_token, bearer, revoke
from tests.gateway.calling import served

pytestmark = [pytest.mark.slow, pytest.mark.nightly]


@drill("certificate")
def test_an_expiring_certificate_is_renewed(site):
    site.prepare(machines=(1,))
    folder = site.issue(1, begins=datetime.now(UTC) - timedelta(360))
    site.found()
    (command,) = commands_in(site.reported("certificate", "renew or correct the files").remedy)
    assert run([*command, str(folder)]) == 1
    site.issue(1)
    assert run([*command, str(folder)]) == 0
    site.cleared("certificate")


@drill("revocation-list-outdated")
def test_the_newest_revocation_list_is_copied(site):
    site.prepare(machines=(1,))
    site.authority.issue("leaked", "read")
    newest, folder = site.authority.revoke([site.authority.current_serial("leaked")]), site.issue(1)
    (folder / "ca.crl").unlink()
    site.found()
    site.reported("revocation-list-outdated", "copy the newest ca.crl beside its ca.crt")
    shutil.copy(newest, folder)
    site.cleared("revocation-list-outdated")


@drill("ca-mismatch")
def test_a_former_ca_is_removed_from_a_learner(site):
    site.found(machines=(1,))
    site.add_learner(101)
    former, trusted = Authority.create(site.directory / "former", "drills"), site.directory / "ca/learner-101/ca.crt"
    with trusted.open("a") as file:
        file.write((former.folder / "ca.crt").read_text())
    assert site.reported("ca-mismatch", "have the same ca.crt").hosts == (101,)
    shutil.copy(site.certificates / "ca.crt", trusted)
    site.cleared("ca-mismatch")


@drill("refused", "link-failed")
def test_a_host_whose_peers_reject_its_certificate_gets_a_new_one(site):
    site.found()
    site.kill(3)
    site.authority.revoke([site.authority.current_serial("host-3")])
    for unaware in ("operator", "host-3"):
        (site.authority.folder / unaware / "ca.crl").unlink()
    site.start(3)
    site.reported("refused", "correct its id, addresses, version or certificate")
    site.reported("link-failed", "the certificates")
    site.write()
    site.issue(3)
    site.cleared("refused", "link-failed")


@drill("access-token")
def test_an_expiring_access_token_is_replaced(site):
    site.certificates = False
    site.found(machines=(1,))
    file = site.directory / "tokens.json"
    secret = add_token(file, "old", "read", days=1)
    with served(Gateway(site.endpoints, tokens=file)) as call:

        def findings():
            return [Finding(**each) for each in call("GET", "/v1/health", **bearer(secret)).json["findings"]]

        reported(findings, "access-token", remedy="create a new access token, switch its caller to it, and revoke")
        secret = add_token(file, "new", "read", days=365)
        site.wait(lambda: call("GET", "/v1/kv/0", **bearer(secret)).status == 200)
        revoke(file, "old")
        cleared(findings, "access-token")
    site.check_writes()
