"""The request table agrees with the request classes, the schema and the host's handlers."""

import pytest

from shardraft.requests import admin, archive, clients, data, locks, placement, recovery, reservations, scans, splits
from shardraft.requests.table import REPLY_NAMES, REQUEST_KINDS
from shardraft.wire.client import encode_request
from shardraft.wire.schema import load


def test_every_request_class_is_declared():
    modules = (admin, archive, clients, data, locks, placement, recovery, reservations, scans, splits)
    classes = {each for module in modules for name, each in vars(module).items() if name.endswith("Request")}
    assert classes - {admin.AdminRequest, recovery.RecoveryRequest} == set(REQUEST_KINDS)


def test_the_table_matches_the_schema():
    client = load("client")
    assert {kind.name for kind in REQUEST_KINDS.values()} == set(client.Request.schema.union_fields) - {"none"}
    unnamed = {"none", "error", "streamedPage"}  # A streamed page is a second encoding of ``PollProgress``.
    assert sorted(REPLY_NAMES.values()) == sorted(set(client.Reply.schema.union_fields) - unnamed)


def test_an_undeclared_request_raises():
    with pytest.raises(TypeError, match="AdminRequest is not a declared request"):
        encode_request(admin.AdminRequest(1))
