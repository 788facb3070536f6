"""The host of a local store serves even if its disk accepts no writes."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio

from shardraft.server.options import LocalSockets, ServerOptions
from shardraft.server.startup.local_store import STALL_SECONDS_MAX, LocalStoreService
from shardraft.types import Endpoint, Identity


def service_in(data_dir, telemetry):
    options = ServerOptions(data_dir=data_dir, host=1, listen=Endpoint("127.0.0.1", 1), local=LocalSockets(None, None))
    return LocalStoreService(options, Identity(b"c" * 16, 1, 1, 0), telemetry)


@pytest.mark.trio
async def test_the_wait_for_overdue_keys_ends_only_when_expiry_stalls(tmp_path, autojump_clock):
    telemetry, machine = Mock(), SimpleNamespace(last_applied=0)
    service = service_in(tmp_path, telemetry)
    service.time = SimpleNamespace(has_overdue_keys=lambda voters: True)

    async def run(until):
        machine.last_applied = min(machine.last_applied + 1, 2)
        await trio.sleep_forever()

    host = SimpleNamespace(voters={1: SimpleNamespace(machine=machine)})
    await service.expire_overdue_keys(host, SimpleNamespace(run=run), lambda: False)
    assert trio.current_time() == 3 * STALL_SECONDS_MAX
    assert [call.args[0] for call in telemetry.mock_calls] == ["expiring-keys", "expiring-keys", "expiry-stalled"]


def test_a_clock_record_that_cannot_be_written_is_logged_once_and_retried(tmp_path):
    telemetry = Mock()
    service = service_in(tmp_path / "absent", telemetry)
    service.record_clocks()
    service.record_clocks()
    assert [call.args[0] for call in telemetry.mock_calls] == ["clock-not-recorded"]
    (tmp_path / "absent").mkdir()
    service.record_clocks()
    assert (tmp_path / "absent/clock.json").exists()
