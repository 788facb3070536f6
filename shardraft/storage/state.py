"""The state environment: keys and machine states of all shards of a host, and the shard map.

What a flush writes can be read from its last transaction on, the one that holds the machine states, so that each
shard's keys are always exactly those of its machine state's ``last_applied`` (``runs`` says how).
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, islice, takewhile
from operator import itemgetter
from pathlib import Path
from typing import Any, Final, TypeAlias

import lmdb

from shardraft.errors import CopyFailed, StorageError
from shardraft.host.ports import first_state, shards_kept_on
from shardraft.host.turn import StateBatch
from shardraft.kv.commands import FIRST_EXPIRY, Expiry, Stored
from shardraft.kv.machine import MachineImage, MachineState
from shardraft.kv.records import Record, decode_record
from shardraft.kv.scan import Scan, skip_scan
from shardraft.octets.functions import find_row
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.shard_map import Shard, ShardMap
from shardraft.storage.environment import META, Cursor, Database, Environment, Transaction
from shardraft.storage.expiries import change_expiries, delete_expiries, expiries_of, put_expiries
from shardraft.storage.homes import FIRST_HOME, Home, Homes, KeptReplica, gaps, put_replica, read_replica, read_replicas
from shardraft.storage.layout import (
    FORMAT_KEY,
    LEVEL_HOLD_KEY,
    NEXT_HOME_KEY,
    RUNS_KEY,
    SHARD_KEY,
    SHARD_MAP_KEY,
    UNKNOWN_SUM,
    are_former_runs,
    decode_level_hold,
    decode_next_home,
    decode_run_sums,
    decode_runs,
    encode_format,
    encode_level_hold,
    encode_next_home,
    encode_runs,
    shard_key,
)
from shardraft.storage.pacing import Pace
from shardraft.storage.runs import (
    DELETED,
    MERGED_RUNS,
    RUN_NAMES,
    RUNS_MAX,
    Leaf,
    Row,
    RunNumbers,
    add_to_sum,
    check_run,
    damaged_leaf,
    leaves_of,
    leaves_of_rows,
    newest_rows,
    next_rows,
    put_rows,
    replacing,
    rows_of_run,
    take_over_runs,
)
from shardraft.storage.scrubbing import Scrubbing, check_absent, seek
from shardraft.types import FEATURE_LEVEL, LEVEL_NOT_HELD, HostId, ReplicaId, ShardId
from shardraft.wire.stored import (
    decode_home,
    decode_machine_state,
    decode_shard_map,
    encode_machine_state,
    encode_shard_map,
)

MACHINES: Final = b"machines"
KEYS: Final = b"keys"
EXPIRIES: Final = b"expiries"
DATABASES: Final = (MACHINES, KEYS)

TRANSACTION_BYTES_MAX: Final = 1 << 20
"""Records written in one transaction of a flush or a merge, about: what LMDB then keeps in memory for ever, and what
the log's syncs have to wait for on the same disk."""
MERGE_RECORDS_MAX: Final = 1024
"""Records merged in one transaction: 4 MiB of dirtied pages if each has its own."""
MERGED_UNDER_PRESSURE: Final = 4
"""So many times as much is merged in one transaction while flushes leave no time to rest: most of it is the sync."""
SMALL_FLUSH_RECORDS_MAX: Final = 4096
"""A flush of so few records goes into the keys where there is no run, and else joins the newest run if it is small."""
SWEPT_ROWS_MAX: Final = 4096
"""Rows that belong to nobody are deleted so many in one transaction: they lie side by side, on few pages."""
_SLICE_BYTES: Final = 128 << 10
"""Leaves made in one call, in some 50 us."""

Changes: TypeAlias = Mapping[bytes, Mapping[bytes, Record | None]]
"""By the prefix of a home."""

_key_of: Final = itemgetter(0)
_leaf_in: Final = itemgetter(1)


