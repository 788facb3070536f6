"""A new host that waits for the hosts to join."""

from unittest.mock import Mock

import pytest
import trio

from shardraft.server.network import joining
from shardraft.server.options import ServerOptions
from shardraft.types import Endpoint


@pytest.mark.trio
@pytest.mark.parametrize("attempt_seconds", [0, 1, 5])
@pytest.mark.parametrize("joins_founders", [False, True])
async def test_a_host_that_its_peer_list_omits_warns_once_and_keeps_waiting(
    autojump_clock, monkeypatch, tmp_path, attempt_seconds, joins_founders
):
    async def fail(*arguments, **options):
        with trio.fail_after(attempt_seconds):
            await trio.sleep_forever()

    monkeypatch.setattr(joining, "request_once", fail)
    own, *peers = [Endpoint("127.0.0.1", port) for port in range(1, 6)]
    options = ServerOptions(host=1, listen=own, data_dir=tmp_path, join=tuple(peers), joins_founders=joins_founders)
    warnings = {}
    telemetry = Mock(warn=lambda event, reason: warnings.update({trio.current_time(): reason}))
    with pytest.raises(trio.TooSlowError), trio.fail_after(100):
        await joining.fetch_shard_map(options, telemetry)
    assert (trio.current_time(), len(warnings)) == (100, joins_founders)
    for seconds, reason in warnings.items():
        assert joining.PEER_WARNING_SECONDS <= seconds < 15
        assert "--peer does not name this host" in reason
