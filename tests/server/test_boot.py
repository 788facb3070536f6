"""Creating and reopening the data directory of a voter host that founds or joins a cluster."""

from __future__ import annotations

import hashlib
from pathlib import Path

import attrs
import pytest

from shardraft.errors import StorageError
from shardraft.host.identity.record import IdentityRecord
from shardraft.server.options import ServerOptions
from shardraft.server.startup.boot import (
    cluster_id_of,
    is_voters_option_ignored,
    open_joining_store,
    open_voter_store,
    shard_map_of,
)
from shardraft.shards.founding import FRESH
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft.storage.identity import create_data_directory
from shardraft.storage.identity_record import write_record
from shardraft.types import Endpoint, Member

PEERS = tuple((host, Endpoint("10.0.0.1", 7000 + host)) for host in (1, 2, 3))


def options(directory: Path, host: int = 1) -> ServerOptions:
    return ServerOptions(data_dir=directory / str(host), host=host, listen=Endpoint("10.0.0.1", 7000 + host))


def founder(directory: Path) -> ServerOptions:
    return attrs.evolve(options(directory), peers=PEERS, shards=2)


def stored_map(founding: ServerOptions) -> ShardMap:
    """Open a founder's store, and return its shard map."""
    store, recovered = open_voter_store(founding)
    store.close()
    assert recovered.shard_map is not None
    return recovered.shard_map


def test_a_founder_begins_with_the_map_of_its_options(tmp_path: Path) -> None:
    founding = founder(tmp_path)
    assert stored_map(founding) == shard_map_of(founding, cluster_id_of(founding))


def test_five_founders_start_with_three_voters_unless_an_older_version_created_them(tmp_path: Path) -> None:
    peers = tuple((host, Endpoint("10.0.0.1", 7000 + host)) for host in range(1, 6))
    new, old = (attrs.evolve(founder(tmp_path / name), peers=peers) for name in ("new", "old"))
    create_data_directory(old.data_dir, hashlib.blake2b(b"shardraft|1,2,3,4,5|2|HASH", digest_size=16).digest(), 1)
    assert [len(stored_map(each).shards[0].membership.voters) for each in (new, old)] == [3, 5]


@pytest.mark.parametrize(("first", "later"), [(3, 5), (5, 3)])
def test_the_number_of_voters_applies_only_at_the_founding(tmp_path, first, later):
    peers = tuple((host, Endpoint("10.0.0.1", 7000 + host)) for host in range(1, 6))
    founding, changed = (attrs.evolve(founder(tmp_path), peers=peers, voters=voters) for voters in (first, later))
    shard_map = stored_map(founding)
    assert {len(shard.membership.voters) for shard in shard_map.shards} == {first}
    assert cluster_id_of(founding) != cluster_id_of(changed)
    write_record(founding.data_dir, IdentityRecord())
    with pytest.raises(StorageError, match=f"created with --voters {first}"):
        stored_map(changed)
    write_record(founding.data_dir, IdentityRecord(founding_id=FRESH * 16))
    assert stored_map(changed) == shard_map
    assert [is_voters_option_ignored(each, shard_map) for each in (founding, changed)] == [False, later == 5]


def test_added_hosts_survive_a_restart_with_the_original_peer_list(tmp_path: Path) -> None:
    """The options must always list the founders, because the cluster id is derived from them."""
    founding = founder(tmp_path)
    begun = stored_map(founding)
    store, _ = open_voter_store(founding)
    store.save_shard_map(attrs.evolve(begun, hosts=(*begun.hosts, HostAddress(4, "d:7004"))))
    store.close()
    moved = attrs.evolve(founding, peers=(*PEERS[:2], (3, Endpoint("10.0.0.9", 9))))
    expected = {1: "10.0.0.1:7001", 2: "10.0.0.1:7002", 3: "10.0.0.9:9", 4: "d:7004"}
    assert {address.host: address.endpoint for address in stored_map(moved).hosts} == expected
    assert stored_map(moved).shards == begun.shards


async def opened(joining: ServerOptions, fetched: ShardMap | None) -> ShardMap:
    """Open a joining host's store, and return its shard map. With None for the map, the host must not request one."""

    async def fetch_map() -> ShardMap:
        assert fetched is not None, "it knows its cluster already"
        return fetched

    store, recovered = await open_joining_store(joining, fetch_map)
    store.close()
    assert recovered.shard_map is not None
    assert recovered.shards == ()
    return recovered.shard_map


