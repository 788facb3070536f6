"""The cache of decoded hellos. ``test_storms`` tests the queue with real sockets."""

from shardraft.transport.accept_queue import HELLOS_CACHED_MAX, _decode
from shardraft.wire.hello import Hello, Role, encode_hello


def test_more_hellos_than_the_cache_holds_are_all_decoded():
    hosts = [*range(1, 2 * HELLOS_CACHED_MAX)] * 2
    assert [_decode(encode_hello(Hello(role=Role.PEER, host=host))).host for host in hosts] == hosts
    assert _decode.cache_info().currsize == HELLOS_CACHED_MAX
