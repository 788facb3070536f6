"""How routers behave when a shard that they use is split, with real hosts in the simulator."""

import pytest

from shardraft.config import HostConfig, PlannerConfig
from shardraft.errors import Conflict, NotYet, TooStale
from shardraft.kv.commands import ABSENT, ANY_REVISION, PUT
from shardraft.requests import Consistency, MapRequest, ReadRequest
from shardraft.requests.reservations import ReserveRequest
from shardraft.shards.keyspace import KeyRange
from shardraft.sim.network import LinkQuality
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate
from shardraft.types import NEVER_US
from shardraft_router.core import RouterLimits
from shardraft_router.core.freshness import Demand, decode_token, encode_token
from shardraft_router.core.watches.local_replica import ReplicaOptions
from tests.sim.cluster import Cluster

QUARTER, MIDDLE, THREE_QUARTERS = b"\x01\x00", b"\x02\x00", b"\x03\x00"
CAUSAL = Demand(is_causal=True)


class Scene(Cluster):
    """One shard with learners at two tiers. A split at ``MIDDLE`` moves ``high`` and ``top``, and leaves ``low``."""

    def __init__(self):
        super().__init__(learners=(1, 1), splits=True, config=HostConfig(planner=PlannerConfig(poll_ms=50)))
        self.settle()
        self.low, self.high = self.key(QUARTER, MIDDLE), self.key(MIDDLE, THREE_QUARTERS)
        self.top = self.key(THREE_QUARTERS, b"")
        self.near, self.far = self.learners()

    def key(self, start, end):
        keys = (b"{%d}" % number for number in range(100))
        return next(key for key in keys if KeyRange(start, end).holds(self.world.shard_map.routing_key(key)))

    def router(self, **limits):
        """Return a new client that has the current map and is connected to all voter hosts."""
        client = self.world.add_client(RouterLimits(**limits))
        client.pump()
        self.run(seconds=0.1)
        return client

    def deadline(self, client):
        return client.clock.now_us() + 10_000_000

    def finish(self, client, call):
        client.pump()
        self.wait(call)
        return call

    def put_with(self, client, key, value):
        call = self.finish(client, client.core.write(PUT, key, value, ANY_REVISION, self.deadline(client)))
        assert call.error is None
        return call.revision

    def read_with(self, client, key, policy):
        return self.finish(client, client.core.read(key, policy, self.deadline(client)))

    def delay(self, client, seconds, *, replies):
        """Delay by ``seconds`` the client's requests, or with ``replies`` its replies, that are sent in the next 100
        ms.
        """
        for host in self.members():
            direction = (host, client.node) if replies else (client.node, host)
            self.world.network.special[direction] = LinkQuality(delay_us=int(seconds * 1e6))
        self.world.agenda.after(100_000, self.world.network.special.clear)

    def versions(self, key):
        shard, routing = self.world.shard_map.locate(key)
        return self.world.invariants.oracle(shard.shard).puts_of(routing)

    def ask(self, host, request_of):
        return self.answer(self.world.operator.send(self.process(host), request_of))


@pytest.fixture
def scene():
    return Scene()


# Writes.


@pytest.mark.parametrize("first_attempt", ["refused", "applied and its reply lost", "late"])
def test_a_batch_that_a_split_divides_applies_once(scene, first_attempt):
    client = scene.router()
    scene.put_with(client, b"opens the session", b"")
    if first_attempt == "refused":
        scene.split(1, MIDDLE)
    else:
        scene.delay(client, 3, replies=first_attempt != "late")
    calls = [
        client.core.write_atomic([(PUT, key + name, name, ABSENT) for key in keys], scene.deadline(client))
        for name, keys in [(b"both", (scene.low, scene.high)), (b"moved", (scene.high, scene.top))]
    ]
    client.pump()
    if first_attempt != "refused":
        scene.run(seconds=0.15)
        scene.split(1, MIDDLE)
    scene.wait(*calls)
    scene.run(seconds=3)
    assert [call.error for call in calls] == [None, None]
    assert [call.cross_shard for call in calls] == [first_attempt != "applied and its reply lost", False]
    for key, revision in zip((scene.low, scene.high), calls[0].revisions, strict=True):
        assert scene.versions(key + b"both") == [(revision, b"both")]


def test_a_conflict_of_a_divided_batch_writes_nothing(scene):
    client = scene.router()
    scene.write(scene.high, b"taken")
    scene.split(1, MIDDLE)
    writes = [(PUT, key, b"new", ABSENT) for key in (scene.low, scene.high)]
    call = scene.finish(client, client.core.write_atomic(writes, scene.deadline(client)))
    assert (type(call.error), call.conflict_at, scene.versions(scene.low)) == (Conflict, 1, [])


