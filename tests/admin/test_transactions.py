"""Backup, health and recovery on simulated hosts that run cross-shard transactions."""

from functools import partial
from itertools import count

import pytest

from shardraft.admin import backup, cut
from shardraft.admin.backup import PAUSES_MS, STALE_WARNING, back_up
from shardraft.admin.health.verdict import health_of
from shardraft.admin.procedure import request_all, request_one
from shardraft.admin.recover import TRANSACTIONS_WARNING, recover
from shardraft.admin.view import view_of
from shardraft.errors import InvalidArgument, Unavailable
from shardraft.gateway.metrics import _of_processes
from shardraft.host.transactions.status import STUCK_US
from shardraft.kv.commands import ANY_REVISION, PUT
from shardraft.requests import StatusRequest
from shardraft.requests.recovery import PAUSE_MS_MAX, PauseRequest, RecoveryReply
from shardraft.sim.operators.procedures import SimAdmin
from shardraft.sim.scenarios.disaster import Aftermath
from shardraft.sim.snapshots import StagedSnapshot
from tests.drills.drill import cleared, drill, reported
from tests.sim.cluster import Cluster


class Scenario:
    """A cluster of two shards. Each transaction writes its number to one key in each, and shard 1 coordinates."""

    def __init__(self, **options):
        self.cluster = Cluster(shards=2, **options)
        self.world = self.cluster.world
        self.cluster.settle()
        self.cluster.run(seconds=0.5)
        by_shard = {self.world.shard_map.locate(b"%d" % n)[0].shard: b"%d" % n for n in range(20)}
        self.keys = [by_shard[1], by_shard[2]]
        self.admin = SimAdmin(self.world, self.endpoints)
        self.messages, self._numbers = [], count()

    @property
    def endpoints(self):
        return [each.endpoint for each in self.world.voters() if each.is_up]

    def start(self):
        client, value = self.cluster.client(), b"%d" % next(self._numbers)
        writes = [(PUT, key, value, ANY_REVISION) for key in self.keys]
        call = client.core.write_atomic(writes, client.clock.now_us() + 60_000_000)
        call.waiter = None
        client.pump()
        return call

    def transact(self):
        self.cluster.wait(call := self.start())
        assert call.error is None

    def step_until(self, condition):
        """Run the cluster until ``condition`` holds, in steps that are shorter than a commit."""
        assert any(self.cluster.run(seconds=0.0001) or condition() for _ in range(20_000))

    def keep_transacting(self, call=None):
        self.world.agenda.after(2_000, self.keep_transacting, self.start() if call is None or call.done else call)

    def back_up(self, after_first_shard=lambda: None, *, stale=False):
        """Take a backup, and return the saved values of each shard."""

        def on_progress(event):
            self.messages.append(event.message)
            if event.message.startswith("shard 1 (1 of"):
                after_first_shard()

        return self.admin.run(back_up(self.endpoints, Sink(), 0, stale=stale, on_progress=on_progress))

    @property
    def restarts(self):
        return sum(each.startswith("starting again") for each in self.messages)

    def view(self):
        return view_of(self.admin.run(request_all(self.endpoints, StatusRequest(0))), self.world.shard_map)

    def findings(self, code):
        return [each for each in health_of(self.view()).findings if each.code == code]

    def sources(self):
        return [each.node for each in self.world.voters() if each.is_up and each.host.backups.fetches]

    def source_of(self, shard):
        fetches = {host: self.cluster.host(host).backups.fetches.values() for host in self.sources()}
        return next(host for host in fetches if any(shard in each.snapshots for each in fetches[host]))


class Sink:
    def begin(self, *_):
        self.values, self.chunks = [], []

    def write(self, chunk):
        self.chunks.append(chunk)

    def discard_shard(self):
        self.chunks = []

    def commit_shard(self):
        snapshot = StagedSnapshot()
        for number, chunk in enumerate(self.chunks):
            snapshot.add(number, chunk)
        self.values.append([stored.value for stored in snapshot.decode()[1].values()])
        self.chunks = []

    def finish(self):
        return self.values


def flush(scenario):
    """Flush every host's state, so that an unpinned snapshot would include the latest transaction."""
    scenario.cluster.run(seconds=0.1)
    for process in scenario.world.voters():
        if process.is_up:
            process.host.flusher.want()
    scenario.cluster.run(seconds=0.5)


