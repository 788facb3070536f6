"""A caller repeats the acquisition of a lock by giving it an id."""

from __future__ import annotations

from shardraft.gateway.parameters import ACQUISITION_ID_BYTES_MAX
from shardraft.testing import BlockingCluster
from shardraft_router import blocking
from tests.eventually import eventually
from tests.gateway.calling import Caller, head, read_response


def test_a_repeat_gets_the_same_fencing_number_and_keeps_the_longer_ttl(cluster: BlockingCluster, call: Caller) -> None:
    fencing = call("POST", "/v1/locks/repeated?ttl=60&id=a").json["fencing"]
    assert call("PUT", f"/v1/locks/repeated?ttl=6000&fencing={fencing}").status == 200
    assert call("POST", "/v1/locks/repeated?ttl=30&id=a").json == {"fencing": fencing, "ttl_seconds": 30}
    assert call("POST", "/v1/locks/repeated?id=b").problem(409)["code"] == "lock_held"
    with blocking.open_router(cluster.endpoints) as router:
        [holder] = router.contenders("repeated")
        assert router.read(holder.key).ttl_seconds > 5000
    assert call("DELETE", f"/v1/locks/repeated?fencing={fencing}").json["deleted"]
    assert call("GET", "/v1/locks/repeated").status == 404


def test_the_release_deletes_the_marker(cluster: BlockingCluster, call: Caller) -> None:
    fencing = call("POST", "/v1/locks/marked?ttl=600&id=a").json["fencing"]
    with blocking.open_router(cluster.endpoints) as router:
        marker = router.contenders("marked")[0].key + b"~"
        assert router.get(marker) is not None
        assert call("DELETE", f"/v1/locks/marked?fencing={fencing}").json["revision"] > fencing
        assert router.get(marker) is None


def test_a_waiter_whose_claim_has_vanished_fails(cluster: BlockingCluster, call: Caller) -> None:
    call("POST", "/v1/locks/vanishing?ttl=600")
    with (
        call.connect(head("POST", "/v1/locks/vanishing?ttl=600&wait=600&id=a")) as waiter,
        blocking.open_router(cluster.endpoints) as router,
    ):
        eventually(lambda: len(router.contenders("vanishing")) == 2)
        router.delete(router.contenders("vanishing")[1].key)
        assert read_response(waiter).problem(409)["code"] == "lease_lost"
    assert call("GET", "/v1/locks/vanishing").json["waiting"] == 0


def test_an_id_is_neither_empty_nor_too_long(call: Caller) -> None:
    longest = "a" * ACQUISITION_ID_BYTES_MAX
    for refused in ("", longest + "a"):
        assert (
            f"1 to {ACQUISITION_ID_BYTES_MAX} bytes"
            in call("POST", f"/v1/locks/ids?id={refused}").problem(400)["detail"]
        )
    assert call("POST", f"/v1/locks/ids?id={longest}").status == 200