def test_a_session_that_was_opened_after_the_split_retries_in_the_child(scene):
    client = scene.router()
    scene.split(1, MIDDLE)
    scene.put_with(client, scene.low, b"opens the session")
    scene.delay(client, 3, replies=True)
    revision = scene.put_with(client, scene.high, b"once")
    assert scene.versions(scene.high) == [(revision, b"once")]


@pytest.mark.heavy
def test_splits_in_a_row_pause_a_writer_only_briefly(scene):
    client, pauses_ms = scene.router(), []
    for shard, boundary in [(1, QUARTER), (2, MIDDLE), (3, THREE_QUARTERS)]:
        scene.world.splitter.split(shard, boundary)
        while client.core.shard_map.shard_of(boundary).shard == shard:
            began_ms = scene.now_ms
            scene.put_with(client, scene.top, b"")
            pauses_ms.append(scene.now_ms - began_ms)
    assert max(pauses_ms) < 150


# Reads and tokens.


def test_a_later_token_is_not_answered_by_a_parent_that_missed_the_split(scene):
    scene.write(scene.high, b"old")
    reader = scene.router()
    reader.core.prefer(scene.process(scene.far).endpoint)
    scene.settle()
    scene.isolate(scene.far)
    scene.split(1, MIDDLE)
    scene.write(scene.high, b"new")
    token = scene.client().core.token(CAUSAL, [scene.high])
    assert reader.core.shard_map.epoch == 1
    assert scene.read_with(reader, scene.high, decode_token(token)).values == [b"new"]
    # The replica also refuses a request that has only the former epoch and no index.
    keys = [scene.world.shard_map.routing_key(scene.high)]
    reply = scene.ask(scene.far, lambda n: ReadRequest(n, 1, 1, 1000, Consistency.AT_LEAST, keys))
    assert isinstance(reply.error, TooStale | NotYet)


def test_a_token_for_a_child_covers_what_was_written_to_its_parent(scene):
    reader, writer = scene.router(), scene.router()
    reader.core.prefer(scene.process(scene.far).endpoint)
    scene.isolate(scene.far)
    scene.put_with(writer, scene.high, b"new")
    scene.split(1, MIDDLE)
    scene.finish(writer, writer.core.call_host(scene.process(scene.leader()).endpoint, MapRequest, NEVER_US))
    assert writer.core.shard_map.epoch == 2
    assert scene.read_with(reader, scene.high, decode_token(writer.core.token(CAUSAL, [scene.high]))).values == [b"new"]


def test_the_empty_token_without_an_epoch_covers_what_was_written_to_the_parent(scene):
    scene.write(scene.high, b"old")
    reader = scene.router()
    reader.core.prefer(scene.process(scene.far).endpoint)
    scene.settle()
    scene.isolate(scene.far)
    scene.write(scene.high, b"new")
    scene.split(1, MIDDLE)
    # A stored token of 0.1.0 has no epoch, and no index for a child that its router had not used.
    assert scene.read_with(reader, scene.high, decode_token(encode_token(b"", {}))).values == [b"new"]


def test_a_token_of_an_earlier_epoch_costs_one_linearizable_read(scene):
    client = scene.router()
    client.core.prefer(scene.process(scene.far).endpoint)
    scene.put_with(client, scene.high, b"new")
    policy = decode_token(client.core.token(CAUSAL, None), is_causal=True)
    scene.split(1, MIDDLE)
    scene.settle()
    assert scene.read_with(client, scene.high, policy).age_us is not None
    scene.isolate(scene.far)
    for each in (policy, decode_token(client.core.token(policy, [scene.high]))):
        read = scene.read_with(client, scene.high, each)
        assert (read.values, read.tier) == ([b"new"], 2)


# Watches.


def test_watches_continue_at_their_learner_and_resume_from_before_two_splits(scene):
    client = scene.router()
    client.core.prefer(scene.process(scene.far).endpoint)
    watcher = client.core.watches.open(KeyRange(), lambda: None)
    client.pump()
    scene.run(seconds=0.3)
    token, keys, written = watcher.token, (scene.low, scene.high, scene.top), []
    for shard, boundary in [(1, MIDDLE), (2, THREE_QUARTERS), (0, b"")]:
        written += [(key, scene.write(key, b"")) for key in keys]
        if shard:
            scene.split(shard, boundary)
    resumed = client.core.watches.open(KeyRange(), lambda: None, token=token)
    client.pump()
    scene.run(seconds=0.3)
    for each in (watcher, resumed):
        assert each.error is None
        assert sorted([(change.key, change.revision) for change in each.backlog]) == sorted(written)
    scene.run(seconds=2)
    assert {source.link.tier for source in client.core.watches.poller._sources.by_shard.values()} == {2}
    for shard in (1, 2):
        assert scene.host(scene.far).replicas[shard].history.pinned_above(scene.process(scene.far).clock.now_us())


