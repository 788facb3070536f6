"""Interleavings of two-phase commit that random faults rarely produce.

Each scenario ends with the checks of ``--transactions``. ``test_transactions`` runs them on the real source tree.
``tests/planted`` runs them on patched trees with a bug, which contain no tests, so this file imports nothing from
``tests``.
"""

from functools import partial
from itertools import count
from unittest.mock import patch

import attrs

from shardraft.config import Limits
from shardraft.errors import Conflict
from shardraft.host.events import PeerDisconnected, PeerFrameReceived
from shardraft.host.transactions.messages import TryPrepare, Vote, decode_items, encode_item
from shardraft.kv.commands import ABSENT, ANY_REVISION, KEEP, PUT, PUT_EXPIRING, with_ttl
from shardraft.kv.transactions.steps import Apply, Begin, OpenList, Prepare, TransactionKind
from shardraft.requests import CompactRequest, Consistency
from shardraft.sim.checks.transactions import TransactionHistory
from shardraft.sim.faults.transactions import carries
from shardraft.sim.network import LinkQuality
from shardraft.sim.operators.backups import BackupOperator
from shardraft_router.core import RouterLimits
from shardraft_router.core.calls import PageCall
from tests.sim.cluster import Cluster

SCENARIOS = {}
UNSTAGED = "_unstaged"
PARTICIPANT_HOST = 4


def scenario(function, shards=2):
    SCENARIOS[function.__name__] = lambda seed: function(Scene(seed, "split" in function.__name__, shards))
    return function


def scenario_also_unstaged(function, shards=2):
    """Also run the scenario with records that are not staged. A new leader may inherit those from an old log."""

    def run(seed):
        initialize = Begin.__init__

        def unstaged(step, batch, shards, kind, has_lock_point):
            kind = kind if kind is TransactionKind.READ else TransactionKind.UNSTAGED
            initialize(step, batch, shards, kind, has_lock_point)

        with patch.object(Begin, "__init__", unstaged):
            SCENARIOS[function.__name__](seed)

    SCENARIOS[function.__name__ + UNSTAGED] = run
    return scenario(function, shards)