def test_transactions_continue_during_the_download_and_stay_out_of_the_backup(monkeypatch):
    monkeypatch.setattr(cut, "READS_IN_FLIGHT_MAX", 1)
    scenario = Scenario()
    scenario.transact()
    scenario.keep_transacting()
    first, second = scenario.back_up(lambda: flush(scenario))
    assert first == second
    assert int(first[0]) < int(scenario.cluster.read(scenario.keys[1]))
    assert (scenario.restarts, scenario.sources()) == (0, [])


def test_a_backup_restarts_when_the_cluster_runs_its_first_transaction():
    scenario = Scenario()
    assert (scenario.back_up(scenario.transact), scenario.restarts) == ([[b"0"], [b"0"]], 1)


@pytest.mark.parametrize("is_busy", [False, True])
def test_a_lost_pin_restarts_the_backup_only_if_transactions_ran_since(is_busy):
    scenario = Scenario()
    scenario.transact()

    def crash_the_source():
        if not scenario.restarts:
            if is_busy:
                scenario.transact()
                flush(scenario)
            scenario.cluster.crash(scenario.source_of(2))

    assert (scenario.back_up(crash_the_source), scenario.restarts) == ([[b"%d" % is_busy]] * 2, is_busy)


@pytest.mark.parametrize(("flush_us", "restarts"), [(3_000_000, 0), (1000 * PAUSE_MS_MAX + 3_000_000, 1)])
def test_a_pin_waits_for_a_slow_flush_but_not_for_ever(flush_us, restarts):
    scenario = Scenario()
    scenario.transact()
    for process in scenario.world.voters():
        process.disk.hang(log=False, state=True)
        scenario.world.agenda.after(flush_us, process.disk.release)
    assert (scenario.back_up(), scenario.restarts) == ([[b"0"], [b"0"]], restarts)


def test_a_backup_fails_if_transactions_continue_despite_the_pause(monkeypatch):
    scenario, pin = Scenario(), cut._pin
    scenario.transact()
    monkeypatch.setattr(backup, "PAUSES_MS", [200] * len(PAUSES_MS))
    monkeypatch.setattr(cut, "_pin", lambda *arguments: scenario.transact() or pin(*arguments))
    with pytest.raises(Unavailable, match=r"no consistent backup after 6 attempts \(transactions continued"):
        scenario.back_up()
    assert not scenario.sources()


def test_only_a_complete_and_consistent_backup_sets_the_metric():
    scenario = Scenario()

    def reported():
        families = {each.name: each for each in _of_processes(scenario.view().processes, 0)}
        return [sample.value for sample in families["shardraft_last_backup_timestamp_seconds"].samples]

    class FullDisk(Sink):
        def finish(self):
            raise OSError("full")

    with pytest.raises(OSError, match="full"):
        scenario.admin.run(back_up(scenario.endpoints, FullDisk(), 5_000_000, stale=False))
    scenario.admin.run(back_up(scenario.endpoints, Sink(), 6_000_000, stale=True))
    assert reported() == []
    scenario.admin.run(back_up(scenario.endpoints, Sink(), 7_000_000, stale=False))
    assert reported() == [7, 7, 7]


def test_a_pause_delays_only_cross_shard_writes_and_expires():
    scenario = Scenario()
    with pytest.raises(InvalidArgument, match="at most"):
        scenario.admin.run(request_one(scenario.endpoints[0], PauseRequest(0, PAUSE_MS_MAX + 1), RecoveryReply))
    scenario.admin.run(request_all(scenario.endpoints, PauseRequest(0, 2_000)))
    SimAdmin(scenario.world, scenario.endpoints).run(request_all(scenario.endpoints, PauseRequest(0, 0)))
    call = scenario.start()
    scenario.cluster.run(seconds=1)
    scenario.cluster.write(scenario.keys[0], b"plain")
    assert not call.done
    scenario.cluster.run(seconds=1.5)
    assert (call.done, call.error) == (True, None)


def test_a_stale_backup_causes_a_warning():
    scenario = Scenario()
    scenario.transact()
    scenario.back_up(stale=True)
    assert STALE_WARNING in scenario.messages


