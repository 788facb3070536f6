"""Clients that watch and follow keys during faults, and the check that they receive each change once and in order.

The consumers stall, stop, and resume from their tokens in any of the routers. The clients also write batches,
transactions, expiring keys, and additions to one counter. Some resumed watches share their poll with a denied watch.
"""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import TYPE_CHECKING, Final

import attrs

from shardraft.errors import Compacted, PermissionDenied
from shardraft.kv.commands import ANY_REVISION, DELETE, KEEP, PUT
from shardraft.requests import Consistency
from shardraft.shards.keyspace import KeyRange, prefix_range
from shardraft.sim.checks.whole_streams import CommittedChanges, WholeStreamCheck
from shardraft.sim.client import SimClient
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.network import REGION_ROUND_TRIPS_US
from shardraft.sim.options import vary_router
from shardraft.types import Revision, ShardId
from shardraft_router.core.calls import UNPROVED_US
from shardraft_router.core.counters import AddCall
from shardraft_router.core.watches.cohorts import Change, Watcher
from shardraft_router.core.watches.positions import Progress, decode_token, encode_token

if TYPE_CHECKING:
    from shardraft.sim.world import World

_COUNTER: Final = b"watched-count"
_BATCH: Final = tuple([b"watched-{batch}%d" % number for number in range(7)])
"""Keys that are only written together, with equal values."""
_SPREAD: Final = tuple([b"%s-spread%d" % (prefix, 11 * n) for prefix in (b"watched", b"hot") for n in range(5)])
"""Keys that transactions across shards write, delete or only check. Most watchers see only some of them.

Similar keys tend to have nearby slots. These do not, so that they span any small number of shards.
"""
_WATCHED: Final = (
    KeyRange(),
    prefix_range(b"hot-"),
    prefix_range(b"cold-1"),
    prefix_range(b"watched-"),
    prefix_range(b"{tag}"),
    KeyRange(b"cold-5", b"hot-1"),
    KeyRange(b"hot-2", b"hot-2\0"),
)
_DENIED: Final = prefix_range(b"private-")
"""Polls that list this range are refused. A poll for all keys contains it without listing it, and is served."""
_DENIED_WATCH_US: Final = 2_000_000
_CONSUMERS: Final = 5
"""Number of consumers per router."""
_CATCH_UP_US: Final = 30_000_000


