"""The workloads. Each process has its own keys, so it knows which value every read must return."""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Iterator
from itertools import count
from random import Random, random, sample
from typing import Final

import attrs
import trio

from shardraft.benchmark.load import Problems
from shardraft.errors import ShardraftError
from shardraft.reporting import shown
from shardraft_router import Router, Stale, Transaction

LIST_KEYS: Final = 10
VALUE_HEADER: Final = struct.Struct("<II")
"""A value begins with the number of its key and the number of the put that wrote it."""
READ_KEY_SET: Final = b"read"
"""The workloads that only read share these keys, and check each value when they read it."""
_BATCH_BYTES: Final = 256 << 10
_STALE: Final = Stale()


@attrs.frozen(kw_only=True)
class Settings:
    """The parameters of a run. ``keys`` and ``rate`` are totals, and ``in_flight`` applies to each process."""

    endpoints: tuple[str, ...]
    timeout_seconds: float
    prefix: bytes
    in_flight: dict[str, int]
    """By workload, in the order in which they run."""
    seconds: float
    keys: int
    value_bytes: int
    processes: int
    rate: int | None

    def creates_keys(self, name: str) -> bool:
        """Returns whether the workload ``name`` is the first of the run that uses its keys."""
        return name == next(each for each in self.in_flight if WORKLOADS[each].key_set == WORKLOADS[name].key_set)