@pytest.mark.anyio
async def test_a_joining_host_stores_the_fetched_map_with_its_own_address_and_no_replica(tmp_path: Path) -> None:
    fetched = stored_map(founder(tmp_path))
    joining = attrs.evolve(options(tmp_path, 4), join=(Endpoint("10.0.0.1", 7001),))
    first = await opened(joining, fetched)
    assert first == attrs.evolve(fetched, hosts=(*fetched.hosts, HostAddress(4, "10.0.0.1:7004")))
    assert await opened(joining, None) == first, "it asks once"
    moved = attrs.evolve(joining, advertise=Endpoint("10.0.0.8", 8))
    assert (await opened(moved, None)).hosts[-1] == HostAddress(4, "10.0.0.8:8")


def addresses(shard_map: ShardMap) -> dict[int, str]:
    return {address.host: address.endpoint for address in shard_map.hosts}


def set_address(founding: ServerOptions, host: int, endpoint: str) -> None:
    """Store a new address for ``host``, as an operator's request to a running host would."""
    store, recovered = open_voter_store(founding)
    assert recovered.shard_map is not None
    others = [address for address in recovered.shard_map.hosts if address.host != host]
    hosts = sorted([*others, HostAddress(host, endpoint)], key=lambda address: address.host)
    store.save_shard_map(attrs.evolve(recovered.shard_map, hosts=tuple(hosts)))
    store.close()


def test_an_operators_address_overrides_an_unchanged_peer_list(tmp_path: Path) -> None:
    founding = founder(tmp_path)
    stored_map(founding)
    set_address(founding, 3, "moved:7003")
    assert addresses(stored_map(founding))[3] == "moved:7003"
    again = attrs.evolve(founding, peers=(*PEERS[:2], (3, Endpoint("again", 7003))))
    assert addresses(stored_map(again))[3] == "again:7003"
    assert addresses(stored_map(founding))[3] == "10.0.0.1:7003", "that list differs from the last one"


def test_without_a_stored_peer_list_the_map_wins_unless_the_host_itself_moved(tmp_path: Path) -> None:
    """Earlier versions did not store the --peer list."""
    founding = founder(tmp_path)
    stored_map(founding)
    set_address(founding, 3, "moved:7003")

    def upgraded(options: ServerOptions) -> dict[int, str]:
        (options.data_dir / "peers.json").unlink()
        return addresses(stored_map(options))

    assert upgraded(founding)[3] == "moved:7003"
    elsewhere = tuple((host, Endpoint("10.0.0.2", 7000 + host)) for host in (1, 2, 3))
    moved = attrs.evolve(founding, listen=elsewhere[0][1], peers=elsewhere)
    assert upgraded(moved) == {host: str(endpoint) for host, endpoint in elsewhere}
    set_address(moved, 1, "10.0.0.3:7001")
    told = attrs.evolve(moved, listen=Endpoint("10.0.0.3", 7001))
    assert upgraded(told)[1] == "10.0.0.3:7001", "it listens where it is known to"


@pytest.mark.anyio
async def test_a_host_that_was_added_before_it_ran_joins(tmp_path: Path) -> None:
    """The host is staging, so it has never voted. Its replicas are created when their leaders contact it."""
    begun = stored_map(founder(tmp_path))
    membership = begun.shards[0].membership
    staging = attrs.evolve(membership, members=(*membership.members, Member(4, 4)), staging=(4,), leaving=(3,))
    added = (attrs.evolve(begun.shards[0], membership=staging, membership_index=9), begun.shards[1])
    fetched = attrs.evolve(begun, hosts=(*begun.hosts, HostAddress(4, "10.0.0.1:7004")), shards=added)
    joining = attrs.evolve(options(tmp_path, 4), join=(Endpoint("10.0.0.1", 7001),))
    assert await opened(joining, fetched) == attrs.evolve(fetched, shards=begun.shards)


@pytest.mark.anyio
async def test_a_voter_id_cannot_join_with_an_empty_directory(tmp_path: Path) -> None:
    """The host has lost its disk, and with it the record of its votes."""
    fetched = stored_map(founder(tmp_path))
    joining = attrs.evolve(options(tmp_path, 3), join=(Endpoint("10.0.0.1", 7001),))
    with pytest.raises(StorageError, match="start under an id that was never used"):
        await opened(joining, fetched)
    assert not (tmp_path / "3").exists()