class Scene:
    """Key ``a`` is in shard 1, which coordinates, and ``b`` in shard 2.

    The leader of shard 2 has no replica of shard 1, so all steps cross the network, where they can be intercepted.
    """

    def __init__(self, seed, splits, shards=2):
        cluster = self.cluster = Cluster(shards=shards, spares=1, seed=seed, splits=splits)
        world = self.world = cluster.world
        cluster.settle()
        cluster.change_members(add=PARTICIPANT_HOST, shard=2)
        cluster.answer(cluster.transfer(PARTICIPANT_HOST, 2))
        self.a, self.b = self.key_in(1), self.key_in(2)
        oracles = {shard: world.invariants.oracle(shard) for shard in range(1, shards + 1)}
        self.history = TransactionHistory(world.shard_map, oracles, b"txn-")
        world.split_listeners.append(
            lambda parent, child: self.history.add_child(world.shard_map, world.invariants.oracle(child))
        )
        self.client = self.add_client()
        self.calls = []
        self.dropped = set()
        self.sent = []
        world.step_filters.append(self._filter)
        self.wait(self.get(self.a), self.get(self.b))

    def key_in(self, shard):
        keys = (b"txn-%d" % number for number in count())
        return next(key for key in keys if self.world.shard_map.locate(key)[0].shard == shard)

    def add_client(self, **limits):
        return self.world.add_client(RouterLimits(**limits), lambda call: call.waiter and call.waiter())

    def _filter(self, message, send):
        self.sent.append(message)
        return not any(carries(message, kind) for kind in self.dropped)

    def first(self, kind):
        """Wait for the first message of this kind, and return it."""
        self.cluster.run_until(lambda: any(carries(message, kind) for message in self.sent))
        return next(message for message in self.sent if carries(message, kind))

    def deliver(self, message):
        self.world.leader_of(message.shard).take(PeerFrameReceived, message.from_host, (message,))

    def bystander(self):
        """Return a host that is a follower in both shards."""
        return self.cluster.followers(1)[0]

    def compact(self, host):
        """Flush shard 2 and truncate its log."""
        self.world.run(0.1)
        self.cluster.answer(
            self.world.operator.send(self.cluster.process(host), lambda number: CompactRequest(number, 2, 5_000))
        )

    def isolate_at_first_apply(self):
        """Isolate the coordinator when it sends ``Apply``, so that its followers receive nothing of that turn."""
        leader = self.cluster.leader(1)

        def isolate(message, send):
            if message.from_host == leader and carries(message, Apply):
                self.world.agenda.after(0, self.cluster.isolate, leader)
            return True

        self.world.step_filters.insert(0, isolate)

    def write(self, *keys, conditions=(), ttl_ms=0, seconds=8.0, client=None):
        """Start an atomic batch that puts ``keys``."""
        client, attempt = client or self.client, self.history.begin("batch")
        attempt.puts, attempt.reads = list(keys), dict(conditions)
        kind, value = (PUT_EXPIRING, with_ttl(ttl_ms, attempt.value)) if ttl_ms else (PUT, attempt.value)
        operations = [(kind, key, value, attempt.reads.get(key, ANY_REVISION)) for key in keys]
        operations += [(KEEP, key, b"", revision) for key, revision in attempt.reads.items() if key not in keys]
        call = client.core.write_atomic(operations, client.clock.now_us() + int(seconds * 1e6))
        return self._start(client, call, partial(self._written, attempt, call, operations))

    def _written(self, attempt, call, operations):
        if isinstance(call.error, Conflict):
            self.history.end_with_conflict(attempt, operations[call.conflict_at][1], call.error.found_revision)
        else:
            self.history.end(attempt, call.error.applied if call.error else "yes")

    def get(self, key):
        attempt = self.history.begin("get")
        call = self.client.core.read(key, Consistency.LINEARIZABLE, self.client.clock.now_us() + 8_000_000)
        return self._start(self.client, call, partial(self._read, attempt, call, key))

    def _read(self, attempt, call, key):
        assert call.error is None, call.error
        self.history.read(attempt, key, call.revisions[0], call.values[0])
        self.history.end(attempt, "yes")

    def scan(self, key):
        """Scan the shard of ``key``, which has no other keys."""
        attempt, span = self.history.begin("scan"), self.world.shard_map.locate(key)[0].key_range
        page = PageCall(
            span.start, span.end, 9, False, Consistency.LINEARIZABLE, self.client.clock.now_us() + 8_000_000
        )
        self.client.core.submit_page(page)
        return self._start(self.client, page, partial(self._scanned, attempt, page, key))

    def _scanned(self, attempt, page, key):
        assert page.error is None, page.error
        rows = zip(page.found_revisions, page.found_values, strict=True)
        self.history.read(attempt, key, *next(rows, (ABSENT, None)))
        self.history.end(attempt, "yes")

    def _start(self, client, call, on_done):
        call.waiter = on_done
        self.calls.append(call)
        client.pump()
        return call

    def wait(self, *calls):
        self.cluster.wait(*calls)
        return calls[0]

    def check(self):
        """Heal, let everything finish, and check the history."""
        self.cluster.heal()
        self.wait(*self.calls)
        for _ in range(50):
            self.world.run(0.1)
            if not (unfinished := self.world.unfinished_transactions()):
                break
        self.history.check_serializable(is_complete=not unfinished)
        if unfinished:
            raise self.world.failure(f"transaction progress: {unfinished}")


def guard_changes(scene, ttl_ms, change):
    """A write of ``b`` is guarded by ``a``, as by a lease. It must not apply after ``a`` was seen to change."""
    revision = scene.wait(scene.write(scene.a, ttl_ms=ttl_ms)).revisions[0]
    scene.dropped = {Prepare}
    guarded = scene.write(scene.b, conditions={scene.a: revision})
    scene.first(Prepare)
    change()
    scene.world.run(0.5)
    scene.wait(scene.get(scene.a))
    scene.wait(scene.get(scene.b))
    scene.check()
    assert guarded.error is None
    scene.world.run(0.5)
    if scene.wait(scene.get(scene.a)).revisions[0] == revision:
        raise scene.world.failure("the guard never expires or changes after its hold has ended")


@scenario
def plain_write_meets_an_update(scene):
    scene.dropped = {Vote}
    scene.write(scene.a, scene.b, conditions={scene.b: ABSENT})
    scene.first(Vote)
    plain = scene.write(scene.b)
    scene.world.run(0.2)
    scene.check()
    assert plain.error is None


@scenario
def guard_expires_while_held(scene):
    guard_changes(scene, 100, lambda: None)


@scenario
def guard_is_overwritten_while_held(scene):
    guard_changes(scene, 0, partial(scene.write, scene.a))


