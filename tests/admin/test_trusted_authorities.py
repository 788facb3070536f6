"""The warning about a process that trusts a CA which the others do not."""

import attrs
import pytest

from shardraft.admin.certificate_health import CallerCertificate
from shardraft.admin.health import health_of
from shardraft.admin.view import view_of
from shardraft.requests.revocation_gauges import OF_GATEWAY, trust_gauges, version_gauges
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
        ((NEW, NEW, BOTH | LIST), NEW, "by host 3,"),  # The others must not be told to copy the former CA's list.
    ],
)
def test_a_further_ca_is_one_warning(hosts, caller, text):
    (finding,) = findings(hosts, caller)
    assert finding.code == "ca-mismatch"
    assert text in finding.reason


@pytest.mark.parametrize(
    "hosts", [(BOTH,) * 3, (NEW,) * 3, (UNKNOWN, UNKNOWN, BOTH), (UNKNOWN,) * 3, (NEW, NEW, WITH_GATEWAY)]
)
def test_a_client_may_trust_more_and_earlier_versions_are_not_compared(hosts):
    assert findings(hosts, BOTH) == ()


def test_a_separate_gateway_reports_itself():
    (finding,) = findings((NEW,) * 3, BOTH, is_gateway=True)
    assert "trusted by this gateway, but not by hosts 1, 2, 3" in finding.reason


@pytest.mark.parametrize("caller", [NEW, BOTH])
def test_a_list_that_only_the_client_has_is_still_required(caller):
    assert [each.code for each in findings((NEW,) * 3, caller | LIST)] == ["revocation-list-outdated"] * 3
