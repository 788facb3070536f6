"""The check of the state at startup reports its progress."""

from types import SimpleNamespace

from shardraft.kv.commands import Stored
from shardraft.server.options import ServerOptions
from shardraft.server.startup import startup_check
from shardraft.server.startup.boot import open_voter_store
from shardraft.server.startup.startup_check import REPORT_SECONDS, CheckProgress
from shardraft.types import Endpoint
from tests.contracts.store_world import flush


def test_the_checked_fraction_rises_evenly(tmp_path):
    address = Endpoint.of("127.0.0.1:1")
    options = ServerOptions(data_dir=tmp_path / "h1", host=1, listen=address, peers=((1, address),), shards=1)
    store, recovered = open_voter_store(options)
    changes = {b"%04d" % n: Stored(1, bytes(500 if n % 10 else 9000)) for n in range(1000)}
    flush(store, recovered.shards[0].state, changes)
    store.close()
    fractions = []
    open_voter_store(options, fractions.append)[0].close()
    assert fractions == sorted(fractions)
    assert {int(10 * fraction) for fraction in fractions} == set(range(11))
    assert fractions.count(1) == 1


def test_progress_goes_to_the_log_and_to_systemd_at_intervals(monkeypatch):
    percents, states, now = [], [], [0]
    monkeypatch.setattr(startup_check, "notify", lambda state, _: states.append(state))
    telemetry = SimpleNamespace(log=lambda event, mib, percent: percents.append(percent))
    progress = CheckProgress(1 << 30, telemetry, lambda: now[0])
    for fraction in (0, 0.25, 0.5, 1):
        progress.report(fraction)
        now[0] += REPORT_SECONDS / 2
    assert percents == [0, 50, 100]
    assert states[1] == "STATUS=checking the state: 50 % of 1,024 MiB\nEXTEND_TIMEOUT_USEC=300000000"