@scenario
def condition_meets_a_half_applied_transaction(scene):
    scene.wait(scene.write(scene.b))
    scene.dropped = {Apply}
    scene.write(scene.a, scene.b)
    scene.first(Apply)
    scene.wait(scene.get(scene.a))
    conditional = scene.write(scene.a, conditions={scene.b: ABSENT})
    scene.world.run(0.3)
    scene.check()
    assert isinstance(conditional.error, Conflict)


@scenario
def scan_meets_a_key_that_is_being_created(scene):
    scene.dropped = {Apply}
    scene.write(scene.a, scene.b)
    scene.first(Apply)
    scene.wait(scene.get(scene.a))
    page = scene.scan(scene.b)
    scene.world.run(0.3)
    scene.check()
    assert len(page.found_keys) == 1


@scenario
def delayed_write_arrives_after_its_retry_was_refused(scene):
    client = scene.add_client(silence_ms_max=200)
    scene.wait(scene.write(scene.b, client=client))
    scene.dropped = {Apply}
    scene.write(scene.a, scene.b)
    scene.world.run(1.2)  # Let the hold become so old that writes are rejected immediately.
    scene.world.network.special[client.node, PARTICIPANT_HOST] = LinkQuality(delay_us=2_500_000)
    delayed = scene.write(scene.b, client=client, seconds=1.8)
    scene.world.network.special.clear()
    scene.wait(delayed)
    scene.dropped = set()
    scene.world.run(1.0)
    scene.check()
    assert delayed.error.applied == "unknown"


@scenario_also_unstaged
def coordinator_is_isolated_as_it_sends_apply(scene):
    scene.isolate_at_first_apply()
    scene.write(scene.a, scene.b, seconds=0.2)
    scene.deliver(scene.first(Apply))
    scene.dropped = {Vote}  # To the next leader, the participant seems to be down.
    scene.world.run(4.0)
    scene.check()


def outdated_conflict(scene):
    """Return a call and an undelivered vote against it, for a condition that was false then and is true now."""
    scene.wait(scene.write(scene.b))
    scene.dropped = {Vote}
    call = scene.write(scene.a, scene.b, conditions={scene.b: ABSENT})
    vote = scene.first(Vote)
    scene.world.run(0.2)  # The vote may precede ``Begin``.
    scene.wait(scene.cluster.delete(scene.b))
    return call, vote


@scenario_also_unstaged
def abort_is_lost_with_its_leader(scene):
    call, vote = outdated_conflict(scene)
    leader = scene.cluster.leader(1)
    scene.cluster.isolate(leader)
    scene.deliver(vote)
    scene.dropped = set()
    scene.cluster.elect_other_than(leader)
    scene.check()
    assert call.error is None


@scenario_also_unstaged
def new_leader_aborts_behind_a_commit(scene):
    call, vote = outdated_conflict(scene)
    leader = scene.cluster.leader(1)
    scene.isolate_at_first_apply()
    scene.dropped = {Apply}
    scene.world.on_elected = lambda process: scene.deliver(vote)
    scene.cluster.elect_other_than(leader)
    scene.world.run(0.3)
    scene.check()
    assert call.error is None


@scenario
def retry_meets_its_open_transaction(scene):
    scene.dropped = {Apply}
    call = scene.write(scene.a, scene.b)
    scene.first(Apply)
    scene.cluster.transfer(scene.cluster.followers(1)[0], 1)
    scene.world.run(0.5)
    scene.check()
    assert call.error is None


@scenario
def open_list_is_lost_after_an_abort(scene):
    scene.dropped = {Vote, OpenList}
    scene.write(scene.a, scene.b, seconds=0.2)
    scene.world.run(2.0)
    assert scene.world.unfinished_transactions().startswith("shard 2 still has 0 records, 1 holds")
    scene.check()


def repeat_steps(scene, steps):
    scene.world.run(0.5)  # Let the participant's last request for the open list pass.
    for message in steps:
        scene.deliver(message)
        scene.world.run(0.1)
    scene.check()


def finished_transaction(scene):
    """Run a transaction until both shards have discarded its state. Returns its ``Prepare`` and ``Apply`` messages."""
    scene.wait(scene.write(scene.a, scene.b))
    scene.cluster.run_until(lambda: not scene.world.unfinished_transactions())
    return [scene.first(Prepare), scene.first(Apply)]


@scenario
def steps_are_repeated_after_the_end(scene):
    repeat_steps(scene, finished_transaction(scene))


