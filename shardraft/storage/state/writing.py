"""The state environment: keys and machine states of all shards of a host, and the shard map.

What a flush writes can be read from its last transaction on, the one that holds the machine states, so that each
shard's keys are always exactly those of its machine state's ``last_applied`` (``runs`` says how).
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import chain, islice
from operator import itemgetter
from pathlib import Path
from typing import Final, TypeAlias

from shardraft.errors import SnapshotFailed
from shardraft.host.ports import first_state, shards_kept_on
from shardraft.host.turn import StateBatch
from shardraft.kv.commands import Expiry
from shardraft.kv.machine import MachineImage, MachineState
from shardraft.kv.records import Record, encode_record
from shardraft.kv.renewals import RENEWALS_LEVEL, renewed
from shardraft.octets.functions import crc32
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.shard_map import Shard, ShardMap
from shardraft.shards.splits import FIRST_EPOCH
from shardraft.storage.environment import META, Transaction
from shardraft.storage.layout import (
    DIGESTS_KEY,
    EMPTY_SUM,
    FORMAT_KEY,
    IDENTITY_KEY,
    LEVEL_HOLD_KEY,
    NEXT_NAMESPACE_KEY,
    RUNS_KEY,
    SHARD_KEY,
    SHARD_MAP_KEY,
    Digests,
    NamespaceDigests,
    RunSum,
    are_former_runs,
    decode_digests,
    decode_level_hold,
    decode_next_namespace,
    decode_run_sums,
    decode_runs,
    encode_digests,
    encode_format,
    encode_level_hold,
    encode_next_namespace,
    encode_runs,
    shard_key,
)
from shardraft.storage.pacing import Pace
from shardraft.storage.state.digests import DigestedTree, compare_digests, read_rows
from shardraft.storage.state.expiries import expiry_rows, unowned_rows
from shardraft.storage.state.namespaces import (
    BEHIND_ALL,
    FIRST_NAMESPACE,
    KeyNamespace,
    behind,
    gaps,
    put_replica,
    read_replica,
)
from shardraft.storage.state.pages import check_pages
from shardraft.storage.state.reading import EXPIRIES, KEYS, MACHINES, StateReader
from shardraft.storage.state.renewals import renewed_record
from shardraft.storage.state.runs import (
    CACHED_SECONDS,
    DELETED,
    MERGED_RUNS,
    RUNS_MAX,
    Leaf,
    Row,
    RunNumbers,
    add_to_sum,
    check_run,
    leaves_of,
    leaves_of_rows,
    next_rows,
    replacing,
    rows_of_run,
    take_over_runs,
)
from shardraft.storage.state.scrubbing import Scrubbing
from shardraft.types import FEATURE_LEVEL, LEVEL_NOT_HELD, HostId, Identity, ReplicaId, ShardId
from shardraft.wire.stored import (
    decode_namespace,
    encode_identity,
    encode_machine_state,
    encode_shard_map,
)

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


class StateEnvironment(StateReader):
    """Flushes, merges, copies that come in and sweeps: all of them belong to the state's thread."""

    def __init__(self, path: Path, map_bytes: int, *, create: bool = False) -> None:
        """Open it and check all of it, or make it with ``create``. Raises ``StorageError``."""
        found = {KEYS: {}, EXPIRIES: {}} if create else check_pages(path, (KEYS, EXPIRIES))
        super().__init__(path, map_bytes, create=create)
        try:
            self._digests = self._checked_digests(found)
            with self.reading(EXPIRIES) as transaction:
                prefixes = self._digests.expiries
                self._renewed_prefixes.update(each for each in prefixes if self._renewals(transaction, each).exist())
                split = [state.shard for state in self._machine_states(transaction) if state.epoch > FIRST_EPOCH]
            self._narrowed_namespaces = {self.namespaces[shard].number: b"" for shard in split}
            """Homes that may have expiry rows of keys that no shard owns, and where the search for them continues."""
        except BaseException:
            self.close()
            raise
        self._note_runs()
        self._key_tree = DigestedTree(self, KEYS, self._digests.keys)
        self._expiry_tree = DigestedTree(self, EXPIRIES, self._digests.expiries)
        self._may_be_unowned = True
        """There may be rows that no shard owns: a crash, a removal or a copy left them."""
        self._being_filled: set[int] = set()
        """Homes with rows that will belong to a shard."""
        self._checked: set[int] = set()
        """Runs that were read whole before they are merged."""
        self._filled_at: dict[int, float] = {}
        self._scrubbing = Scrubbing(self, self._key_tree, self._expiry_tree)
        self._pace = Pace()
        self._merging: RunNumbers = ()
        self._merged_to = b""

    # Digests

    def _checked_digests(self, namespaces: dict[bytes, NamespaceDigests]) -> Digests:
        """The digests of what is there, given those of both trees. They must be the stored ones, if those hold."""
        with self.reading(META) as transaction:
            listed, stored = transaction.get(RUNS_KEY), transaction.get(DIGESTS_KEY)
            start = crc32(transaction.get(IDENTITY_KEY, b""))
            indexes = {state.shard: state.last_applied for state in self._machine_states(transaction)}
        with self.naming("runs"):
            runs, known = decode_runs(listed), decode_run_sums(listed)
        if runs and are_former_runs(listed):
            take_over_runs(self, [self._run_databases[run] for run in runs], self.database(KEYS))
            runs, namespaces = (), check_pages(self.path, namespaces)
        sums = {run: self._check_run(run, known.get(run)) for run in runs}
        found = Digests(start, indexes, sums, namespaces[KEYS], namespaces[EXPIRIES])
        with self.naming("digests"):
            if stored is not None and (kept := decode_digests(stored)).start == start:
                compare_digests(found, kept)
        return found

    @contextmanager
    def _changing(self) -> Iterator[Transaction]:
        """A write transaction that changes what the digests speak of, and so ends with them."""
        with self.writing() as transaction:
            yield transaction
            transaction.put(DIGESTS_KEY, encode_digests(self._digests), db=self.database(META))

    def write_identity(self, identity: Identity) -> None:
        with self._changing() as transaction:
            transaction.put(IDENTITY_KEY, record := encode_identity(identity), db=self.database(META))
            self._digests.start = crc32(record)

    def _check_run(self, run: int, expected: RunSum | None) -> RunSum:
        """Read a run whole, in some 50 ms: what is missing there would bring back an older value."""
        with self.lmdb.begin(buffers=True) as lending, self.naming("runs"):
            return check_run(lending, self._run_databases[run], expected)

    def _check_one_of(self, runs: Iterable[int]) -> bool:
        """Check a run before it is passed on, since damage would then look right; False when all are checked."""
        run = next((run for run in runs if run not in self._checked), None)
        if run is not None:
            self._check_run(run, self._digests.runs[run])
            self._checked.add(run)
        return run is not None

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
        if self.level < RENEWALS_LEVEL and any(image.renewals for image in images):
            records += sum(len(image.renewals) for image in images)
            self._add_rewriting_run(images)
        elif records > SMALL_FLUSH_RECORDS_MAX or (records and self._runs):
            self._add_run(images, is_small=records <= SMALL_FLUSH_RECORDS_MAX)
        else:
            with self._changing() as transaction:
                for image in images:
                    self._key_tree.put(transaction, _rows_of(image, self.namespaces[image.state.shard].prefix))
                    self._put_all_but_keys(transaction, image)
        for image in images:
            self._note_range(image.state)
        budget = records + records // 4
        while budget > 0 and self._has_to_merge():
            self._pace.begin_transaction()
            cached_since = time.monotonic() - CACHED_SECONDS
            if not self._check_one_of(run for run in self._merging if self._filled_at.get(run, 0) < cached_since):
                budget -= self._merge(MERGED_UNDER_PRESSURE if self._pace.is_pressed else 1)
        self.sweep()

    def _note_range(self, state: MachineState) -> None:
        """``state`` is committed. If a split has narrowed it, the keys that it gave up may belong to nobody here."""
        namespace = KeyNamespace.of(self.namespaces[state.shard].number, state.key_range)
        if namespace != self.namespaces[state.shard]:
            self.namespaces[state.shard] = namespace
            self._note_narrowed(namespace)

    def _note_narrowed(self, namespace: KeyNamespace) -> None:
        """Some or all of the keys in ``namespace`` may have lost their shard."""
        self._may_be_unowned = True
        if namespace.prefix in self._digests.expiries:
            self._narrowed_namespaces[namespace.number] = b""

    def split_shard(self, parent: MachineState, child: MachineState) -> None:
        """Store both halves of a split, with the child in the parent's home."""
        namespace = self.namespaces[parent.shard].number
        with self._changing() as transaction:
            self._put_machine(transaction, parent)
            self._put_machine(transaction, child, namespace)
        for state in (parent, child):
            self.namespaces[state.shard] = KeyNamespace.of(namespace, state.key_range)

    def _add_run(self, images: Sequence[MachineImage], *, is_small: bool) -> None:
        """Write a run that is known with the machine states. A small one takes in what the newest one has."""
        changes = self._changes_of(images)
        run = self._run_to_fill()
        others = self._runs
        is_small = is_small and self._bytes_of(others[:1]) <= TRANSACTION_BYTES_MAX
        if is_small and others and others[0] not in self._merging:
            self._check_one_of(others[:1])
            changes = self._joined(others[0], changes)
            others = others[1:]  # It stays as it is, for who reads it at this moment, until it is filled again.
        leaves = chain.from_iterable(leaves_of(prefix, changes[prefix], _SLICE_BYTES) for prefix in sorted(changes))
        self._publish_run(images, run, self._fill(run, leaves), others)

    def _add_rewriting_run(self, images: Sequence[MachineImage]) -> None:
        """Write a run in which renewals are whole records, because older versions may still open this directory.

        The values are streamed from the store, so memory use does not depend on their number.
        """
        run = self._run_to_fill()
        leaves = chain.from_iterable(
            leaves_of_rows(self.namespaces[image.state.shard].prefix, self._rewritten_rows(image), _SLICE_BYTES)
            for image in sorted(images, key=lambda image: self.namespaces[image.state.shard].start)
        )
        self._publish_run(images, run, self._fill(run, leaves), self._runs)

    def _rewritten_rows(self, image: MachineImage) -> Iterator[Row]:
        for key in sorted({*image.changes, *image.renewals}):
            renewal = image.renewals.get(key)
            if key in image.changes:
                record = image.changes[key]
                yield key, renewed_record(key, record, renewal) if record else DELETED
            elif (stored := self.get(image.state.shard, key)) is not None:
                yield key, encode_record(key, renewed(stored, renewal))

    def _publish_run(self, images: Sequence[MachineImage], run: int, filled: RunSum, others: RunNumbers) -> None:
        with self._changing() as transaction:
            for image in images:
                self._put_all_but_keys(transaction, image)
            self._put_runs(transaction, {run: filled}, others)
        self._note_runs()

    def _put_all_but_keys(self, transaction: Transaction, image: MachineImage) -> None:
        self._put_machine(transaction, image.state)
        if image.expiries:
            assert self.level, "programs that know nothing of keys that expire may still start from here"
            namespace = self.namespaces[image.state.shard]
            rows = expiry_rows(namespace.number, image.expiries)
            if self.level >= RENEWALS_LEVEL:
                rows += self._renewals(transaction, namespace.prefix).changes(image)
                if image.renewals:
                    self._renewed_prefixes.add(namespace.prefix)
            self._expiry_tree.put(transaction, rows)

    def _changes_of(self, images: Sequence[MachineImage]) -> Changes:
        changes: dict[bytes, Mapping[bytes, Record | None]] = {}
        for image in images:
            prefix = self.namespaces[image.state.shard].prefix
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

    def _put_runs(self, transaction: Transaction, new: dict[int, RunSum], older: RunNumbers) -> None:
        self._digests.runs = new | {run: self._digests.runs[run] for run in older}
        transaction.put(RUNS_KEY, encode_runs((*new, *older)), db=self.database(META))

    def _fill(self, number: int, slices: Iterator[list[Leaf]]) -> RunSum:
        """Write a run that nobody knows of yet, in transactions of bounded size: LMDB never returns their memory."""
        run = self._run_databases[number]
        with self.writing() as transaction:
            if transaction.stat(run)["entries"]:
                transaction.drop(run, delete=False)
        found = EMPTY_SUM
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
        self._checked.discard(number)
        self._filled_at[number] = time.monotonic()
        return found

    def _run_to_fill(self) -> int:
        while len(self._runs) == RUNS_MAX:
            self._has_to_merge()
            self._merge()
        return min(set(range(RUNS_MAX)) - set(self._runs))

    def merge_when_idle(self) -> bool:
        """Merge a piece of whatever runs there are; whether there is more to merge.

        For times in which nothing is written: reads of old keys then look into one database.
        """
        if not self._merging:
            if self._check_one_of(self._runs):
                return True
            self._merging, self._merged_to = self._runs, b""
        if self._merging:
            self._merge()
        return bool(self._runs)

    def scrub(self) -> bool:
        """Look for damage in some of the keys; False when all were looked at lately."""
        return self._scrubbing.step()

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
        with self._changing() as transaction, self.lmdb.begin(buffers=True) as lending:
            for _ in range(times):
                rows = next_rows(lending, merging, self._merged_to, MERGE_RECORDS_MAX, TRANSACTION_BYTES_MAX)
                if not rows:
                    break
                self._key_tree.put(transaction, rows)
                self._merged_to = rows[-1][0]
                merged += len(rows)
            if not merged:
                # One at a time, the oldest first: each takes milliseconds, and those that are left hide it as they did.
                transaction.drop(merging[-1], delete=False)
                self._put_runs(transaction, {}, self._runs[:-1])
        if not merged:
            self._note_runs()
            self._merging = self._merging[:-1]
            self._may_be_unowned = True  # Rows of a shard that is gone came from the run into the keys.
        return merged

    def _note_runs(self) -> None:
        """The list of runs is committed. Who reads looks into them and then into the keys."""
        self._runs: RunNumbers = tuple(self._digests.runs)
        self._runs_to_read = tuple([self._run_databases[run] for run in self._runs])

    def save_shard_map(self, shard_map: ShardMap, host: HostId) -> None:
        """Keep the map and create, empty, those of its shards that belong on ``host`` and do not exist."""
        with self._changing() as transaction:
            transaction.put(SHARD_MAP_KEY, encode_shard_map(shard_map), db=self.database(META))
            for shard in shards_kept_on(shard_map, host):
                self._create_shard(transaction, shard, shard.membership.replica_on(host), shard_map)

    def _create_shard(self, transaction: Transaction, shard: Shard, replica: ReplicaId, shard_map: ShardMap) -> None:
        """Create an empty shard of the map, unless it is here or was removed from here."""
        if transaction.get(shard_key(shard.shard), db=self._machines) is not None:
            return
        if read_replica(transaction, self.database(META), shard.shard) is None:
            self._put_machine(transaction, first_state(shard_map, shard), self._namespace_for(transaction, shard.shard))
            if replica:
                put_replica(transaction, self.database(META), shard.shard, replica, is_removed=False)

    def create_replica(self, replica: ReplicaId, state: MachineState) -> None:
        """Keep the state of a new replica, and its number."""
        with self._changing() as transaction:
            assert self.read_machine(transaction, state.shard) is None, "this host holds one replica of a shard at most"
            known = read_replica(transaction, self.database(META), state.shard)
            assert known is None or known.replica < replica, "replica numbers are never used again"
            put_replica(transaction, self.database(META), state.shard, replica, is_removed=False)
            self._put_machine(transaction, state, self._namespace_for(transaction, state.shard))

    def remove_replica(self, shard: ShardId, replica: ReplicaId) -> None:
        """Put a tombstone in place of a replica and everything that it applied.

        From then on its keys belong to nobody, and ``sweep`` deletes them. At level 0 the shard would find them again
        if it came back, so they go at once, however many they are.
        """
        self._note_narrowed(self.namespaces[shard])
        with self._changing() as transaction:
            put_replica(transaction, self.database(META), shard, replica, is_removed=True)
            if not self.level:
                self._delete_keys(transaction, shard)
            transaction.delete(shard_key(shard), db=self._machines)
            self._digests.indexes.pop(shard, None)
        self.namespaces.pop(shard, None)

    # The whole state of a shard, which comes as a copy

    def begin_namespace(self) -> int:
        """An empty home. What is put there belongs to no shard, and nobody deletes it before ``give_up_namespace``."""
        with self.writing() as transaction:
            namespace = self._new_namespace(transaction)
        self._being_filled.add(namespace)
        return namespace

    def fill_namespace(self, namespace: int, records: Sequence[Row], expiries: Sequence[Expiry] = ()) -> None:
        """Put routing keys and records, ascending and behind all that are there, into ``namespace``: one transaction."""
        prefix = SHARD_KEY.pack(namespace)
        with self._changing() as transaction:
            self._key_tree.fill(transaction, [(prefix + key, record) for key, record in records])
            self._expiry_tree.put(transaction, expiry_rows(namespace, dict.fromkeys(expiries, True)))
        self.sweep()

    def move_in(self, state: MachineState, namespace: int) -> None:
        """Put ``state`` with the keys in ``namespace`` in place of all that the shard had."""
        self._note_narrowed(self.namespaces[state.shard])
        with self._changing() as transaction:
            self._put_machine(transaction, state, namespace)
        self.namespaces[state.shard] = KeyNamespace.of(namespace, state.key_range)
        if state.lineage and state.epoch > FIRST_EPOCH:  # A forced recovery may keep only a part of a snapshot.
            self._note_narrowed(self.namespaces[state.shard])

    def give_up_namespace(self, namespace: int) -> None:
        """Nothing more comes for ``namespace``. Unless a shard moved in, what is there belongs to nobody."""
        self._being_filled.discard(namespace)
        self._may_be_unowned = True

    def replace_shard(self, state: MachineState, records: Iterator[Row]) -> None:
        """Put a shard's whole state in place of the one before, where there is one home for both.

        ``records`` are routing keys and records, ascending; a ``SnapshotFailed`` that they raise leaves the old state. They
        are written as a run that also deletes what is not among them, and merged at once, so that no flush pays for it.
        """
        namespace = self.namespaces[state.shard]
        run = self._run_to_fill()
        rows = replacing(self._keys_at(namespace), records)
        try:
            filled = self._fill(run, leaves_of_rows(namespace.prefix, rows, _SLICE_BYTES))
        except SnapshotFailed:
            with self.writing() as transaction:
                transaction.drop(self._run_databases[run], delete=False)
            raise
        with self._changing() as transaction:
            self._put_machine(transaction, state)
            self._put_runs(transaction, {run: filled}, self._runs)
        self._note_runs()
        self.namespaces[state.shard] = KeyNamespace.of(namespace.number, state.key_range)
        while self.merge_when_idle():
            pass

    def _keys_at(self, namespace: KeyNamespace) -> Iterator[bytes]:
        """All routing keys of a home, read a few at a time: a long transaction would keep old pages in use."""
        start = b""
        while True:
            with self.reading(KEYS) as transaction:
                keys = [key for key, _ in islice(self.records(transaction, namespace, start), MERGE_RECORDS_MAX)]
            yield from keys
            if len(keys) < MERGE_RECORDS_MAX:
                return
            start = keys[-1] + b"\0"

    def _delete_keys(self, transaction: Transaction, shard: ShardId) -> None:
        prefix = shard_key(shard)
        while self._key_tree.delete(transaction, prefix, prefix + BEHIND_ALL, SWEPT_ROWS_MAX):
            pass
        for run in self._runs:
            self._check_run(run, self._digests.runs[run])
            cursor = transaction.cursor(self._run_databases[run])
            found = cursor.set_range(prefix)
            while found and cursor.key().startswith(prefix):
                found = cursor.delete()
            self._digests.runs[run] = add_to_sum(EMPTY_SUM, transaction.cursor(self._run_databases[run]))

    def _put_machine(self, transaction: Transaction, state: MachineState, namespace: int | None = None) -> None:
        """Keep the state of a shard, whose keys lie in ``namespace`` or stay where they are."""
        number = self.namespaces[state.shard].number if namespace is None else namespace
        record = encode_machine_state(state, 0 if number == state.shard else number)
        transaction.put(shard_key(state.shard), record, db=self._machines)
        self._digests.indexes[state.shard] = state.last_applied

    # Homes

    def _namespace_for(self, transaction: Transaction, shard: ShardId) -> int:
        """An empty home for a shard: at level 0 its number, under which nothing is left then."""
        return self._new_namespace(transaction) if self.level else shard

    def _new_namespace(self, transaction: Transaction) -> int:
        """A home that was never used here."""
        meta = self.database(META)
        record = transaction.get(NEXT_NAMESPACE_KEY, db=meta)
        with self.naming("homes"):
            number = FIRST_NAMESPACE if record is None else decode_next_namespace(record)
        transaction.put(NEXT_NAMESPACE_KEY, encode_next_namespace(number + 1), db=meta)
        return number

    def sweep(self) -> bool:
        """Delete some of the rows that no shard owns; whether there may be more of them."""
        if not (self.level and self._may_be_unowned):
            return False
        namespaces = self._owned()
        # Expiry rows are ordered by time, so gaps show only those of homes without any shard.
        whole = [KeyNamespace.of(namespace.number, KeyRange()) for namespace in namespaces]
        self._may_be_unowned = (
            self._sweep(self._key_tree, namespaces)
            or self._sweep(self._expiry_tree, whole)
            or self._sweep_narrowed(namespaces)
        )
        return self._may_be_unowned

    def _sweep_narrowed(self, namespaces: Sequence[KeyNamespace]) -> bool:
        """Search one step further for expiry and renewal rows that a departed shard left; False when all is done."""
        while self._narrowed_namespaces:
            number, start = next(iter(self._narrowed_namespaces.items()))
            owners = [namespace for namespace in namespaces if namespace.number == number]
            with self.reading(EXPIRIES) as transaction:
                rows = read_rows(transaction.cursor(), start or SHARD_KEY.pack(number), behind(number))
            if rows and owners:
                self._narrowed_namespaces[number] = rows[-1][0] + b"\0"
                if unowned := unowned_rows(rows, owners):
                    with self._changing() as transaction:
                        self._expiry_tree.put(transaction, unowned)
                return True
            del self._narrowed_namespaces[number]
        return False

    def _owned(self) -> list[KeyNamespace]:
        """What all shards have, and what is to belong to one."""
        namespaces = [KeyNamespace.of(namespace, KeyRange()) for namespace in self._being_filled]
        with self.reading(MACHINES) as transaction:
            for key, stored in transaction.cursor():
                with self.naming(f"machine state {key.hex()}"):
                    namespaces.append(KeyNamespace.of(*decode_namespace(stored)))
        return namespaces

    def _sweep(self, tree: DigestedTree, namespaces: Sequence[KeyNamespace]) -> bool:
        """Delete some rows in the first gap between ``namespaces`` that has any; whether there was one."""
        with self.reading(tree.name) as transaction:
            cursor = transaction.cursor()
            gap = next(
                (each for each in gaps(namespaces) if cursor.set_range(each[0]) and cursor.key() < each[1]), None
            )
        if gap is not None:
            with self._changing() as transaction:
                tree.delete(transaction, *gap, SWEPT_ROWS_MAX)
        return gap is not None


def _rows_of(image: MachineImage, prefix: bytes) -> list[Row]:
    """The changes of an image as they lie among the keys, ascending, with nothing for a deletion."""
    return [(prefix + key, record or DELETED) for key, record in sorted(image.changes.items(), key=_key_of)]


def _shard_of(image: MachineImage) -> ShardId:
    return image.state.shard