def test_a_replica_in_memory_follows_splits_without_loading_again(scene):
    client = scene.router()
    for key in (scene.low, scene.high, scene.top):
        scene.write(key, b"old")
    replica = client.core.open_replica(ReplicaOptions(b"{", Demand(1_000_000), 1_000_000), lambda: None)
    client.pump()
    scene.run_until(lambda: replica.is_loaded)
    scene.split(1, MIDDLE)
    scene.split(2, THREE_QUARTERS)
    scene.write(scene.top, b"new")
    scene.run(seconds=1)
    assert replica.store.values == {scene.low: b"old", scene.high: b"old", scene.top: b"new"}
    assert [len(shard.revisions) for shard in replica.shards.values()] == [1, 1, 1]
    token = decode_token(scene.client().core.token(CAUSAL, None))
    assert replica.shard_for(scene.top, token, client.clock.now_us()).shard == 3


# Locks.


def claim(scene, client, ttl_ms=60_000):
    made = client.core.locks.claim(scene.high, b"", ttl_ms, 10_000_000, NEVER_US, lambda: None)
    client.pump()
    scene.run_until(lambda: made.fencing)
    return made


def test_a_lock_stays_held_across_a_split_and_its_waiter_is_notified_at_once(scene):
    first, second = scene.router(), scene.router(watch_hold_ms=30_000)
    holder, waiter = claim(scene, first, ttl_ms=900), claim(scene, second)
    fencing = waiter.fencing
    scene.split(1, MIDDLE)
    scene.run(seconds=2)
    assert (holder.holds(first.clock.now_us()), waiter.is_acquired) == (True, False)
    holder.release()
    first.pump()
    scene.run_until(lambda: waiter.is_acquired, seconds_max=0.2)
    assert holder.fencing < waiter.fencing == fencing


def release_while_the_write_hangs(scene, client, holder, write):
    """Cancel ``write`` while it is in flight to the child, and release the lock.

    The write arrives two seconds later.
    """
    sent = client._send

    def delay_at_the_child(endpoint, request):
        if getattr(request, "shard", 0) == 2 and not scene.world.network.special and not write.done:
            scene.delay(client, 2, replies=False)
            scene.world.agenda.after(0, client.core.cancel, write)
        sent(endpoint, request)

    client._send = delay_at_the_child
    scene.finish(client, write)
    scene.run(seconds=0.1)
    holder.release()
    client.pump()
    scene.run_until(lambda: holder.is_released, seconds_max=1.5)
    scene.run(seconds=3)


def test_a_write_from_before_the_split_cannot_apply_after_the_release(scene):
    client, key = scene.router(silence_ms_max=200), scene.high + b"/data"
    holder = claim(scene, client)
    scene.split(1, MIDDLE)
    scene.settle()
    write = client.core.write(PUT, key, b"late", ANY_REVISION, scene.deadline(client))
    release_while_the_write_hangs(scene, client, holder, write)
    assert scene.versions(key) == []


def test_a_write_retried_at_the_parent_after_the_split_cannot_apply_after_the_release(scene):
    client, key, leader = scene.router(silence_ms_max=1000), scene.high + b"/data", scene.leader()
    holder, keys = claim(scene, client), (scene.world.shard_map.routing_key(key),)
    # A reservation blocks the write. The refusal arrives after the new map, and the retry gets a new sequence number.
    scene.ask(leader, lambda number: ReserveRequest(number, 1, 1, (), keys, duration_ms=50, blocks_writes=True))
    scene.world.network.special[leader, client.node] = LinkQuality(delay_us=700_000)
    write = client.core.write(PUT, key, b"late", ANY_REVISION, scene.deadline(client))
    client.pump()
    scene.run(seconds=0.06)
    scene.world.network.special.clear()
    scene.split(1, MIDDLE)
    scene.settle()
    scene.finish(client, client.core.call_host(scene.process(scene.followers()[0]).endpoint, MapRequest, NEVER_US))
    assert (client.core.shard_map.epoch, write.done) == (2, False)
    release_while_the_write_hangs(scene, client, holder, write)
    assert scene.versions(key) == []


@pytest.mark.seeds
@pytest.mark.parametrize(
    ("seed", "flags"),
    [
        (1, {"readers": 2, "watchers": 1, "local_replicas": True}),
        (1, {"locks": True, "machines": True}),
        (1, {"transactions": True}),
        (1, {"contention": True}),
        (1, {"crowded": True}),
    ],
)
def test_client_workloads_among_splits_and_faults(seed, flags):
    assert simulate(SimulationOptions(seed=seed, splits=True, seconds=6, **flags)).faults_by_kind["shard split"]