@scenario
def coordinator_lists_a_finished_transaction_again(scene):
    """Replay the messages of a coordinator that lost its ``End`` entry in a forced recovery."""
    steps = finished_transaction(scene)
    scene.wait(scene.write(scene.a, scene.b))
    scene.sent, scene.dropped = [], {OpenList}
    message = scene.first(OpenList)
    revived = attrs.evolve(decode_items(message.payload)[0], numbers=(decode_items(steps[1].payload)[0].number,))
    repeat_steps(scene, [attrs.evolve(message, payload=encode_item(revived)), *steps])


@scenario
def apply_is_delayed_for_seconds(scene):
    scene.dropped = {Apply}
    call = scene.write(scene.a, scene.b)
    scene.world.run(3.0)
    scene.check()
    assert call.error is None


@scenario
def follower_restarts_with_a_flushed_hold(scene):
    scene.dropped = {Apply}
    scene.write(scene.a, scene.b)
    scene.first(Apply)
    follower = scene.bystander()
    scene.compact(follower)
    scene.cluster.crash(follower)
    scene.cluster.restart(follower)
    scene.world.run(0.5)
    scene.check()
    scene.cluster.settle()


@scenario
def follower_receives_a_hold_in_a_snapshot(scene):
    follower = scene.bystander()
    scene.cluster.crash(follower)
    scene.dropped = {Apply}
    scene.write(scene.a, scene.b)
    scene.world.run(3.0)
    scene.compact(PARTICIPANT_HOST)
    installed = scene.world.snapshots_installed
    scene.cluster.restart(follower)
    scene.cluster.run_until(lambda: scene.world.snapshots_installed > installed)
    scene.check()
    scene.cluster.settle()


def finish_backup(scene, backups):
    scene.world.run(4.0)
    scene.check()
    scene.cluster.run_until(lambda: backups.client is None)
    assert backups.check() == 1


@scenario
def backup_meets_a_half_applied_transaction(scene):
    scene.dropped = {Apply}
    scene.write(scene.a, scene.b)
    scene.first(Apply)
    backups = BackupOperator(scene.world, scene.history)
    backups.begin()
    finish_backup(scene, backups)


@scenario
def pause_of_a_backup_expires(scene):
    """The backup's link is so slow that its pause of transactions ends after it read the shards but before it pins
    them.
    """
    finished_transaction(scene)
    backups = BackupOperator(scene.world, scene.history)
    backups.begin()
    transactions = scene.cluster.host(scene.cluster.leader(1)).transactions
    while not transactions._paused_until_us:
        assert backups.client is not None, "the backup ended without a pause"
        scene.world.run(0.0001)
    for host in scene.world.processes:
        scene.world.network.special[backups.client.node, host] = LinkQuality(delay_us=450_000)
    scene.dropped = {Apply}
    scene.write(scene.a, scene.b)
    finish_backup(scene, backups)


def split_before(scene, step):
    """Request a split of shard 2 that moves key ``b`` to a child, while a transaction waits for the message
    ``step``.
    """
    cluster = scene.cluster
    scene.dropped.add(step)
    call = scene.write(scene.a, scene.b)
    scene.first(step)
    scene.world.splitter.split(2, scene.world.shard_map.routing_key(scene.b)[:2])
    cluster.run(seconds=0.6)
    scene.dropped.clear()
    scene.wait(call)
    if call.error is not None or cluster.read(scene.a) != cluster.read(scene.b):
        raise scene.world.failure(f"a split broke a transaction: {call.error or 'it is applied in part'}")


@scenario
def a_split_overtakes_prepare(scene):
    split_before(scene, Prepare)


@scenario
def a_split_meets_a_hold(scene):
    split_before(scene, Apply)


def hold_b(scene):
    """Start a batch that holds ``b``, and reaches shard 3 only once the returned list is cleared."""
    withheld = [Prepare]
    scene.world.step_filters.append(
        lambda message, send: not (withheld and message.from_shard == 2 and carries(message, Prepare))
    )
    scene.write(scene.b, scene.key_in(3))
    scene.first(Prepare)
    return withheld


@partial(scenario_also_unstaged, shards=3)
def new_leader_inherits_a_hold_in_a_later_shard(scene):
    withheld = hold_b(scene)
    scene.dropped = {TryPrepare}
    scene.write(scene.a, scene.b, scene.key_in(3))
    scene.world.run(0.15)
    scene.cluster.answer(scene.cluster.transfer(scene.bystander(), 1))
    scene.dropped = set()
    withheld.clear()
    scene.check()
    if any(process.host.transactions.aborted for process in scene.world.voters()):
        raise scene.world.failure("transaction progress: two batches waited for each other until one was aborted")


