"""Backups over connections that break (docs/protocol/backups.md, "Broken connections")."""

import pytest

from shardraft.admin.backup import back_up
from shardraft.admin.downloads import RESUMPTIONS_MAX, SOURCE_WAIT_US_MAX
from shardraft.admin.procedure import Receive
from shardraft.errors import Unavailable
from shardraft.requests.recovery import RESUME_US_MAX
from shardraft.sim.network import both_ways
from tests.admin.test_transactions import Scenario, Sink, flush

pytestmark = pytest.mark.heavy


class Breaking(Scenario):
    """Shards of several chunks. With ``is_pinned``, only the pinned snapshots are consistent once a chunk is saved."""

    def __init__(self, *, is_pinned=True):
        super().__init__()
        self.node = self.world.clients[-1].node
        self.cluster.wait(*[self.cluster.put(b"big%d" % number, bytes(3_000)) for number in range(24)])
        self.is_pinned = is_pinned
        self.chunks = self.discarded = 0
        if is_pinned:
            self.transact()

    def disconnect(self, seconds, hosts=(1, 2, 3)):
        directions = both_ways([self.node], hosts)
        self.world.cut(directions)
        self.world.agenda.after(int(seconds * 1e6), self.world.uncut, directions)

    def back_up(self, faults, **options):
        """Take a backup, and call ``faults[n]`` after its nth chunk. Returns the values that transactions wrote."""
        scenario = self

        class CountingSink(Sink):
            def discard_shard(self):
                scenario.discarded += len(self.chunks)
                super().discard_shard()

        def on_progress(event):
            self.messages.append(event.message)
            if event.size_bytes:
                self.chunks += 1
                if self.chunks == 1 and self.is_pinned:
                    self.transact()
                    flush(self)
                faults.get(self.chunks, lambda: None)()

        shards = self.admin.run(
            back_up(self.endpoints, CountingSink(), 0, stale=False, on_progress=on_progress, **options)
        )
        values = [value for each in shards for value in each]
        assert values.count(bytes(3_000)) == 24
        return [value for value in values if value.isdigit()]

    @property
    def cause(self):
        [line] = [each for each in self.messages if each.startswith("starting again")]
        return line

    def intercept(self, perform):
        """Perform the backup's effects with ``perform(effect, original)``."""
        original = self.admin._perform
        self.admin._perform = lambda effect: perform(effect, original)


@pytest.mark.parametrize("is_pinned", [False, True])
@pytest.mark.parametrize(("seconds", "chunks"), [(0.01, range(1, 200)), (25, [2, 12])])
def test_a_backup_resumes_after_each_break(is_pinned, seconds, chunks):
    scenario = Breaking(is_pinned=is_pinned)
    saved = scenario.back_up(dict.fromkeys(chunks, lambda: scenario.disconnect(seconds)))
    assert (saved, scenario.restarts, scenario.discarded) == ([b"0"] * 2 * is_pinned, 0, 0)
    scenario.cluster.run(seconds=RESUME_US_MAX / 1e6 + 5)
    assert not scenario.sources()


@pytest.mark.parametrize("is_pinned", [False, True])
def test_a_source_drops_a_saved_snapshot_before_the_backup_ends(is_pinned):
    scenario, spooled = Breaking(is_pinned=is_pinned), []

    def count_files():
        spooled.append(sum(len(each.disk.store._spooled) for each in scenario.world.voters()))

    scenario.back_up(dict.fromkeys(range(200), count_files))
    assert (spooled[-1], scenario.sources()) == (1, [])


def test_pinned_snapshots_survive_a_break_during_a_long_download_from_another_host():
    scenario = Breaking()

    def break_the_idle_connection():
        assert scenario.source_of(1) != scenario.source_of(2)
        scenario.disconnect(1, [scenario.source_of(2)])

    slow = dict.fromkeys(range(2, 8), lambda: scenario.cluster.run(seconds=7))
    assert (scenario.back_up({1: break_the_idle_connection} | slow), scenario.restarts) == ([b"0"] * 2, 0)


def test_a_lasting_break_fails_the_backup_and_blames_no_host():
    scenario = Breaking()
    with pytest.raises(Unavailable, match="the connection broke, and no host can be reached after 30 s"):
        scenario.back_up({1: lambda: scenario.disconnect(300)})
    assert not scenario.restarts


@pytest.mark.parametrize("seconds", [0.5, 5])
def test_a_backup_waits_for_its_hosts_no_longer_than_its_timeout(seconds):
    scenario = Breaking(is_pinned=False)
    began_ms = scenario.cluster.now_ms
    with pytest.raises(Unavailable, match=f"no host can be reached after {seconds} s"):
        scenario.back_up({1: lambda: scenario.cluster.crash(1, 2, 3)}, timeout_us=int(seconds * 1e6))
    assert seconds <= (scenario.cluster.now_ms - began_ms) / 1000 < seconds + 2


def test_a_dead_source_is_replaced_promptly():
    scenario = Breaking(is_pinned=False)
    began_ms = scenario.cluster.now_ms
    scenario.back_up({1: lambda: scenario.cluster.crash(scenario.source_of(1))})
    assert scenario.discarded
    assert scenario.cluster.now_ms - began_ms < SOURCE_WAIT_US_MAX / 1000 + 2_000


def test_a_stale_backup_continues_from_a_learner_when_the_last_host_dies():
    scenario = Scenario(hosts=1, learners=(1,))
    scenario.transact()
    scenario.cluster.run(seconds=1)
    began_ms = scenario.cluster.now_ms
    assert scenario.back_up(lambda: scenario.cluster.crash(1), stale=True) == [[b"0"], [b"0"]]
    assert scenario.cluster.now_ms - began_ms < SOURCE_WAIT_US_MAX / 1000 + 2_000


def test_a_consistent_backup_finishes_from_a_learner_when_no_host_returns():
    scenario = Scenario(hosts=1, learners=(1,))
    scenario.transact()
    scenario.cluster.run(seconds=1)
    assert scenario.back_up(lambda: scenario.cluster.crash(1)) == [[b"0"], [b"0"]]


def test_a_restart_of_the_source_is_named():
    scenario = Breaking()

    def restart():
        scenario.cluster.crash(source := scenario.source_of(1))
        scenario.cluster.restart(source)

    assert scenario.back_up({1: restart}) == [b"1"] * 2
    assert "this host has restarted" in scenario.cause


@pytest.mark.parametrize("losses", [RESUMPTIONS_MAX, RESUMPTIONS_MAX + 1])
@pytest.mark.replaces_code
def test_a_source_whose_chunk_never_arrives_is_replaced(losses):
    scenario, errors = Breaking(is_pinned=False), [Unavailable("the connection broke")] * losses

    def lose(effect, original):
        outcomes = original(effect)
        if (
            errors
            and isinstance(effect, Receive)
            and [getattr(each.request, "number", 0) for each in effect.sent] == [1]
        ):
            return [errors.pop()]
        return outcomes

    scenario.intercept(lose)
    scenario.back_up({})
    assert scenario.discarded == losses - RESUMPTIONS_MAX
