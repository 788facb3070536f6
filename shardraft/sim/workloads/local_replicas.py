"""Routers read from in-memory replicas (``router.open_replica``) while clients write batches to the same keys.

A local replica must be as fresh as it claims. If it uses cuts, each of its states must be whole. Otherwise it must hold
each shard's exact state after some entry.
"""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING, Final

import attrs

from shardraft.kv.commands import ANY_REVISION, DELETE, PUT
from shardraft.requests import Consistency
from shardraft.shards.keyspace import prefix_range, user_key
from shardraft.sim.checks.whole_streams import CommittedChanges, WholeStreamCheck
from shardraft.sim.client import SimClient
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.options import vary_router
from shardraft.sim.workloads.readers import AgeObserver
from shardraft.types import Index, Revision, ShardId
from shardraft_router.core.calls import UNPROVED_US, AtomicCall, Call
from shardraft_router.core.freshness import Demand, Freshness, decode_token
from shardraft_router.core.watches.local_replica import LocalReplica, ReplicaOptions
from shardraft_router.core.watches.replica_store import ReplicaShard
from shardraft_router.core.watches.whole_replica import WholeReplica

if TYPE_CHECKING:
    from shardraft.sim.world import World

_ROUTERS: Final = 3
_PREFIXES: Final = (b"flags/", b"flags/", b"flags/{0}", b"hot-")
_BOUNDS_US: Final = (0, 60_000, 100_000, 1_000_000)
_CATCH_UP_US: Final = 30_000_000
_CAUSAL: Final = Demand(is_causal=True)


def uses_cuts(replica: LocalReplica) -> bool:
    return isinstance(replica, WholeReplica) and replica.uses_cuts


class ReplicaUser:
    """A router with one open local replica."""

    def __init__(self, world: World, random: Random, committed: CommittedChanges) -> None:
        limits = attrs.evolve(
            vary_router(random, world.config),
            rho_ppm=max(1, world.config.raft.rho_ppm),
            page_entries_max=random.choice((2, 5, 1024)),
            batch_operations_max=64,
            watch_hold_ms=200,
            watch_backlog_bytes_max=random.choice((300, 1 << 20)),
        )
        self._world = world
        self._random = random
        self._committed = committed
        self.transactions_checked = 0
        self._shown: dict[bytes, Revision] = {}
        """The revision at which the replica has last shown each key."""
        self.seen: dict[ShardId, Revision] = {}
        """For each shard, the highest revision that this router has written or read."""
        self.indexes: dict[ShardId, Index] = {}
        """For each shard, the log index of the local replica at the last check."""
        self.checked: dict[ShardId, ReplicaShard] = {}
        """For each shard, the ``ReplicaShard`` object that was checked last, at the index in ``indexes``.

        A split replaces the object, and the new object is checked in full.
        """
        world.split_listeners.append(self._was_split)
        self.client: SimClient = world.add_client(limits, self._completed)
        self.replica: LocalReplica = self.open()

    def _was_split(self, parent: ShardId, child: ShardId) -> None:
        self.seen[child], self.indexes[child] = self.seen.get(parent, 0), self.indexes.get(parent, 0)

    def open(self) -> LocalReplica:
        age_us = self._random.choice((100_000, 300_000, 1_000_000))
        policies: list[Freshness] = [Demand(age_us), Consistency.STALE]
        prefix, is_whole = self._random.choice(_PREFIXES), self._random.random() < 0.8
        options = ReplicaOptions(prefix, self._random.choice(policies), age_us, is_whole=is_whole)
        self.indexes, self._shown = {}, {}
        replica = self.client.core.open_replica(options, lambda: None)
        wholeness = WholeStreamCheck(self._world, self._committed, prefix_range(prefix))
        replica.on_update = lambda: self._check_whole(replica, wholeness)
        self.client.pump()
        return replica

    def _check_whole(self, replica: LocalReplica, wholeness: WholeStreamCheck) -> None:
        if not replica.is_loaded:
            return
        committed = self._committed
        committed.refresh()
        state = {key: revision for shard in replica.shards.values() for key, revision in shard.revisions.items()}
        for key, revision in state.items():
            if revision < self._shown.get(key, 0):
                raise SimulationFailure(f"a local replica went back to revision {revision} of {key!r}")
            if uses_cuts(replica):
                wholeness.reflects(key, self._shown.get(key, 0), revision)
        self._shown.update(state)
        self.transactions_checked += wholeness.check(
            "a local replica", lambda key: state.get(key) or committed.last_absence(key)
        )

    def _completed(self, call: Call) -> None:
        if isinstance(call, AtomicCall) and call.error is None:
            for key, revision in zip(call.keys, call.revisions, strict=True):
                self.saw(self._world.shard_map.shard_of(key).shard, revision)

    def saw(self, shard: ShardId, revision: Revision) -> None:
        self.seen[shard] = max(revision, self.seen.get(shard, 0))