@partial(scenario, shards=3)
def blocked_transaction_keeps_its_place(scene):
    withheld = hold_b(scene)
    blocked = scene.write(scene.a, scene.b, scene.key_in(3))
    scene.world.run(0.3)
    later = scene.write(scene.b, scene.key_in(3), client=scene.add_client())
    scene.world.run(0.1)
    withheld.clear()
    scene.check()
    if later.revisions[0] < blocked.revisions[1]:
        raise scene.world.failure("transaction progress: a later batch overtook one that was blocked")


@partial(scenario, shards=3)
def snapshot_read_exceeds_the_share_of_a_shard(scene):
    value = bytes(Limits().page_bytes_max // 5)
    large = [b"{%s}/%d" % (scene.b, number) for number in range(4)]
    for key in large:
        scene.cluster.write(key, value)
    read = scene.client.core.read_snapshot([scene.a, *large, scene.key_in(3)], scene.client.clock.now_us() + 8_000_000)
    scene.client.pump()
    if scene.wait(read).error is not None or list(read.values) != [None, *[value] * 4, None]:
        raise scene.world.failure(f"transaction progress: a snapshot read that fits one reply failed: {read.error}")
    scene.check()


@scenario
def new_leader_gets_an_outdated_refusal_after_apply(scene):
    call, vote = outdated_conflict(scene)
    leader = scene.cluster.leader(1)
    scene.isolate_at_first_apply()
    scene.dropped = set()
    scene.deliver(scene.first(Apply))
    scene.dropped = {Vote}
    scene.cluster.elect_other_than(leader)
    scene.world.run(0.1)
    scene.deliver(vote)
    scene.world.run(0.3)
    scene.check()
    assert call.error is None


def deliver_at(scene, host, kind):
    """Deliver all messages of this kind so far to ``host``, which need not lead any more."""
    for message in [each for each in scene.sent if carries(each, kind)]:
        scene.cluster.process(host).take(PeerFrameReceived, message.from_host, (message,))
    scene.world.run(0.02)


@scenario
def deposed_leader_prepares_after_a_refusal(scene):
    scene.dropped = {Prepare, OpenList}
    scene.write(scene.a, scene.b, seconds=0.02)
    prepare, leader = scene.first(Prepare), scene.cluster.leader(1)
    scene.world.run(0.03)
    scene.cluster.isolate(leader)
    for host in scene.cluster.followers(1):
        scene.cluster.process(host).take(PeerDisconnected, leader)  # They need not wait for an election timeout.
    scene.first(Vote)
    scene.world.run(0.02)
    assert scene.cluster.leads(leader)
    scene.sent = []
    scene.deliver(prepare)
    scene.first(Vote)
    deliver_at(scene, leader, Vote)
    deliver_at(scene, PARTICIPANT_HOST, Apply)
    scene.check()


@scenario
def begin_is_lost_after_all_votes(scene):
    finished_transaction(scene)
    leader = scene.cluster.leader(1)
    scene.cluster.cut_one_way(leader, *scene.cluster.followers(1))
    scene.write(scene.a, scene.b, seconds=0.1)
    scene.cluster.elect_other_than(leader)
    scene.world.run(0.3)
    scene.check()


@scenario
def new_leader_reaches_the_indexes_of_lost_begins(scene):
    """Each lost ``Begin`` leaves a hold on another key. None may vouch for a later batch whose condition is false."""
    finished_transaction(scene)
    leader = scene.cluster.leader(1)
    scene.cluster.cut_one_way(leader, *scene.cluster.followers(1))
    scene.dropped = {OpenList}
    for number in range(24):
        scene.write(*[b"{%s}%d" % (key, number) for key in (scene.a, scene.b)], seconds=0.1)
        scene.world.run(0.002)
    scene.cluster.elect_other_than(leader)
    scene.wait(scene.write(scene.a, scene.b, conditions={scene.b: ABSENT}))
    scene.check()


@scenario
def new_leader_gets_all_votes_behind_an_abort(scene):
    _, conflict = outdated_conflict(scene)
    scene.world.run(0.3)
    prepared, leader = [each for each in scene.sent if carries(each, Vote)][-1], scene.cluster.leader(1)
    for host in scene.cluster.followers(1):
        scene.cluster.cut_one_way(host, leader)
    scene.deliver(conflict)
    scene.world.on_elected = lambda process: scene.deliver(prepared)
    scene.cluster.elect_other_than(leader)
    scene.world.run(0.3)
    scene.check()
