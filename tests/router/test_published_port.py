"""How a client finds the only host of a container, from inside and through a published port."""

import pytest

from shardraft.errors import InvalidArgument, ProtocolError
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft_router.endpoints import ENDPOINTS_FILE, find_endpoints
from shardraft_router.runtime.dialing import Destinations

SEED, LOOPBACK = "localhost:17400", "127.0.0.1:7400"


def destinations(advertised, answering=1, seed=SEED):
    hosts = tuple(HostAddress(host, endpoint) for host, endpoint in enumerate(advertised, 1))
    found = Destinations([seed], None, shard_map=lambda: ShardMap.bootstrap(bytes(16), hosts, 1))
    found.check_host(seed, answering)
    return found


def test_the_seed_replaces_the_loopback_address_of_the_only_host_until_it_fails():
    found = destinations([LOOPBACK])
    assert str(found.of(LOOPBACK).address) == SEED
    assert str(found.of("127.0.0.1:7500").address) == "127.0.0.1:7500"
    found.failed(SEED)
    assert str(found.of(LOOPBACK).address) == LOOPBACK


def test_a_local_balancer_that_leads_to_a_learner_no_longer_replaces_the_hosts_address():
    found = destinations(["store:7400"])
    found.check_host("store:7400", 1)
    with pytest.raises(ProtocolError, match="load balancer"):
        found.check_host("store:7400", 101)
    assert str(found.of("store:7400").address) == "store:7400"


@pytest.mark.parametrize(
    ("advertised", "seed", "dialed"),
    [("store:7400", SEED, SEED), (LOOPBACK, "store:7400", "store:7400"), ("store:7400", "balancer:7400", "store:7400")],
)
def test_the_seed_is_dialed_if_either_address_is_a_loopback_address(advertised, seed, dialed):
    assert str(destinations([advertised], seed=seed).of(advertised).address) == dialed


@pytest.mark.parametrize(("advertised", "answering"), [([LOOPBACK, "127.0.0.1:7401"], 1), ([LOOPBACK], 101)])
def test_other_addresses_are_dialed_as_advertised(advertised, answering):
    assert str(destinations(advertised, answering).of(advertised[0]).address) == advertised[0]


def test_the_default_endpoint_of_the_image_applies_last(monkeypatch, tmp_path):
    monkeypatch.delenv("SHARDRAFT_ENDPOINT", raising=False)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.setenv("SHARDRAFT_DEFAULT_ENDPOINT", LOOPBACK)
    assert find_endpoints(None, False) == find_endpoints(None, tmp_path) == (LOOPBACK,)
    (tmp_path / ENDPOINTS_FILE).write_text(SEED)
    assert find_endpoints(None, tmp_path) == (SEED,)
    monkeypatch.setenv("SHARDRAFT_DEFAULT_ENDPOINT", "store:port")
    with pytest.raises(InvalidArgument, match="SHARDRAFT_DEFAULT_ENDPOINT"):
        find_endpoints(None, False)
