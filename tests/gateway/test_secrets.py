"""No error, log record or ``repr`` of a gateway quotes a value or a credential, wherever a caller has put it."""

import json
from base64 import b64encode

import pytest

from shardraft.errors import InvalidArgument
from shardraft.gateway import Gateway
from shardraft.gateway.access_tokens import new_token
from tests.gateway.access import add_token, basic, bearer, tokens_in
from tests.gateway.calling import head, served

PASSWORD = "hunter2"
MISPLACED = [
    ("GET", "/v1/kv/a?access_token={}"),
    ("GET", "/v1/kv/a?{}"),
    ("GET", "/v1/kv/a?at_least={}"),
    ("GET", "/v1/kv?cursor={}"),
    ("GET", "/v1/children?cursor={}"),
    ("GET", "/v1/watch?token={}"),
    ("GET", "/v1/watch?follow=true&token={}"),
    ("GET", "/v1/watch?token={}!"),
    ("PUT", "/v1/kv/a?ttl={}"),
    ("PUT", "/v1/kv/a?value={}%"),
    ("POST", "/v1/locks/a?id={}%"),
    ("GET", "/user:{}@store/v1/kv"),
    ("GET", "http://user:{}@localhost:port/v1/kv"),
    ("GET", "http://user:{}@/v1/kv"),
]
HEADERS = ("If-Match", "If-None-Match", "Range", "Content-Digest", "Idempotency-Key", "Origin", "Shardraft-Root")


def test_errors_and_logs_quote_nothing_that_a_caller_has_misplaced(cluster, tmp_path, caplog):
    secret, responses = add_token(file := tmp_path / "tokens.json", "ada", "write"), []
    gateway, authorization = Gateway(cluster.endpoints, tokens=file), f"Authorization: Bearer {secret}"
    with served(gateway) as call:
        for text in (secret, PASSWORD):
            for lines in ([], [authorization]):
                responses += [call.raw(head(method, path.format(text), *lines)) for method, path in MISPLACED]
            responses += [call("GET", "/", Authorization=value) for value in (text, f"Token {text}", f"Basic {text}")]
            responses += [call("PUT", "/v1/kv/a", Host=f"ada:{text}@localhost", **bearer(secret))]
            responses += [call("DELETE", "/v1/kv/a", **basic(text))]
            for name in HEADERS:
                method, path = ("POST", "/v1/add/a") if name == "Idempotency-Key" else ("PUT", "/v1/kv/a")
                responses.append(call.raw(head(method, path, authorization, f"{name}: {text}")))
        responses += [call("GET", f"/{secret}", **bearer(secret)), call("GET", "/", Host=secret, **bearer(secret))]
        shown = repr([vars(gateway), vars(gateway.policy), vars(gateway.policy.tokens)["_tokens"].values()])
    assert [each.body for each in responses if each.status < 400] == []
    shown += caplog.text + repr([vars(record) for record in caplog.records] + [each.body for each in responses])
    for text in (secret[10:40], PASSWORD, b64encode(f"anyone:{secret}".encode()).decode(), tokens_in(file)[0].sha256):
        assert text not in shown


def test_errors_quote_no_value_although_results_do(call):
    def batch(body):
        return call("POST", "/v1/batch", body, Content_Type="application/json")

    value = f"password={PASSWORD}"
    call("PUT", "/v1/kv/private", value.encode())
    operations = [
        {"op": "put", "key": "private", "value": value, "if_absent": True},
        {"op": "put", "key": "private", "value_base64": value},
        {"op": "put", "key": "private", "value": {"nested": value}},
        {"op": "put", "key": "private", "value": "", "ttl_seconds": value},
        {"op": "put", "key": "private", value: ""},
        {"op": value},
    ]
    responses = [batch(json.dumps({"operations": [each]})) for each in operations]
    responses += [batch(value), call("POST", "/v1/add/private"), call("PUT", "/v1/kv/private?if_absent", value)]
    assert [each.body for each in responses if each.status < 400 or PASSWORD.encode() in each.body] == []
    assert call("GET", "/v1/kv?prefix=private").json["items"][0]["value"] == value


def test_a_secret_in_place_of_the_token_file_or_a_grant_is_not_quoted(cluster, caplog):
    _, secret = new_token("ada", ["read"], 1)
    (finding,) = Gateway(cluster.endpoints, tokens=secret).policy.findings(names_tokens=True)
    assert "expected the path of a token file, but got the secret" in finding.reason
    with pytest.raises(InvalidArgument, match="expected a grant") as raised:
        new_token("ada", [f"read:{secret}"], 1)
    assert secret not in caplog.text + finding.reason + str(raised.value)


def test_a_password_in_place_of_the_token_file_is_not_quoted(cluster, caplog):
    (finding,) = Gateway(cluster.endpoints, tokens=PASSWORD).policy.findings(names_tokens=True)
    assert "the token file cannot be read" in finding.reason
    assert "refusing all access tokens" in caplog.text
    assert PASSWORD not in caplog.text + finding.reason