class Consumer:
    """One application loop that consumes the changes of a key range, across a series of resumed watches."""

    def __init__(self, workload: WatchWorkload, world: World, random: Random) -> None:
        self._workload = workload
        self._world = world
        self._random = random
        self._committed = workload.committed
        self._keys = random.choice(_WATCHED)
        self._follows = random.random() < 0.3
        self._policy = Consistency.STALE if self._follows and workload.policy_random.random() < 0.5 else None
        self._is_whole = workload.transaction_random.random() < 0.85
        self._wholeness = WholeStreamCheck(world, workload.committed, self._keys)
        self._must_be_whole = False
        """Whether the router used cuts before it received the changes in the backlog."""
        self._began: Progress | None = None
        self._seen: dict[bytes, tuple[Revision, bytes | None]] = {}
        """The last revision and value received for each key. Preserved when a watch is resumed from a token."""
        self._is_woken = False
        self._token: str | None = None
        self._client = random.choice(workload.clients)
        self._watcher = self._open(None)

    def _open(self, token: str | None) -> Watcher:
        if token is None:
            self._began, self._seen = None, {}
            self._wholeness = WholeStreamCheck(self._world, self._committed, self._keys)
        self._token = token
        self._client = self._random.choice(self._workload.clients)
        self._must_be_whole = self._is_whole and self._client.core.uses_cuts
        self._world.agenda.after(0, self._client.pump)
        if token is not None:
            self._workload.maybe_open_denied(self._client, self._watcher)
        return self._client.core.watches.open(
            self._keys, self._wake, token=token, follows=self._follows, policy=self._policy, is_whole=self._is_whole
        )

    def _wake(self) -> None:
        if self._began is None and self._watcher.is_started:
            self._began = self._watcher.progress()
            if self._must_be_whole and not self._follows:
                self._committed.refresh()
                for key in filter(self._keys.holds, self._committed.revisions):
                    self._wholeness.reflects(key, self._committed.last_at(key, self._known(key)) - 1, self._known(key))
            self._workload.counts["stale_listings"] += self._policy is not None
        if not self._is_woken:
            self._is_woken = True
            stalls = self._world.workload.running and self._random.random() < 0.02
            self._world.agenda.after(self._random.randrange(2_500_000 if stalls else 20_000), self._consume)

    def _consume(self) -> None:
        self._is_woken = False
        self._committed.refresh()
        watcher = self._watcher
        has_batch = any(change.key in _BATCH for change in watcher.backlog)
        while watcher.backlog:
            change = watcher.pop()
            self._check(change)
            if not self._follows and self._random.random() < 0.05:
                self._workload.counts["watches_resumed"] += 1
                watcher.close()
                self._watcher = self._open(self._random.choice((change.token, watcher.token)))
                return
        if has_batch:
            self._check_batch()
        if not watcher.rest:
            self._workload.counts["transactions_watched"] += self._wholeness.check("a watch", self._newest_possible)
        self._must_be_whole = self._is_whole and self._client.core.uses_cuts
        if self._policy is not None and watcher.is_started and watcher.error is None and self._restarts():
            self._check_position()
            watcher.close()
            self._watcher = self._open(None)
        elif isinstance(watcher.error, Compacted) and not self._follows:
            self._workload.counts["watches_compacted"] += 1
            self._watcher = self._open(None)
        elif watcher.error is not None:
            if watcher.is_started:
                raise SimulationFailure(f"a watch that may wait for ever ended: {watcher.error}")
            self._watcher = self._open(self._token)
        elif watcher.is_started and self._random.random() < 0.2:
            self._check_position()
        self._client.pump()

    def _restarts(self) -> bool:
        """Returns whether to start over now. Only a listing during the faults is likely to be stale."""
        return self._world.workload.running and self._workload.policy_random.random() < 0.1

    def _check(self, change: Change) -> None:
        key, revision, committed = change.key, change.revision, self._committed
        reported = f"a watcher was told of {key!r} at revision {revision}"
        # When ``follow`` finds a key missing after listing the keys again, it reports the deletion at the revision of
        # that listing, so look up the revision of the actual deletion.
        made = committed.last_at(key, revision) if self._follows and change.value is None else revision
        if not self._keys.holds(key) or committed.values.get((key, made), b"none") != change.value:
            raise SimulationFailure(f"{reported}, which is no committed change that it watches")
        if revision <= self._known(key):
            raise SimulationFailure(f"{reported} twice or out of order")
        if not self._follows and committed.last_at(key, revision - 1) > self._known(key):
            raise SimulationFailure(f"a watcher missed {key!r} at revision {committed.last_at(key, revision - 1)}")
        if self._must_be_whole:
            self._wholeness.reflects(key, self._known(key), revision)
        self._seen[key] = (revision, change.value)
        self._workload.counts["changes_watched"] += 1

    def _check_batch(self) -> None:
        """Check that the backlog, which has just been consumed, did not end inside a batch's changes in one shard."""
        values: dict[ShardId, bytes | None] = {}
        for key in _BATCH:
            value = self._seen[key][1] if key in self._seen else None
            if values.setdefault(self._world.shard_map.locate(key)[0].shard, value) != value:
                raise SimulationFailure(f"a watcher received a part of a batch, which ends before {key!r}")
        self._workload.counts["batches_watched"] += 1

    def _known(self, key: bytes) -> Revision:
        if key in self._seen:
            return self._seen[key][0]
        if self._began is None or self._follows:
            return 0
        routing_key = self._world.shard_map.routing_key(key)
        parts = [(first, last) for keys, first, last in self._began.parts if keys.holds(routing_key)]
        written = [made for first, last in parts if (made := self._committed.last_at(key, last)) >= first]
        return max([self._began.position.at(routing_key), *written])

    def _newest_possible(self, key: bytes) -> Revision:
        """Return the revision of ``key`` in this consumer's state. A listing has none for an absent key."""
        is_absent = key not in self._seen or self._seen[key][1] is None
        return max(self._known(key), self._committed.last_absence(key) if self._follows and is_absent else 0)

    def _lacks(self, key: bytes, revision: Revision) -> bool:
        """Returns whether this consumer has missed the change of ``key`` at ``revision``.

        A consumer that follows keys needs only the effect of the change, not the change itself. It may also have a
        later value, from a part that was delivered above its position.
        """
        if self._follows and self._committed.values.get((key, revision)) is None:
            return key in self._seen and self._seen[key][1] is not None and self._seen[key][0] < revision
        return revision > self._known(key)

    def _check_position(self) -> None:
        """Check that the consumer has received every change up to the point from which the watcher's token would
        resume.
        """
        shard_map = self._world.shard_map
        position = decode_token(self._watcher.token, shard_map.cluster_id, self._keys)
        for key in filter(self._keys.holds, self._committed.revisions):
            revision = self._committed.last_at(key, position.at(shard_map.routing_key(key)))
            if self._lacks(key, revision):
                raise SimulationFailure(f"a watcher missed {key!r} at revision {revision}")

    def check_age(self) -> None:
        """Check that the watcher has received every change that was committed longer ago than its age."""
        watcher, world, client = self._watcher, self._world, self._client
        as_of_us = watcher.as_of_us
        if as_of_us == UNPROVED_US:
            return
        assert world.standing_polls is not None
        age_us = (client.clock.now_us() - as_of_us) * 1_000_000 // (1_000_000 - client.core.limits.rho_ppm)
        received = watcher.floor if watcher.cohort is None else watcher.floor.joined(watcher.cohort.position())
        for key in filter(self._keys.holds, self._committed.revisions):
            shard, routing_key = world.shard_map.locate(key)
            due = world.standing_polls.observer.revision_before(shard.shard, world.agenda.now_us - age_us)
            if self._committed.last_at(key, due) > received.at(routing_key):
                raise SimulationFailure(
                    f"a watcher claimed an age of {age_us} us, and lacks an older change of {key!r}"
                )
        self._workload.counts["watch_ages"] += 1

    def lag(self) -> str:
        """Return a description of what this consumer still waits for, or "" if it has caught up."""
        if not self._watcher.is_started:
            return "its start"
        for key, revisions in self._committed.revisions.items():
            if self._keys.holds(key) and self._lacks(key, revisions[-1]):
                return f"{key!r} at revision {revisions[-1]}"
        return ""


