"""A class to replicate, and local copies of a machine on a simulated cluster."""

from shardraft.requests import Consistency
from shardraft_router import command
from shardraft_router.core import RouterLimits
from shardraft_router.core.limits import STATE_BYTES_MAX
from shardraft_router.core.machines.definition import Definition
from shardraft_router.core.machines.format import CHECKED, INITIAL_POSITION, WANTS_TRIALS, MachineKeys, Manifest
from shardraft_router.core.machines.local_copy import LocalCopy
from shardraft_router.core.machines.writer import LogWriter

KEYS = MachineKeys(b"m")
TIMEOUT_US = 30_000_000
EVERY_TYPE = [None, True, 1.5, "é\n", b"\xff", (1, [2]), {3}, frozenset("a"), {2: 1, (1,): 0}, {"$set": 1}, 1 << 1100]


class Table:
    def __init__(self):
        self.rows = {}
        self.writes = 0

    @command
    def set(self, key, value):
        self.rows[key] = value
        self.writes += 1
        return self.writes

    @command
    def pop(self, key):
        return self.rows.pop(key)


class Copy:
    def __init__(self, cluster, cls=Table, *, repair=False, state_bytes_max=STATE_BYTES_MAX):
        self.cluster, self.definition = cluster, Definition(cls)
        self.client = cluster.world.add_client(RouterLimits())
        self.local = LocalCopy(
            self.client.core, KEYS, self.definition, f"w{self.client.node}{CHECKED}", TIMEOUT_US, repair
        )
        self.warnings = []
        self.local.on_warning = self.warnings.append
        self.writer = LogWriter(self.local, state_bytes_max, interval_bytes=1000)
        self.run(self.local.open())

    def run(self, steps):
        for call in steps:
            self.client.pump()
            self.cluster.wait(call)

    def submit(self, method, *arguments, call_id=None, timeout_us=TIMEOUT_US, **keywords):
        text = self.definition.encode_command(method, arguments, call_id, keywords)
        return self.writer.submit(text, self.client.clock.now_us() + timeout_us)

    def do(self, method, *arguments, **options):
        pending = self.submit(method, *arguments, **options)
        self.run([pending.call])
        return self.writer.result_of(pending)

    def state(self):
        self.run(self.local.catch_up(Consistency.LINEARIZABLE, self.client.clock.now_us() + TIMEOUT_US))
        return self.local.state.instance

    def write_until_snapshot(self):
        before = self.local.state.manifest.position
        for _ in range(100):
            self.do(Table.set, "filler", "x" * 400)
            if self.local.state.manifest.position > before:
                return
        raise AssertionError("no snapshot was stored")


def create_as_an_earlier_version(cluster):
    """Create the machine as version 0.11.0 did: without an initial state, and without trials of its commands."""
    cluster.write(KEYS.manifest, Manifest(f"earlier{CHECKED}").encode())
    return cluster


def stored(cluster, prefix=KEYS.prefix):
    """Return (key, revision, value) for each committed key under ``prefix``, in key order."""
    skip = cluster.world.shard_map.partitioning.slot_bytes
    items = cluster.world.invariants.oracle(1).items
    return sorted((key[skip:], *item) for key, item in items.items() if key[skip:].startswith(prefix))


def stored_later(cluster, prefix):
    """Like ``stored``, without the snapshot and the log entry with which the machine was created."""
    snapshot, entry = KEYS.snapshot_at(INITIAL_POSITION), f"{WANTS_TRIALS}-0".encode()
    return [row for row in stored(cluster, prefix) if not row[0].startswith(snapshot) and not row[0].endswith(entry)]
