"""A gateway warns about access tokens that expire, and about a token file that is mounted alone."""

import re

import pytest

from shardraft.gateway import Gateway, authentication
from shardraft.gateway.access_tokens import NAMED_IN_WARNING_MAX, expiry_warning, new_token
from tests.eventually import eventually
from tests.gateway.access import add_token, basic, bearer, revoke, tokens_in
from tests.gateway.calling import served
from tests.tls.mounts import mounted_alone


@pytest.fixture(autouse=True)
def reload_always(monkeypatch):
    monkeypatch.setattr(authentication, "RELOAD_SECONDS", 0)


def logged(caplog, event):
    return [each.fields["reason"] for each in caplog.records if getattr(each, "event", "") == event]


def reasons(call, secret):
    findings = call("GET", "/v1/health", **bearer(secret)).json["findings"]
    return [each["reason"] for each in findings if (each["code"], each["severity"]) == ("access-token", "warning")]


def gauges(call, secret):
    text = call("GET", "/metrics", **bearer(secret)).body.decode()
    return {name: float(value) for name, value in re.findall(r"^shardraft_gateway_token_(\w+) (.*)", text, re.M)}


def test_an_access_token_is_named_from_30_days_before_its_expiry_until_it_is_revoked(cluster, tmp_path, caplog):
    file = tmp_path / "tokens.json"
    secret = add_token(file, "lasting", "read", days=31)
    with served(Gateway(cluster.endpoints, tokens=file)) as call:
        assert (reasons(call, secret), gauges(call, secret)["warning"]) == ([], 0)
        add_token(file, "checkout", "write:shop/", days=29)
        eventually(lambda: logged(caplog, "token-warning"))  # No request is needed.
        (reason,) = reasons(call, secret)
        assert "the access token checkout expires on" in reason
        found = gauges(call, secret)
        assert (found["warning"], found["end_timestamp_seconds"]) == (1, tokens_in(file)[1].expires)
        revoke(file, "checkout")
        assert (reasons(call, secret), gauges(call, secret)["warning"]) == ([], 0)
    assert logged(caplog, "token-warning") == [reason.removeprefix("this gateway: ")]


def test_a_caller_with_a_prefix_gets_only_the_number_of_expiring_access_tokens(cluster, tmp_path):
    file = tmp_path / "tokens.json"
    tenant = add_token(file, "first", "write:first/", "read:shared/", days=365)
    monitor = add_token(file, "monitor", "write:monitor/", "read", days=365)
    add_token(file, "rival", "write:rival/", days=7)
    with served(Gateway(cluster.endpoints, tokens=file)) as call:
        assert "1 access token has expired or expires soon" in reasons(call, tenant)[0]
        assert "the access token rival expires" in reasons(call, monitor)[0]
        for path in ("/v1/health", "/v1/status", "/metrics", "/ui/api/cluster"):
            assert b"rival" not in call("GET", path, **bearer(tenant)).body


def test_expired_access_tokens_do_not_hide_one_that_expires_soon():
    tokens = [new_token(f"old{number}", ["read"], -1 - number)[0] for number in range(NAMED_IN_WARNING_MAX + 1)]
    warning = expiry_warning([*tokens, new_token("soon", ["read"], 20)[0]])
    assert re.findall(r"token (\w+ \w+) on", warning)[:2] == ["soon expires", "old0 expired"]
    assert warning.endswith("shows 2 more")


@pytest.mark.linux
def test_a_token_file_that_is_mounted_alone_warns_and_admits_nobody_once_replaced(cluster, tmp_path, caplog):
    outside, inside = tmp_path / "tokens.json", tmp_path / "mounted.json"
    leaked, other = (add_token(outside, name, "read", days=365) for name in ("leaked", "other"))
    with mounted_alone({inside: outside}), served(Gateway(cluster.endpoints, tokens=inside)) as call:
        (reason,) = reasons(call, leaked)
        assert f"{inside} is mounted alone" in reason
        assert "mount the directory" in logged(caplog, "token-warning")[0]
        assert (gauges(call, leaked)["warning"], gauges(call, leaked)["file_unusable"]) == (1, 0)
        revoke(outside, "leaked")
        for secret in (leaked, other):
            call("GET", "/", **bearer(secret)).problem(503)
        (fault,) = logged(caplog, "token-file-unusable")
        assert "has missed a replacement: mount the directory" in fault


def test_an_unusable_token_file_is_reported_to_callers_with_certificates(cluster, tmp_path):
    policy = Gateway(cluster.endpoints, tokens=tmp_path / "absent.json").policy
    assert policy.gauges() == {"gateway_token_file_unusable": 1}
    (finding,) = policy.findings(names_tokens=True)
    assert "absent.json cannot be read" in finding.reason
    (finding,) = policy.findings(names_tokens=False)
    assert "absent.json" not in finding.reason


def test_only_a_wrong_bearer_token_is_challenged_as_invalid(cluster, tmp_path):
    file = tmp_path / "tokens.json"
    expired = add_token(file, "old", "read", days=-1)
    with served(Gateway(cluster.endpoints, tokens=file)) as call:
        for method in ("GET", "DELETE"):
            for headers in (bearer("wrong"), bearer(expired), basic("wrong"), {}):
                error = ', error="invalid_token"' if headers.get("Authorization", "").startswith("Bearer") else ""
                with call.open(method, "/v1/kv/a", **headers) as response:
                    assert response.headers.get_all("www-authenticate")[-1] == f'Bearer realm="shardraft"{error}'