class WatchWorkload:
    """The clients of ``--watchers``, with their consumers and their writes."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._random = Random(f"watchers {world.options.seed}")
        self.policy_random = Random(f"stale listings {world.options.seed}")
        self.transaction_random = Random(f"watched transactions {world.options.seed}")
        self._denial_random = Random(f"denied watches {world.options.seed}")
        self._consumers: list[Consumer] = []
        self._additions: list[AddCall] = []
        self.clients: list[SimClient] = []
        self.committed = CommittedChanges(world)
        self.counts: Counter[str] = Counter()

    def start(self) -> None:
        world, pick = self._world, self._random.choice
        for _ in range(world.options.watchers):
            limits = attrs.evolve(
                vary_router(self._random, world.config),
                page_entries_max=pick((2, 5, 1024)),
                watch_hold_ms=pick((200, 1_000)),
                watch_backlog_bytes_max=pick((300, 2_000, 1 << 20)),
                rho_ppm=max(1, world.config.raft.rho_ppm),
            )
            self.clients.append(world.add_client(limits))
            self.clients[-1].denied_bound = _DENIED.start
        self._consumers = [Consumer(self, world, self._random) for _ in range(_CONSUMERS * len(self.clients))]
        self._write()

    def maybe_open_denied(self, client: SimClient, former: Watcher) -> None:
        """Sometimes open a watch that is denied. It shares the poll of the watch that ``client`` is about to resume.

        It starts at the position of ``former``, so that it does not make the poll replay the whole history.
        """
        if not former.is_started or self._denial_random.random() >= 0.1:
            return
        token = encode_token(former.cluster_id, _DENIED, former.floor)
        watcher = client.core.watches.open(_DENIED, lambda: None, token=token)
        self._world.agenda.after(_DENIED_WATCH_US, self._close_denied, client, watcher)

    def _close_denied(self, client: SimClient, watcher: Watcher) -> None:
        if watcher.error is not None and not isinstance(watcher.error, (PermissionDenied, Compacted)):
            raise SimulationFailure(f"a denied watch ended with another error: {watcher.error}")
        self.counts["watches_denied"] += isinstance(watcher.error, PermissionDenied)
        watcher.close()
        client.pump()

    def _write(self) -> None:
        world, random = self._world, self._random
        if not world.workload.running:
            return
        self.committed.refresh()
        for consumer in self._consumers:
            consumer.check_age()
        client = random.choice(self.clients)
        deadline_us = client.clock.now_us() + random.choice((30_000, 3_000_000))
        choice, operations_max = random.random(), world.config.limits.batch_operations_max
        if choice < 0.3 and len(_BATCH) <= min(client.core.limits.batch_operations_max, operations_max):
            writes = [(PUT, key, b"at %d" % world.agenda.now_us, ANY_REVISION) for key in _BATCH]
            client.track(client.core.write_atomic(writes, deadline_us))
        elif choice < 0.6:
            self._additions += [client.track(client.core.additions.add(_COUNTER, 1, 0, deadline_us)) for _ in range(2)]
        else:
            keys = [b"watched-%d" % number for number in random.sample(range(20), 7)]
            client.track(
                client.core.put_many(keys, [b"at %d" % world.agenda.now_us] * 7, deadline_us, random.choice((0, 300)))
            )
        self._write_across_shards(client, deadline_us)
        client.pump()
        world.agenda.after(random.randrange(250_000), self._write)

    def _write_across_shards(self, client: SimClient, deadline_us: int) -> None:
        """Start transactions that overlap in time, so that some parts are released above others."""
        random, value = self.transaction_random, b"at %d" % self._world.agenda.now_us
        operations_max = min(client.core.limits.batch_operations_max, self._world.config.limits.batch_operations_max)
        for _ in range(random.choice((0, 0, 1, 4))):
            keys = random.sample(_SPREAD, min(operations_max, random.choice((2, 3))))
            kinds = [PUT, random.choice((PUT, PUT, DELETE)), KEEP][: len(keys)]
            writes = [
                (kind, key, b"" if kind != PUT else value, ANY_REVISION) for kind, key in zip(kinds, keys, strict=True)
            ]
            client.track(client.core.write_atomic(writes, deadline_us))

    def require_changes(self) -> None:
        """Check that after healing every watcher catches up, and that each addition was applied to the counter once."""
        world = self._world
        began_us, bound_us = world.agenda.now_us, _CATCH_UP_US
        if world.options.regions:
            # Only a distant learner may still have the history, and each page from it takes a round trip.
            self.committed.refresh()
            pages = len(self.committed.values) // min([each.core.limits.page_entries_max for each in self.clients])
            bound_us += pages * max(REGION_ROUND_TRIPS_US)
        while lag := self._lag():
            if world.is_stalled("watchers", began_us, bound_us):
                raise world.failure(f"after healing, a watcher still lacks {lag}")
            world.run(0.1)
        totals = [call.total for call in self._additions if call.error is None]
        unknown = sum([call.error is not None and call.error.applied == "unknown" for call in self._additions])
        last = self.committed.revisions.get(_COUNTER, [0])[-1]
        count = int(self.committed.values.get((_COUNTER, last)) or b"0")
        if len(set(totals)) < len(totals) or not len(totals) <= count <= len(totals) + unknown:
            raise world.failure(f"the counter is at {count} after {len(totals)} additions and {unknown} unknown ones")
        self.counts["additions"] = len(totals)
        self.counts["shared_polls_denied"] = sum([client.shared_polls_denied for client in self.clients])

    def _lag(self) -> str:
        self.committed.refresh()
        if not all(call.done for call in self._additions):
            return "the end of an addition"
        for consumer in self._consumers:
            if lag := consumer.lag():
                return lag
        return "" if self._world.has_settled() else "a settled cluster"
