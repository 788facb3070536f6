"""``is_cluster_mismatch`` recognizes every error that refuses another cluster. ``recover`` depends on that."""

import ast

import pytest

from shardraft.admin.view import Unreachable, view_of
from shardraft.cli.common.outages import why_unavailable
from shardraft.errors import ProtocolError, Unavailable
from shardraft.requests import error_texts
from shardraft.requests.error_texts import Reason, is_cluster_mismatch, with_reason
from shardraft.transport.handshake import check_cluster
from shardraft.wire.errors import reason_in
from shardraft_router.core.routing.founding import FoundingPin
from tests.rules import product


def names_a_mismatch(text):
    return is_cluster_mismatch(with_reason(reason_in(text), Unavailable(text)))


@pytest.mark.parametrize("name", ["KEY_HELD", "OUTCOME_LOST", "CONNECTION_LIMIT"])
def test_the_text_of_an_error_gives_its_reason(name):
    assert reason_in(f"shard 3: {getattr(error_texts, name)}") is Reason[name]


@pytest.mark.slow
def test_only_the_wire_matches_error_texts():
    names = {name for name in vars(error_texts) if name.isupper()}
    comparing = {
        module.name
        for module in product()
        if "error_texts" in module.text
        for node in ast.walk(module.tree)
        if isinstance(node, ast.Compare) and names & {getattr(each, "id", "") for each in ast.walk(node)}
    }
    assert comparing == set()


def test_a_different_cluster_id_is_a_mismatch():
    with pytest.raises(ProtocolError) as refusal:
        check_cluster(b"theirs", b"ours")
    assert names_a_mismatch(str(refusal.value))


def test_a_different_founding_id_is_a_mismatch():
    pin = FoundingPin()
    pin.check("one:7400", b"1" * 16)
    with pytest.raises(ProtocolError) as refusal:
        pin.check("other:7400", b"2" * 16)
    assert names_a_mismatch(str(refusal.value))


@pytest.mark.parametrize("text", ["connection refused", "host 2 is empty and has not joined the cluster yet"])
def test_other_connection_errors_are_not_a_mismatch(text):
    assert not names_a_mismatch(text)


def test_the_advice_for_a_full_host_survives_another_hosts_error():
    texts = error_texts.THIS_IS_CLUSTER, error_texts.CONNECTION_LIMIT
    view = view_of([], None, [Unreachable(host, f"h:{host}", text) for host, text in enumerate(texts, 1)])
    assert why_unavailable(view).endswith("raise connections_max")
