"""``is_cluster_mismatch`` recognizes every error that refuses another cluster. ``recover`` depends on that."""

import pytest

from shardraft.errors import ProtocolError
from shardraft.requests.error_texts import is_cluster_mismatch
from shardraft.transport.handshake import check_cluster
from shardraft_router.core.routing.founding import FoundingPin


def test_a_different_cluster_id_is_a_mismatch():
    with pytest.raises(ProtocolError) as refusal:
        check_cluster(b"theirs", b"ours")
    assert is_cluster_mismatch(str(refusal.value))


def test_a_different_founding_id_is_a_mismatch():
    pin = FoundingPin()
    pin.check("one:7400", b"1" * 16)
    with pytest.raises(ProtocolError) as refusal:
        pin.check("other:7400", b"2" * 16)
    assert is_cluster_mismatch(str(refusal.value))


@pytest.mark.parametrize("text", ["connection refused", "host 2 is empty and has not joined the cluster yet"])
def test_other_connection_errors_are_not_a_mismatch(text):
    assert not is_cluster_mismatch(text)