class StateEnvironment(Environment):
    """What writes or merges belongs to the state's thread, what reads to any."""

    def __init__(self, path: Path, map_bytes: int, *, create: bool = False) -> None:
        super().__init__(path, b"state", DATABASES, map_bytes, create=create, made_at_need=(*RUN_NAMES, EXPIRIES))
        self._machines: Database = self.database(MACHINES)
        self._keys: Database = self.database(KEYS)
        self._expiries: Database = self.database(EXPIRIES)
        self._run_databases = [self.database(name) for name in RUN_NAMES]
        with self.reading(META) as transaction, self.naming("runs"):
            record = transaction.get(RUNS_KEY)
            self._note_runs(decode_runs(record))
            self._run_sums = decode_run_sums(record)
            """What is known of the leaves of each run."""
        if self._runs and are_former_runs(record):
            take_over_runs(self, self._runs_to_read, self._keys)
            self._note_runs(())
        self.homes = Homes(self._read_home)
        self._may_be_unowned = True
        """There may be rows that no shard owns: a crash, a removal or a copy left them."""
        self._being_filled: set[int] = set()
        """Homes with rows that will belong to a shard."""
        self._checked: set[int] = set()
        """Runs that were read whole before they are merged at rest."""
        self._scrubbing = Scrubbing(self, self._keys)
        self._pace = Pace()
        self._merging: RunNumbers = ()
        self._merged_to = b""

    # The feature level

    def raise_level(self, level: int) -> None:
        """Bar the data directory, from now on, to programs that know only lower levels than ``level``."""
        assert level <= FEATURE_LEVEL, "a directory is raised only to what this program understands"
        if level > self.level:
            with self.writing() as transaction:
                transaction.put(FORMAT_KEY, encode_format(b"state", level), db=self.database(META))
            self.level = level

    def hold_level(self, level: int) -> None:
        """Keep the level at which an operator holds this host."""
        with self.writing() as transaction:
            transaction.put(LEVEL_HOLD_KEY, encode_level_hold(level), db=self.database(META))

    def level_hold(self) -> int:
        """The level at which an operator holds this host, or ``LEVEL_NOT_HELD``."""
        with self.reading(META) as transaction, self.naming("hold of the feature level"):
            record = transaction.get(LEVEL_HOLD_KEY)
            return LEVEL_NOT_HELD if record is None else decode_level_hold(record)

    # Writing

    def commit(self, batch: StateBatch) -> None:
        """Write all images, visible with the last transaction; then a piece of the merge. Raises ``StorageError``.

        A flush merges a quarter more records than it brings: so merging keeps up with flushing, and no flush takes so
        long that applying has to wait for it.
        """
        self._pace.begin_flush()
        images = sorted(batch.images, key=_shard_of)
        records = sum(len(image.changes) for image in images)
        if records > SMALL_FLUSH_RECORDS_MAX or (records and self._runs):
            self._add_run(images, is_small=records <= SMALL_FLUSH_RECORDS_MAX)
        else:
            with self.writing() as transaction:
                cursor = transaction.cursor(self._keys)
                for image in images:
                    put_rows(cursor, _rows_of(image, self.homes[image.state.shard].prefix))
                    self._put_all_but_keys(transaction, image)
        budget = records + records // 4
        while budget > 0 and self._has_to_merge():
            self._pace.begin_transaction()
            budget -= self._merge(MERGED_UNDER_PRESSURE if self._pace.is_pressed else 1)
        self.sweep()

    def _add_run(self, images: Sequence[MachineImage], *, is_small: bool) -> None:
        """Write a run that is known with the machine states. A small one takes in what the newest one has."""
        changes = self._changes_of(images)
        run = self._run_to_fill()
        others = self._runs
        is_small = is_small and self._bytes_of(others[:1]) <= TRANSACTION_BYTES_MAX
        if is_small and others and others[0] not in self._merging:
            changes = self._joined(others[0], changes)
            others = others[1:]  # It stays as it is, for who reads it at this moment, until it is filled again.
        leaves = chain.from_iterable(leaves_of(prefix, changes[prefix], _SLICE_BYTES) for prefix in sorted(changes))
        self._fill(run, leaves)
        with self.writing() as transaction:
            for image in images:
                self._put_all_but_keys(transaction, image)
            self._put_runs(transaction, (run, *others))
        self._note_runs((run, *others))

    def _put_all_but_keys(self, transaction: Transaction, image: MachineImage) -> None:
        self._put_machine(transaction, image.state)
        if image.expiries:
            assert self.level, "programs that know nothing of keys that expire may still start from here"
            home = self.homes[image.state.shard]
            change_expiries(transaction.cursor(self._expiries), home.number, image.expiries)

    def _changes_of(self, images: Sequence[MachineImage]) -> Changes:
        changes: dict[bytes, Mapping[bytes, Record | None]] = {}
        for image in images:
            prefix = self.homes[image.state.shard].prefix
            sharing = changes.get(prefix)  # Those of another shard in the same home, and so of other keys.
            changes[prefix] = image.changes if sharing is None else {**sharing, **image.changes}
        return changes

    def _joined(self, run: int, changes: Changes) -> Changes:
        """What a run has, with ``changes`` over it."""
        joined: dict[bytes, dict[bytes, Record | None]] = {prefix: {} for prefix in changes}
        with self.reading(META) as transaction:
            for place, record in rows_of_run(transaction.cursor(self._run_databases[run]), b""):
                joined.setdefault(place[: SHARD_KEY.size], {})[place[SHARD_KEY.size :]] = record
        for prefix, later in changes.items():
            joined[prefix].update(later)
        return joined

    def _put_runs(self, transaction: Transaction, runs: RunNumbers) -> None:
        record = encode_runs(runs, self._run_sums if self.level else None)
        transaction.put(RUNS_KEY, record, db=self.database(META))

    def _fill(self, number: int, slices: Iterator[list[Leaf]]) -> None:
        """Write a run that nobody knows of yet, in transactions of bounded size: LMDB never returns their memory."""
        run = self._run_databases[number]
        with self.writing() as transaction:
            if transaction.stat(run)["entries"]:
                transaction.drop(run, delete=False)
        found = UNKNOWN_SUM
        is_all = False
        while not is_all:
            self._pace.begin_transaction()
            size = 0
            with self.writing() as transaction:
                cursor = transaction.cursor(run)
                while not is_all and size < TRANSACTION_BYTES_MAX:
                    leaves = next(slices, [])
                    cursor.putmulti(leaves, append=True)
                    found = add_to_sum(found, leaves)
                    size += sum(map(len, map(_leaf_in, leaves)))
                    is_all = not leaves
        self._run_sums[number] = found
        self._checked.discard(number)

    def _run_to_fill(self) -> int:
        while len(self._runs) == RUNS_MAX:
            self._has_to_merge()
            self._merge()
        return min(set(range(RUNS_MAX)) - set(self._runs))

    def merge_at_rest(self) -> bool:
        """Merge a piece of whatever runs there are; whether there is more to merge.

        For times in which nothing is written: reads of old keys then look into one database.
        """
        if not self._merging:
            unchecked = next((run for run in self._runs if run not in self._checked), None)
            if unchecked is not None:
                self._check_runs([unchecked])
                self._checked.add(unchecked)
                return True
            self._merging, self._merged_to = self._runs, b""
        if self._merging:
            self._merge()
        return bool(self._runs)

    def scrub(self) -> bool:
        """Look for damage in some of the keys; False when all were looked at lately."""
        return self._scrubbing.step()

    def _check_runs(self, runs: Iterable[int]) -> None:
        """Read these runs whole, in some 50 ms each: what is missing in one would bring back an older value."""
        with self.lmdb.begin(buffers=True) as lending, self.naming("runs"):
            for run in runs:
                if run in self._run_sums:
                    check_run(lending, self._run_databases[run], self._run_sums[run])

    def runs_bytes(self) -> int:
        """What all runs take on disk."""
        return self._bytes_of(self._runs)

    def _bytes_of(self, runs: RunNumbers) -> int:
        with self.reading(META) as transaction:
            each = [transaction.stat(self._run_databases[run]) for run in runs]
        return sum(run["psize"] * (run["leaf_pages"] + run["overflow_pages"]) for run in each)

    def _has_to_merge(self) -> bool:
        if not self._merging and len(self._runs) >= MERGED_RUNS:
            self._merging, self._merged_to = self._runs, b""
        return bool(self._merging)

    def _merge(self, times: int = 1) -> int:
        """Merge the next records of the runs being merged, in one transaction; how many that were."""
        merging = [self._run_databases[number] for number in self._merging]
        merged = 0
        with self.writing() as transaction, self.lmdb.begin(buffers=True) as lending:
            for _ in range(times):
                rows = next_rows(lending, merging, self._merged_to, MERGE_RECORDS_MAX, TRANSACTION_BYTES_MAX)
                if not rows:
                    break
                put_rows(transaction.cursor(self._keys), rows)
                self._merged_to = rows[-1][0]
                merged += len(rows)
            if not merged:
                # One at a time, the oldest first: each takes milliseconds, and those that are left hide it as they did.
                transaction.drop(merging[-1], delete=False)
                self._put_runs(transaction, self._runs[:-1])
        if not merged:
            self._note_runs(self._runs[:-1])
            self._merging = self._merging[:-1]
            self._may_be_unowned = True  # Rows of a shard that is gone came from the run into the keys.
        return merged

    def _note_runs(self, runs: RunNumbers) -> None:
        """There are these from now on. Who reads looks into them and then into the keys."""
        self._runs: RunNumbers = runs
        self._runs_to_read: Sequence[Database] = tuple([self._run_databases[run] for run in runs])

    def save_shard_map(self, shard_map: ShardMap, host: HostId) -> None:
        """Keep the map and create, empty, those of its shards that belong on ``host`` and do not exist."""
        with self.writing() as transaction:
            transaction.put(SHARD_MAP_KEY, encode_shard_map(shard_map), db=self.database(META))
            for shard in shards_kept_on(shard_map, host):
                self._create_shard(transaction, shard, shard.membership.replica_on(host), shard_map.epoch)

    def _create_shard(self, transaction: Transaction, shard: Shard, replica: ReplicaId, epoch: int) -> None:
        """Create an empty shard of the map, unless it is here or was removed from here."""
        if transaction.get(shard_key(shard.shard), db=self._machines) is not None:
            return
        if read_replica(transaction, self.database(META), shard.shard) is None:
            self._put_machine(transaction, first_state(shard, epoch), self._home_for(transaction, shard.shard))
            if replica:
                put_replica(transaction, self.database(META), shard.shard, replica, is_removed=False)

    def create_replica(self, replica: ReplicaId, state: MachineState) -> None:
        """Keep the state of a new replica, and its number."""
        with self.writing() as transaction:
            assert self.read_machine(transaction, state.shard) is None, "this host holds one replica of a shard at most"
            known = read_replica(transaction, self.database(META), state.shard)
            assert known is None or known.replica < replica, "replica numbers are never used again"
            put_replica(transaction, self.database(META), state.shard, replica, is_removed=False)
            self._put_machine(transaction, state, self._home_for(transaction, state.shard))

    def remove_replica(self, shard: ShardId, replica: ReplicaId) -> None:
        """Put a tombstone in place of a replica and everything that it applied.

        From then on its keys belong to nobody, and ``sweep`` deletes them. At level 0 the shard would find them again
        if it came back, so they go at once, however many they are.
        """
        with self.writing() as transaction:
            put_replica(transaction, self.database(META), shard, replica, is_removed=True)
            if not self.level:
                self._delete_keys(transaction, shard)
            transaction.delete(shard_key(shard), db=self._machines)
        self.homes.pop(shard, None)
        self._may_be_unowned = True

    # The whole state of a shard, which comes as a copy

    def begin_home(self) -> int:
        """An empty home. What is put there belongs to no shard, and nobody deletes it before ``give_up_home``."""
        with self.writing() as transaction:
            home = self._new_home(transaction)
        self._being_filled.add(home)
        return home

    def fill_home(self, home: int, records: Sequence[Row], expiries: Sequence[Expiry] = ()) -> None:
        """Put routing keys and records, ascending and behind all that are there, into ``home``: one transaction."""
        prefix = SHARD_KEY.pack(home)
        with self.writing() as transaction:
            cursor = transaction.cursor(self._keys)
            # Where these are the last of all keys, LMDB leaves no page half empty behind it.
            is_last = not cursor.last() or cursor.key() < prefix + records[0][0] if records else False
            cursor.putmulti([(prefix + key, record) for key, record in records], append=is_last)
            put_expiries(transaction.cursor(self._expiries), home, expiries)
        self.sweep()

    def move_in(self, state: MachineState, home: int) -> None:
        """Put ``state`` with the keys in ``home`` in place of all that the shard had."""
        with self.writing() as transaction:
            self._put_machine(transaction, state, home)
        self.homes[state.shard] = Home.of(home, state.key_range)

    def give_up_home(self, home: int) -> None:
        """Nothing more comes for ``home``. Unless a shard moved in, what is there belongs to nobody."""
        self._being_filled.discard(home)
        self._may_be_unowned = True

    def replace_shard(self, state: MachineState, records: Iterator[Row]) -> None:
        """Put a shard's whole state in place of the one before, where there is one home for both.

        ``records`` are routing keys and records, ascending; a ``CopyFailed`` that they raise leaves the old state. They
        are written as a run that also deletes what is not among them, and merged at once, so that no flush pays for it.
        """
        home = self.homes[state.shard]
        run = self._run_to_fill()
        try:
            self._fill(run, leaves_of_rows(home.prefix, replacing(self._keys_at(home), records), _SLICE_BYTES))
        except CopyFailed:
            with self.writing() as transaction:
                transaction.drop(self._run_databases[run], delete=False)
            raise
        with self.writing() as transaction:
            self._put_machine(transaction, state)
            self._put_runs(transaction, (run, *self._runs))
        self._note_runs((run, *self._runs))
        self.homes[state.shard] = Home.of(home.number, state.key_range)
        while self.merge_at_rest():
            pass

    def _keys_at(self, home: Home) -> Iterator[bytes]:
        """All routing keys of a home, read a few at a time: a long transaction would keep old pages in use."""
        start = b""
        while True:
            with self.reading(KEYS) as transaction:
                keys = [key for key, _ in islice(self.records(transaction, home, start), MERGE_RECORDS_MAX)]
            yield from keys
            if len(keys) < MERGE_RECORDS_MAX:
                return
            start = keys[-1] + b"\0"

    def _delete_keys(self, transaction: Transaction, shard: ShardId) -> None:
        prefix = shard_key(shard)
        for database in (self._keys, *self._run_databases):
            cursor = transaction.cursor(database)
            found = cursor.set_range(prefix)
            while found and cursor.key().startswith(prefix):
                found = cursor.delete()

    def _put_machine(self, transaction: Transaction, state: MachineState, home: int | None = None) -> None:
        """Keep the state of a shard, whose keys lie in ``home`` or stay where they are."""
        number = self.homes[state.shard].number if home is None else home
        record = encode_machine_state(state, 0 if number == state.shard else number)
        transaction.put(shard_key(state.shard), record, db=self._machines)

    # Homes

    def _home_for(self, transaction: Transaction, shard: ShardId) -> int:
        """An empty home for a shard: at level 0 its number, under which nothing is left then."""
        return self._new_home(transaction) if self.level else shard

    def _new_home(self, transaction: Transaction) -> int:
        """A home that was never used here."""
        meta = self.database(META)
        record = transaction.get(NEXT_HOME_KEY, db=meta)
        with self.naming("homes"):
            number = FIRST_HOME if record is None else decode_next_home(record)
        transaction.put(NEXT_HOME_KEY, encode_next_home(number + 1), db=meta)
        return number

    def _read_home(self, shard: ShardId) -> Home | None:
        with self.reading(MACHINES) as transaction, self.naming(f"shard {shard}"):
            stored = transaction.get(shard_key(shard))
            return None if stored is None else Home.of(*decode_home(stored))

    def sweep(self) -> bool:
        """Delete some of the rows that no shard owns; whether there may be more of them."""
        if not (self.level and self._may_be_unowned):
            return False
        swept = 0
        homes = self._owned()
        unowned = self._rows_between(homes)
        if unowned:
            with self.writing() as transaction:
                cursor = transaction.cursor(self._keys)
                for start, end in unowned:
                    found = cursor.set_range(start)
                    while found and swept < SWEPT_ROWS_MAX and cursor.key() < end:
                        found = cursor.delete()
                        swept += 1
        elif self._count(self._expiries):
            with self.writing() as transaction:
                prefixes = {home.prefix for home in homes}
                swept = delete_expiries(transaction.cursor(self._expiries), prefixes, SWEPT_ROWS_MAX)
        self._may_be_unowned = swept > 0
        return self._may_be_unowned

    def _owned(self) -> list[Home]:
        """What all shards have, and what is to belong to one."""
        homes = [Home.of(home, KeyRange()) for home in self._being_filled]
        with self.reading(MACHINES) as transaction:
            for key, stored in transaction.cursor():
                with self.naming(f"machine state {key.hex()}"):
                    homes.append(Home.of(*decode_home(stored)))
        return homes

    def _rows_between(self, homes: Sequence[Home]) -> list[tuple[bytes, bytes]]:
        """The places between those of ``homes`` at which there are rows."""
        with self.reading(KEYS) as transaction:
            cursor = transaction.cursor()
            return [(start, end) for start, end in gaps(homes) if cursor.set_range(start) and cursor.key() < end]

    def _count(self, database: Database) -> int:
        with self.reading(META) as transaction:
            entries: int = transaction.stat(database)["entries"]
        return entries

    # Reading

    def get(self, shard: ShardId, key: bytes) -> Stored | None:
        """The flushed value of a routing key. Raises ``StorageError`` when the disk changed it.

        A flush whose commit returns at this very moment may not be seen yet.
        """
        return self.get_many(shard, (key,), 0)[0]

    def get_many(self, shard: ShardId, keys: Sequence[bytes], bytes_max: int) -> list[Stored | None]:
        """The same of the first of ``keys``, up to the one whose value passes ``bytes_max`` in all."""
        prefix = self.homes[shard].prefix
        found: list[Stored | None] = []
        try:
            transaction, databases = self._begin_get()
            try:
                get = transaction.get
                runs = [transaction.cursor(database) for database in databases]
                for key in keys:  # A call for each key would take half as long again.
                    place = prefix + key
                    record = None
                    for run in runs:
                        if run.set_range(place):
                            record = find_row(run.value(), place)
                            if record is not None:
                                break
                    else:
                        record = get(place)
                        if record is None:
                            check_absent(transaction.cursor(), place)
                        elif runs:
                            record = bytes(record)
                    stored = decode_record(key, record) if record else None
                    found.append(stored)
                    if stored is not None:
                        bytes_max -= len(stored.value)
                        if bytes_max < 0:
                            break
            finally:
                transaction.abort()
        except lmdb.Error as error:
            raise self.unreadable(error) from error
        except ValueError as error:
            raise damaged_leaf(place) from error
        return found

    def _begin_get(self) -> tuple[Transaction, Sequence[Database]]:
        # Asking the database which runs there are would cost as much as the read. If those known before the
        # transaction began are those known after, then none of them has been given to a newer flush in between.
        # Leaves are borrowed from the transaction (``buffers``), since of each only one record is wanted.
        begin: Any = self.lmdb.begin
        while True:
            databases = self._runs_to_read
            transaction = begin(self._keys, buffers=bool(databases))
            if databases is self._runs_to_read:
                return transaction, databases
            transaction.abort()

    def scan(self, shard: ShardId, start: bytes, end: bytes, within: KeyRange | None = None) -> Scan:
        """The routing keys and records in [``start``, ``end``), unchecked; see ``host.ports``."""
        home = self.homes[shard]
        with self.reading(KEYS) as transaction:
            sources = self._sources(transaction, home, end)
            scans = [source(start) if within is None else skip_scan(source, start, within) for source in sources]
            yield from heapq.merge(*scans, key=_key_of)

    def records(
        self, transaction: Transaction, home: Home, start: bytes = b"", end: bytes = b""
    ) -> Iterator[tuple[bytes, bytes]]:
        """The routing keys and records that a shard has at home in a read transaction, ascending, unchecked."""
        return newest_rows([source(start) for source in self._sources(transaction, home, end)])

    def _sources(self, transaction: Transaction, home: Home, end: bytes) -> list[Callable[[bytes], Iterator[Row]]]:
        """What reads the same from a key on: in each run, the newest first, then in the keys. Runs have deletions."""
        with self.naming("runs"):
            runs = decode_runs(transaction.get(RUNS_KEY, db=self.database(META)))
        beyond = min(home.end, home.prefix + end) if end else home.end

        def read(cursor: Cursor, is_run: bool, start: bytes) -> Iterator[Row]:
            place = max(home.start, home.prefix + start)
            # Each source ends with the range: behind it may lie any number of deletions.
            return _records_in(rows_of_run(cursor, place) if is_run else cursor if seek(cursor, place) else (), beyond)

        in_runs = [partial(read, transaction.cursor(self._run_databases[run]), True) for run in runs]
        return [*in_runs, partial(read, transaction.cursor(self._keys), False)]

    def due(self, shard: ShardId, until_ms: int, rows_max: int, after: Expiry = FIRST_EXPIRY) -> list[Expiry]:
        """Up to ``rows_max`` rows of keys that were to end by ``until_ms``, the earliest first."""
        home = self.homes[shard]
        with self.reading(EXPIRIES) as transaction:
            rows = expiries_of(transaction.cursor(self._expiries), home, after)
            due = takewhile(lambda expiry: expiry[0] <= until_ms, rows)
            return list(islice(due, rows_max))

    def expiries(self, transaction: Transaction, home: Home) -> Iterator[Expiry]:
        """All such rows that a shard has at home in a read transaction."""
        return expiries_of(transaction.cursor(self._expiries), home)

    def read_machine(self, transaction: Transaction, shard: ShardId) -> tuple[MachineState, Home] | None:
        """A shard's machine state and home in a read transaction; None when the host does not hold the shard."""
        stored = transaction.get(shard_key(shard), db=self._machines)
        if stored is None:
            return None
        with self.naming(f"shard {shard}"):
            return decode_machine_state(stored), Home.of(*decode_home(stored))

    def recover(self) -> tuple[ShardMap | None, dict[ShardId, MachineState], dict[ShardId, KeptReplica]]:
        """The shard map, all machine states, and this host's replicas, present and removed. Raises ``StorageError``.

        Runs are checked first: they hold no more than a few flushes.
        """
        self._check_runs(self._runs)
        with self.reading(META) as transaction:
            stored = transaction.get(SHARD_MAP_KEY)
            with self.naming("shard map"):
                shard_map = None if stored is None else decode_shard_map(stored)
            states = {}
            for key, value in transaction.cursor(self._machines):
                with self.naming(f"machine state {key.hex()}"):
                    state = decode_machine_state(value)
                    if shard_key(state.shard) != key:
                        raise StorageError(f"it is the state of shard {state.shard}")
                states[state.shard] = state
            with self.naming("replicas"):
                replicas = read_replicas(transaction, self.database(META))
        return shard_map, states, replicas


def _records_in(rows: Iterable[Row], beyond: bytes) -> Iterator[Row]:
    """Of ascending rows those up to the place ``beyond``, under their routing keys."""
    for place, record in rows:
        if place >= beyond:
            return
        yield place[SHARD_KEY.size :], record


def _rows_of(image: MachineImage, prefix: bytes) -> list[Row]:
    """The changes of an image as they lie among the keys, ascending, with nothing for a deletion."""
    return [(prefix + key, record or DELETED) for key, record in sorted(image.changes.items(), key=_key_of)]


def _shard_of(image: MachineImage) -> ShardId:
    return image.state.shard
