"""The warning about a process that trusts a CA which the others do not."""

import attrs
import pytest

from shardraft.admin.health.certificates import CallerCertificate
from shardraft.admin.health.verdict import health_of
from shardraft.admin.view import view_of
from shardraft.requests.revocation_gauges import OF_GATEWAY, trust_gauges, version_gauges
from shardraft.tls.authority import Authority
from shardraft.tls.credentials import Credentials
from tests.admin.test_health import cluster

NEW, BOTH, UNKNOWN = trust_gauges([b"\x01\x02"]), trust_gauges([b"\x01\x02", b"\xab\xcd"]), {}
WITH_GATEWAY = NEW | {OF_GATEWAY + name: value for name, value in (BOTH | {"certificate_warning": 0}).items()}
LIST = version_gauges("a", 1, 100)


def findings(hosts, caller, is_gateway=False):
    replies = [attrs.evolve(reply, counters=tuple(each.items())) for reply, each in zip(cluster(), hosts, strict=True)]
    health = health_of(view_of(replies), caller=CallerCertificate("", caller, is_gateway))
    assert health.verdict == "healthy"
    return health.findings


@pytest.mark.parametrize(
    ("hosts", "caller", "text"),
    [
        ((NEW, NEW, BOTH), NEW, "by host 3, but not by hosts 1, 2 and this client; its SHA-256"),
        ((NEW, NEW, BOTH), BOTH, "by host 3, but not by hosts 1, 2;"),
        ((BOTH, BOTH, BOTH), NEW, "by hosts 1, 2, 3, but not by this client;"),
        ((NEW, NEW, WITH_GATEWAY), NEW, "by the gateway of host 3, but not by hosts 1, 2, 3"),
        ((UNKNOWN, NEW, BOTH), NEW, "begins with AB:CD; the trusted CAs of host 1 are unknown"),
        ((NEW, NEW, BOTH | trust_gauges([b"\xff"])), NEW, "2 CAs are trusted by host 3,"),
        ((NEW, NEW, WITH_GATEWAY), BOTH, "by the gateway of host 3, but not by hosts 1, 2, 3"),
    ],
)
def test_a_further_ca_is_one_warning(hosts, caller, text):
    (finding,) = findings(hosts, caller)
    assert finding.code == "ca-mismatch"
    assert text in finding.reason


@pytest.mark.parametrize("hosts", [(BOTH,) * 3, (NEW,) * 3, (UNKNOWN, UNKNOWN, BOTH), (UNKNOWN,) * 3])
def test_a_client_may_trust_more_and_earlier_versions_are_not_compared(hosts):
    assert findings(hosts, BOTH) == ()


def test_a_separate_gateway_reports_itself():
    (finding,) = findings((NEW,) * 3, BOTH, is_gateway=True)
    assert "trusted by this gateway, but not by hosts 1, 2, 3" in finding.reason


@pytest.mark.parametrize("caller", [NEW, BOTH])
def test_a_list_that_only_the_client_has_is_still_required(caller):
    assert [each.code for each in findings((NEW,) * 3, caller | LIST)] == ["revocation-list-outdated"] * 3


@pytest.fixture
def gauges(tmp_path):
    """Return a function that loads real files, with the CA "own", the ``further`` CAs and the lists of ``lists``."""
    clusters = {"own": "prod", "former": "prod", "outside": "callers", "company": "company"}
    authorities = {name: Authority.create(tmp_path / name, cluster) for name, cluster in clusters.items()}
    for authority in authorities.values():
        authority.issue("leaked", "read")
        authority.revoke([authority.current_serial("leaked")])
    folder = authorities["own"].issue("process", "read")

    def load(*further, lists=()):
        for file, names in (("ca.crt", ("own", *further)), ("ca.crl", lists)):
            (folder / file).unlink(missing_ok=True)
            if names:
                (folder / file).write_text("".join((tmp_path / name / file).read_text() for name in names))
        return Credentials(folder).gauges()

    return load


def with_gateway(host, gateway):
    return host | {OF_GATEWAY + name: value for name, value in gateway.items()}


def test_a_process_with_fewer_cas_needs_the_lists_of_those_that_it_trusts(gauges):
    host = gauges("former", lists=["own"])
    (finding,) = findings((host, host, with_gateway(host, gauges())), host)
    assert finding.reason == "the gateway of host 3 lacks a revocation list that host 1 has"
    found = [(each.code, each.hosts) for each in findings((host, host, gauges()), host)]
    assert found == [("ca-mismatch", (1, 2)), ("revocation-list-outdated", (3,))]


def test_nobody_is_told_to_copy_the_list_of_a_former_ca(gauges):
    found = findings((gauges(), gauges(), gauges("former", lists=["former"])), gauges())
    assert [each.code for each in found] == ["ca-mismatch"]


@pytest.mark.parametrize(("further", "codes"), [("outside", []), ("former", ["ca-mismatch"])])
def test_only_a_gateway_may_trust_a_further_ca_and_only_an_outside_one(gauges, further, codes):
    host, wider = gauges(), gauges(further)
    for caller, is_gateway in ((host, False), (wider, False), (wider, True)):
        assert [each.code for each in findings((host, host, with_gateway(host, wider)), caller, is_gateway)] == codes
    assert [each.code for each in findings((host, host, wider), host)] == ["ca-mismatch"]


def test_a_gateways_outside_ca_may_be_a_former_one_if_the_hosts_use_an_outside_ca(gauges):
    host, wider = gauges("company"), gauges("company", "outside")
    assert [each.code for each in findings((host, host, with_gateway(host, wider)), host)] == ["ca-mismatch"]
