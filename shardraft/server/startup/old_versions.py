"""Refuses hosts and clients whose version is too old to work with this one, and names the remedy."""

from __future__ import annotations

from typing import Final

from shardraft.errors import ErrorCode, ProtocolError, StorageError
from shardraft.levels import CLIENT_LEVEL_MIN, LEVEL_MIN
from shardraft.server.options import ServerOptions
from shardraft.server.startup.boot import cluster_id_of, is_first_start
from shardraft.storage.directory import DataDirectory
from shardraft.storage.identity import check_directory
from shardraft.storage.migrations.level import peek_state
from shardraft.types import Endpoint, is_endpoint
from shardraft.wire.hello import Hello, HelloReply

_TOO_OLD: Final = "shardraft 0.10.0 or earlier, which is too old"
_UPGRADE_CLUSTER: Final = (
    "first upgrade all hosts and learners to 0.11.0, or stop them all and then start them with this version"
)


def check_client_level(hello: Hello) -> None:
    """Raise ``ProtocolError`` for a client that would misread this host, for example by saving half a transaction."""
    if hello.feature_level < CLIENT_LEVEL_MIN:
        text = (
            "this client is shardraft 0.8.0 or earlier, which is too old: upgrade shardraft or shardraft-router there"
        )
        raise ProtocolError(ErrorCode.UNIMPLEMENTED, text)


def check_host_level(reply: HelloReply) -> None:
    """Raise ``ProtocolError`` for a peer or parent that this running process cannot work with."""
    if reply.feature_level < LEVEL_MIN:
        text = f"host {reply.host} runs {_TOO_OLD} for this process: upgrade host {reply.host}"
        raise ProtocolError(ErrorCode.UNIMPLEMENTED, text)


def refuse_to_start_beside(reply: HelloReply, address: str) -> None:
    """Raise ``StorageError`` if the sender of ``reply`` is too old. The data directory must still be unchanged."""
    if reply.feature_level < LEVEL_MIN:
        raise StorageError(
            f"{'learner' if reply.tier else 'host'} {reply.host} at {address} runs {_TOO_OLD} to run beside this "
            f"version. The data directory is unchanged: {_UPGRADE_CLUSTER}"
        )


def hosts_to_ask(options: ServerOptions) -> tuple[bytes, set[Endpoint]]:
    """Return the cluster id, and the addresses to ask for their version before the data directory is opened.

    There are none if an earlier version could not open the directory anyway. An empty process with ``--join`` or
    ``--parent`` has none either, because it checks the answer from which it learns its cluster.
    """
    peers = {endpoint for host, endpoint in options.peers if host != options.host}
    if is_first_start(options.data_dir):
        return cluster_id_of(options), peers
    try:
        cluster_id = check_directory(DataDirectory(options.data_dir), None, options.host).cluster_id
        level, shard_map = peek_state(options.data_dir)
    except StorageError:
        return b"", set()  # Opening the directory fails too, with a better diagnosis.
    if level >= LEVEL_MIN:
        return cluster_id, set()
    # The options of a founder do not name the hosts that joined later.
    stored = [] if shard_map is None else [each.endpoint for each in shard_map.hosts if each.host != options.host]
    return cluster_id, {*peers, *options.join, *options.parents, *map(Endpoint.of, filter(is_endpoint, stored))}
