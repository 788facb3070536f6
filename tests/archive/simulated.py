"""Runs the real archiver against a simulated cluster, in simulated time, with real files."""

from concurrent.futures import Future

import attrs

from shardraft.admin.procedure import Sleep
from shardraft.archive.eras import DateClock
from shardraft.archive.segments import Page
from shardraft.archiving.archiver import Archiver, ArchiverOptions, Machinery
from shardraft.archiving.directory import ArchiveDirectory
from shardraft.archiving.replay import write_backup
from shardraft.archiving.timeline import Timeline
from shardraft.sim.codec import PlainCodec
from shardraft.sim.operators.procedures import SimAdmin
from shardraft.storage.backup_file import BackupFile
from shardraft.types import INTEGER_MAX
from tests.archive.scripted import START_US, ScriptedArchive
from tests.sim.cluster import Cluster

DRIFT_US = 50_000
"""The clocks of the simulated hosts drift."""


class SimulatedArchive:
    def __init__(self, folder, monkeypatch, seed=1):
        monkeypatch.setattr("shardraft.archiving.replay.CapnpBatchCodec", PlainCodec)
        monkeypatch.setattr("shardraft.platform.durable.sync", lambda descriptor: None)
        self.path, self.log, self.clock_error_us = folder / "archive", [], 0
        self.statuses = []
        self.cluster = Cluster(hosts=1, shards=2, seed=seed)
        self.cluster.settle()
        self.states = [(0, 0, {})]
        """Each state of the cluster, after the earliest and the latest true date at which it began."""
        self.archiver = None
        self._world = self.cluster.world
        self._endpoints = [each.endpoint for each in self._world.voters()]
        self._admin = SimAdmin(self._world, self._endpoints)
        # The simulator's snapshots have another format, so backups are replayed from a second, flawless archive.
        self._flawless = ScriptedArchive(folder / "flawless", shard_map=self._world.shard_map)
        self._backups = 0

    @property
    def true_us(self):
        return START_US + self._world.agenda.now_us

    @property
    def exported_us(self):
        gauges = self.cluster.host(1).archivers._outbox.counters.storage_gauges
        return gauges.get("archived_timestamp_seconds", 0) * 1_000_000

    def warnings(self):
        return [line for line in self.log if line.startswith("warning")]

    def start(self, **options):
        self.kill()
        clock = DateClock(lambda: self.true_us + self.clock_error_us, lambda: self._world.agenda.now_us)
        machinery = Machinery(clock, self._back_up, self._submit, self.log.append, self.statuses.append)
        directory = ArchiveDirectory(self.path, self.log.append)
        self.archiver = Archiver(directory, self._endpoints, ArchiverOptions(**options), machinery)
        self._job, self._procedure = None, self.archiver.run()
        self._effect = next(self._procedure)

    def kill(self):
        if self.archiver is not None:
            self.archiver.directory.close()
            self.archiver = None

    def once(self, **options):
        self.start(once=True, **options)
        self.run(60)
        assert self.archiver is None, "the single run has not ended"

    def run(self, seconds):
        """Let time pass. The archiver stops between two effects, wherever that is in a round."""
        if self.archiver is None:
            self.cluster.run(seconds=seconds)
        else:
            self._admin.run(self._steps(self.true_us + round(seconds * 1e6)))

    def run_until(self, condition, seconds_max):
        until_us = self.true_us + seconds_max * 1_000_000
        while not condition():
            assert self.true_us < until_us, self.log
            self.run(1)

    def write(self, key, value):
        before_us = self.true_us
        self.cluster.write(key, value)
        self.states.append((before_us, self.true_us, self.states[-1][2] | {key: value}))

    def restore(self, at_us):
        """Return the state at ``at_us`` and its uncertainty, or None if the archive refuses that time."""
        timeline = Timeline(self.path)
        chain = timeline.verified_chain(at_us)
        if chain is None:
            return None
        backup, uncertainty_us, _ = write_backup(timeline, chain, at_us, BackupFile(self.path.parent / "restored"))
        return {key: value for key, value, _ in backup.items()}, uncertainty_us

    def accepts(self, at_us):
        """Return whether the archive accepts ``at_us``, and check that it then gives the true state."""
        restored = self.restore(at_us)
        if restored is None:
            return False
        state, uncertainty_us = restored
        margin_us = uncertainty_us + DRIFT_US
        ends_us = [latest_us for _, latest_us, _ in self.states[1:]] + [INTEGER_MAX]
        possible = [
            each
            for (start_us, _, each), end_us in zip(self.states, ends_us, strict=True)
            if start_us <= at_us + margin_us and at_us - margin_us <= end_us
        ]
        assert state in possible, self.log
        return True

    def _steps(self, until_us):
        while self.true_us < until_us:
            if self._job is not None and isinstance(self._effect, Sleep) and self._effect.duration_us:
                (function, future), self._job = self._job, None
                try:
                    future.set_result(function())
                except Exception as error:
                    future.set_exception(error)
            try:
                try:
                    value = yield self._effect
                except Exception as error:
                    self._effect = self._procedure.throw(error)
                else:
                    self._effect = self._procedure.send(value)
            except StopIteration:
                self.kill()
                return

    def _submit(self, function):
        self._job = function, Future()
        return self._job[1]

    def _back_up(self, path, on_step):
        flawless = self._flawless
        for shard, index in flawless.indexes.items():
            for entry in self._world.invariants.committed_entries(shard, index + 1, INTEGER_MAX):
                flawless.pages.append(Page(shard, entry.index, entry.index, 0, 0, 0, entry.encoded))
                flawless.indexes[shard] = entry.index
        self._backups += 1
        flawless.end_round(self._backups)
        backup = flawless.backup(self._backups)
        return attrs.evolve(backup, path=backup.path.rename(path))