def with_one_shard_at_risk(shard):
    """Return a scenario in which only ``shard`` needs hosts 2 and 3. The other shard's only voter is on host 1."""
    scenario = Scenario()
    for host in (2, 3):
        scenario.cluster.change_members(remove=host, shard=3 - shard)
    scenario.cluster.answer(scenario.cluster.transfer(2, shard))
    scenario.transact()
    scenario.cluster.run(seconds=1)
    return scenario


@drill("transactions-stuck")
def test_health_and_metrics_name_the_shard_that_a_stuck_transaction_waits_for():
    scenario = with_one_shard_at_risk(1)
    call, table = scenario.start(), scenario.cluster.host(1).replicas[2].machine.transactions
    scenario.step_until(lambda: table.holds)
    scenario.cluster.crash(2, 3)
    scenario.cluster.run(seconds=STUCK_US / 1e6 - 1)
    assert not scenario.findings("transactions-stuck")
    scenario.cluster.run(seconds=2.5)
    findings, wait = partial(scenario.findings, "transactions-stuck"), scenario.cluster.run_until
    finding = reported(findings, "transactions-stuck", remedy="repair the shard that they wait for", wait=wait)
    assert finding.shards == (1,)
    assert finding.reason.endswith("keys in shard 2 for up to 6 s, waiting for shard 1, which has no leader")
    samples = [each for family in _of_processes(scenario.view().hosts, 0) for each in family.samples]
    metrics = {(each.name, each.labels.get("shard")): int(each.value) for each in samples}
    assert metrics["shardraft_transactions_stuck", "2"] == 1
    assert metrics["shardraft_transactions_waiting_seconds", "1"] == 6
    scenario.cluster.restart(2)
    scenario.cluster.wait(call)
    assert call.error is None
    scenario.cluster.run(seconds=1)  # Let the operator reconnect to the restarted host.
    cleared(findings, "transactions-stuck", wait=wait)
    assert [scenario.cluster.read(key) for key in scenario.keys] == [b"1", b"1"]


@pytest.mark.replaces_code
@pytest.mark.parametrize("received", range(3))
@pytest.mark.parametrize("is_answered", [False, True])
@pytest.mark.parametrize("shard", [1, 2])
@pytest.mark.heavy
def test_recovery_frees_all_keys_and_applies_nothing_twice(shard, is_answered, received):
    """The survivor gets only the first ``received`` entries of a transaction that the healthy shard applies."""
    scenario = with_one_shard_at_risk(shard)
    cluster, survivor = scenario.cluster, scenario.cluster.host(1)
    healthy, replica = survivor.replicas[3 - shard].machine, survivor.voters[shard]
    revision, last_index, step = healthy.revision, replica.log.last_index + received, survivor._peer_message
    scenario.world.invariants = Aftermath(scenario.world)

    def step_unless_lost(host, message, now_us):
        if not (getattr(message, "entries", None) and replica.log.last_index >= last_index):
            step(host, message, now_us)

    survivor._peer_message = step_unless_lost
    call = scenario.start()
    scenario.step_until(lambda: healthy.revision > revision)
    if is_answered:
        cluster.run(seconds=0.5)
        assert call.done
    cluster.crash(2, 3)
    cluster.run(seconds=3)
    events = []
    scenario.admin.run(recover(scenario.endpoints, [2, 3], 1_800_000_000_000_000, on_progress=events.append))
    assert TRANSACTIONS_WARNING in [each.message for each in events]
    cluster.run(seconds=5)
    assert call.done
    assert call.error is None or call.error.applied == "unknown"
    assert healthy.revision == revision + 1
    for each in survivor.replicas.values():
        table = each.machine.transactions
        assert table.records == table.holds == table.receipts == {}
    scenario.transact()


def test_backup_progress_numbers_shards_by_position_not_by_id():
    scenario = Scenario(splits=True)
    scenario.cluster.split(1, (100).to_bytes(2, "big"))
    scenario.cluster.settle()
    scenario.back_up()
    saved = [each.partition(":")[0] for each in scenario.messages if "B from" in each]
    assert saved == ["shard 1 (1 of 3)", "shard 3 (2 of 3)", "shard 2 (3 of 3)"]