class ReplicaWorkload:
    """The clients of ``--local-replicas``, and their checks."""

    def __init__(self, world: World) -> None:
        self.counts = dict.fromkeys(
            ["local_states", "local_ages", "local_tokens", "local_reloads", "local_transactions"], 0
        )
        self._world = world
        self._random = Random(f"local replicas {world.options.seed}")
        self._committed = CommittedChanges(world)
        self._observer = AgeObserver(world)
        self._users: list[ReplicaUser] = []

    def start(self) -> None:
        self._users = [ReplicaUser(self._world, self._random, self._committed) for _ in range(_ROUTERS)]
        self._step()

    def _step(self) -> None:
        if not self._users:
            return
        self._observer.record_commits()
        user, draw = self._random.choice(self._users), self._random.random()
        self._check(user)
        if self._world.workload.running and draw < 0.15:
            self._write(self._random.choice(self._users).client)
            # Reopen a replica now, so that its initial load races with the write. Only one router reopens its replica,
            # so that the other routers' replicas stay open through the faults.
            if draw < 0.02:
                self._close(self._users[0])
                self._users[0].replica = self._users[0].open()
        elif self._world.workload.running and draw < 0.156:
            self._pause(user)
        self._world.agenda.after(self._random.randrange(self._random.choice((1_000, 20_000))), self._step)

    def _pause(self, user: ReplicaUser) -> None:
        """Delay the replies to the router of ``user``, and check its replica right after they arrive, when they are
        most outdated.
        """
        agenda = self._world.agenda
        if user.client.receives_from_us < agenda.now_us:
            user.client.receives_from_us = agenda.now_us + self._random.randrange(1_200_000)
            agenda.at(user.client.receives_from_us + 1, self._check, user)

    def _write(self, client: SimClient) -> None:
        random = self._random
        tag, value = random.randrange(3), b"at %d" % self._world.agenda.now_us
        writes: list[tuple[int, bytes, bytes, int]] = []
        spans_tags = random.random() < 0.3
        for number in random.sample(range(10), 5):
            tag = random.randrange(3) if spans_tags else tag
            kind = random.choice((PUT, PUT, DELETE))
            writes.append((kind, b"flags/{%d}%d" % (tag, number), value if kind == PUT else b"", ANY_REVISION))
        client.track(client.core.write_atomic(writes, client.clock.now_us() + 1_000_000))
        client.pump()

    def _check(self, user: ReplicaUser) -> None:
        if user.replica.is_closed and user in self._users:
            raise SimulationFailure(f"a local replica stopped: {user.replica.error!r}")
        for shard in user.replica.shards.values():
            if shard.is_loaded:
                self._check_tokens(user, shard)
                self._check_state(user, shard)
                self._check_age(user, shard)

    def _check_state(self, user: ReplicaUser, shard: ReplicaShard) -> None:
        oracle, replica = self._world.invariants.oracle(shard.shard), user.replica
        if shard.index < user.indexes.get(shard.shard, 0):
            raise SimulationFailure(f"a local replica of shard {shard.shard} went back to index {shard.index}")
        keys = set(shard.revisions)
        if shard.index != user.indexes.get(shard.shard) or shard is not user.checked.get(shard.shard):
            held = filter(shard.key_range.holds, oracle.keys_at(shard.index))
            present = [user_key(key, self._world.shard_map.partitioning) for key in held]
            keys.update([key for key in present if key.startswith(replica.options.prefix)])
            user.indexes[shard.shard], user.checked[shard.shard] = shard.index, shard
            self.counts["local_states"] += 1
        for key in sorted(keys):
            found = shard.revisions.get(key, 0), replica.store.values.get(key)
            expected = oracle.at(self._world.shard_map.routing_key(key), shard.index)
            if found != expected and not (uses_cuts(replica) and self._is_later(key, found, expected[0])):
                raise SimulationFailure(
                    f"a local replica shows a state that never existed: {key!r} is at revision {found[0]}, "
                    f"but shard {shard.shard} had revision {expected[0]} at index {shard.index}"
                )
            user.saw(shard.shard, found[0])

    def _is_later(self, key: bytes, found: tuple[Revision, bytes | None], revision: Revision) -> bool:
        """Return whether ``found`` is a committed version of ``key`` after ``revision``."""
        self._committed.refresh()
        if found[1] is None:
            return self._committed.last_absence(key) > revision
        return found[0] > revision and self._committed.values.get((key, found[0])) == found[1]

    def _check_age(self, user: ReplicaUser, shard: ReplicaShard) -> None:
        replica, now_us = user.replica, user.client.clock.now_us()
        claims = [bound for bound in _BOUNDS_US if replica.satisfies(shard, Demand(bound), now_us)]
        if shard.as_of_us != UNPROVED_US:
            claims.append((now_us - shard.as_of_us) * 1_000_000 // (1_000_000 - user.client.core.limits.rho_ppm))
        if 1000 * now_us < replica.direct_until_ns and isinstance(replica.options.policy, Demand):
            claims.append(replica.options.age_us_max)
        if claims:
            true_us = self._world.agenda.now_us
            self._observer.check("a local replica claimed", shard.shard, shard.index, min(claims), true_us)
            self.counts["local_ages"] += 1

    def _check_tokens(self, user: ReplicaUser, shard: ReplicaShard) -> None:
        source = self._random.choice(self._users)
        demand = _CAUSAL if source is user else decode_token(source.client.core.token(_CAUSAL, None))
        if user.replica.satisfies(shard, demand, user.client.clock.now_us()):
            revision = self._world.invariants.oracle(shard.shard).revision_at(shard.index)
            owners = self._world.shard_map.shards_over(shard.span)  # The router may not know of a split yet.
            if any(revision < source.seen.get(owner.shard, 0) for owner in owners):
                raise SimulationFailure(f"a local replica at revision {revision} accepted a later causal token")
            self.counts["local_tokens"] += 1

    def check_progress(self) -> None:
        """Check that after healing every local replica proves that it has caught up, without a read to trigger it."""
        world = self._world
        began_us = world.agenda.now_us
        for user, healed_us in [(each, each.client.clock.now_us()) for each in self._users]:
            while user.replica.as_of_us < healed_us:
                if world.is_stalled("in-memory replicas", began_us, _CATCH_UP_US):
                    raise world.failure(f"after healing, {user.replica.label} did not catch up")
                world.run(0.1)

    def _close(self, user: ReplicaUser) -> None:
        self.counts["local_reloads"] += user.replica.reloads
        self.counts["local_transactions"] += user.transactions_checked
        user.transactions_checked = 0
        user.replica.close()

    def stop(self) -> None:
        while self._users:
            self._close(self._users.pop())