class Workload:
    """One process's part of a workload. Keys are identified by their index in ``keys``."""

    description: str
    key_set = READ_KEY_SET
    keys_max: int | None = None

    def __init__(self, router: Router, settings: Settings, process: int) -> None:
        self.router, self.settings = router, settings
        self.prefix = b"%b%b/%d/" % (settings.prefix, self.key_set, process)
        numbers = range(process, settings.keys, settings.processes)[: self.keys_max]
        self.keys = [b"%b%06d" % (self.prefix, number) for number in numbers]
        self.padding = Random(self.prefix).randbytes(settings.value_bytes - VALUE_HEADER.size)
        self.problems = Problems()
        self.accesses = [0] * len(self.keys)
        self.states = [0] * len(self.keys)
        """For each key, the number of its latest put, or its balance."""
        self.uncertain: set[int] = set()
        """The keys of failed writes, which may or may not have been applied."""

    def value(self, index: int, state: int = 0) -> bytes:
        return VALUE_HEADER.pack(index, state) + self.padding

    def choose_key(self) -> int:
        index = int(random() * len(self.keys))
        self.accesses[index] += 1
        return index

    def report_wrong(self, key: bytes) -> None:
        self.problems.add(Problems(wrong_values=1, first_wrong_key=shown(key)))

    def batches(self) -> Iterator[range]:
        size = max(1, _BATCH_BYTES // (len(self.keys[0]) + self.settings.value_bytes))
        return (range(len(self.keys))[start : start + size] for start in range(0, len(self.keys), size))

    async def create_keys(self, batch: range) -> None:
        await self.router.put_many({self.keys[index]: self.value(index) for index in batch})

    async def start(self, nursery: trio.Nursery) -> None:
        """Start the background tasks that ``call`` needs."""

    async def call(self) -> None:
        raise NotImplementedError

    async def check_keys(self, batch: range) -> None:
        found = await self.router.get_many(self.keys[index] for index in batch)
        for index in batch:
            if index not in self.uncertain and found.get(self.keys[index]) != self.value(index, self.states[index]):
                self.report_wrong(self.keys[index])

    async def accesses_by_shard(self) -> Counter[int]:
        totals: Counter[int] = Counter()
        admin = self.router.admin
        for key, accesses in zip(self.keys, self.accesses, strict=True):
            totals[await admin.shard_of(key)] += accesses
        return totals


class Puts(Workload):
    description = "put"
    key_set = b"put"

    def __init__(self, router: Router, settings: Settings, process: int) -> None:
        super().__init__(router, settings, process)
        self.numbers = count(1)
        self.revisions = [0] * len(self.keys)

    async def call(self) -> None:
        await self.put(self.choose_key(), next(self.numbers))

    async def put(self, index: int, number: int) -> None:
        try:
            revision = await self.router.put(self.keys[index], self.value(index, number))
        except ShardraftError:
            self.uncertain.add(index)
            raise
        if revision > self.revisions[index]:  # Concurrent puts of one key can return in any order.
            self.revisions[index], self.states[index] = revision, number


class Gets(Workload):
    description = "linearizable get"

    async def call(self) -> None:
        index = self.choose_key()
        if await self.router.get(self.keys[index]) != self.value(index):
            self.report_wrong(self.keys[index])


class StaleGets(Workload):
    description = "stale get"

    async def call(self) -> None:
        index = self.choose_key()
        value = (await self.router.read(self.keys[index], _STALE)).value
        if value is not None and value != self.value(index):  # A lagging replica may not have the key yet.
            self.report_wrong(self.keys[index])


class Lists(Workload):
    description = f"list of {LIST_KEYS} keys"

    async def call(self) -> None:
        first = int(random() * (len(self.keys) - LIST_KEYS + 1))
        expected = []
        for index in range(first, first + LIST_KEYS):
            self.accesses[index] += 1
            expected.append((self.keys[index], self.value(index)))
        if [item async for item in self.router.scan(start=self.keys[first], end=expected[-1][0] + b"\0")] != expected:
            self.report_wrong(self.keys[first])


class Transfers(Workload):
    description = "transfer"
    key_set = b"transfer"

    def value(self, index: int, state: int = 0) -> bytes:
        return b"%d" % state

    async def call(self) -> None:
        amounts = dict(zip(sample(range(len(self.keys)), 2), (-1, 1), strict=True))

        async def transfer(transaction: Transaction) -> None:
            found = await transaction.get_many([self.keys[index] for index in amounts])
            for index, amount in amounts.items():
                key = self.keys[index]
                if found.get(key, b"").removeprefix(b"-").isdigit():
                    transaction.put(key, self.value(index, int(found[key]) + amount))
                else:
                    self.report_wrong(key)

        try:
            await self.router.transact(transfer)
        except ShardraftError:
            self.uncertain.update(amounts)
            raise
        for index, amount in amounts.items():
            self.accesses[index] += 1
            self.states[index] += amount


class WatchedPuts(Puts):
    """A call lasts until its put has returned and a watch has delivered the change."""

    description = "put until watched"
    key_set = b"watch"
    keys_max = 100  # More keys would only lengthen the preparation and the cleanup.

    async def start(self, nursery: trio.Nursery) -> None:
        self.awaited: dict[tuple[bytes, bytes | None], trio.Event] = {}
        await nursery.start(self._watch)

    async def _watch(self, task_status: trio.TaskStatus[None]) -> None:
        async with self.router.watch(prefix=self.prefix) as changes:
            task_status.started()
            try:
                async for change in changes:
                    if (delivered := self.awaited.get((change.key, change.value))) is not None:
                        delivered.set()
                    elif change.value is None or change.value[VALUE_HEADER.size :] != self.padding:
                        self.report_wrong(change.key)
            except ShardraftError as error:
                self.problems.add_error(error)

    async def call(self) -> None:
        index, number = self.choose_key(), next(self.numbers)
        change = self.keys[index], self.value(index, number)
        delivered = self.awaited[change] = trio.Event()
        try:
            with trio.move_on_after(self.settings.timeout_seconds):
                with trio.CancelScope(shield=True):  # The put has its own timeout, and a more precise error.
                    await self.put(index, number)
                await delivered.wait()
        finally:
            del self.awaited[change]
        if not delivered.is_set():
            raise TimeoutError(f"the watch did not deliver the change of {shown(change[0])} within the timeout")


WORKLOADS: Final[dict[str, type[Workload]]] = {
    "put": Puts,
    "get": Gets,
    "stale-get": StaleGets,
    "list": Lists,
    "transfer": Transfers,
    "watch": WatchedPuts,
}
