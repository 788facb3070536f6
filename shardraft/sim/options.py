"""What a simulated world is made of, and how a seed varies what is left open."""

from __future__ import annotations

from random import Random

import attrs

from shardraft.config import HostConfig, Limits, PlannerConfig, RaftConfig
from shardraft.errors import InvalidArgument
from shardraft.sim.workloads.keys import WorkloadOptions
from shardraft_router.core import RouterLimits


@attrs.frozen(slots=True, kw_only=True)
class SimulationOptions:
    """One simulation. ``learners``: how many learners per tier, nearest to the voters first.

    ``spares`` are further hosts, outside every shard at first: members change among the faults where there are any.
    ``readers`` are further clients that read at every replica under every policy, and have all ages checked.
    ``watchers`` are further clients that watch and follow keys, and have every change checked.
    ``upgrades``: hosts and learners begin with older programs, are upgraded one by one, and may go back.
    ``disaster``: in the end a majority is lost for good, and the rest recovered (``sim.scenarios.disaster``).
    ``faults`` off gives a world in which nothing breaks; ``only_faults`` names, by their numbers, those of the
    seed's faults that strike, where not all of them shall; ``kinds`` names the kinds of faults, as reports call
    them, where the seed shall not choose. ``config`` and ``workload``
    None let the seed choose: limits small enough that logs are compacted and copies sent within seconds.
    ``locks``: further clients contend for a lock, keep keys alive, and close their sessions.
    ``contention``: further clients compete for keys with transactions, counters and prefix deletions.
    ``transactions``: further clients run transactions across shards while backups are taken (``sim.workloads.cross_shard``).
    ``machines``: further clients share a replicated object, and have every result and query checked.
    ``local_replicas``: further clients keep prefixes in memory, and have their states and ages checked.
    ``planner``: the real stewards run, the spares join, and hosts are drained and lost for good.
    ``addresses``: a learner starts late, addresses are reused, and the cluster moves (``sim.scenarios.addresses``).
    ``splits``: an operator splits shards, and the coordinators run to finish that (``sim.operators.splits``).
    ``probes``: an operator probes readiness, which is checked, and compacts logs.
    ``empty_disks``: first, a separate cluster is founded among crashes and has disks emptied (``sim.scenarios.empty_disks``).
    ``crowded``: clients have more tasks than may call at a time, slow lines, and hosts with limits unknown to them.
    """

    seed: int
    hosts: int = 3
    spares: int = 0
    readers: int = 0
    watchers: int = 0
    shards: int = 2
    learners: tuple[int, ...] = (1, 1)
    seconds: float = 20.0
    upgrades: bool = False
    locks: bool = False
    contention: bool = False
    transactions: bool = False
    machines: bool = False
    local_replicas: bool = False
    disaster: bool = False
    faults: bool = True
    only_faults: tuple[int, ...] | None = None
    kinds: tuple[str, ...] | None = None
    config: HostConfig | None = None
    workload: WorkloadOptions | None = None
    crowded: bool = False
    planner: bool = False
    empty_disks: bool = False
    probes: bool = False
    addresses: bool = False
    splits: bool = False

    def __attrs_post_init__(self) -> None:
        if not 0 <= self.seconds < float("inf"):
            raise InvalidArgument("--seconds must be a finite, positive number")
        if self.addresses and self.disaster:
            raise InvalidArgument("--addresses cannot be combined with --disaster: each has its own ending")

    @property
    def replay(self) -> str:
        """The command that runs this simulation again."""
        command = f"shardraft sim --seed {self.seed} --hosts {self.hosts} --seconds {self.seconds:g}"
        default = type(self)(seed=self.seed)
        if self.spares:
            command += f" --spares {self.spares}"
        if self.shards != default.shards:
            command += f" --shards {self.shards}"
        if self.learners != default.learners:
            command += f" --learners {','.join(str(count) for count in self.learners) or '0'}"
        for name in feature_flags():
            value = getattr(self, name)
            if value:
                command += f" --{name.replace('_', '-')}" + ("" if value is True else f" {value}")
        if self.kinds is not None:
            command += f' --kinds "{",".join(self.kinds)}"'
        if self.only_faults is not None:
            command += f" --only-faults {','.join(map(str, self.only_faults)) or 'none'}"
        return command


def feature_flags() -> dict[str, bool]:
    """The options that add a workload or scenario, each with whether it is a switch rather than a count.

    These are the fields that default to zero or False, so replay commands and the soak include new ones automatically.
    """
    defaults = attrs.asdict(SimulationOptions(seed=1))
    return {name: value is False for name, value in defaults.items() if value == 0 and name != "spares"}


def vary_config(random: Random) -> HostConfig:
    """Limits at which everything happens within seconds: flushes, compactions, copies, full windows."""
    pick = random.choice
    return HostConfig(
        raft=RaftConfig(
            append_entries_max=pick((1, 4, 1024)),
            commit_push_ms=pick((0, 2, 40)),
            in_flight_messages_max=pick((1, 4, 256)),
            log_cache_bytes_max=pick((1_000, 100_000, 8 << 20)),
            uncommitted_bytes_max=pick((2_000, 64 << 20)),
            preferred_after_ms=pick((300, 5_000)),
            lease_ms=pick((0, 400)),
            rho_ppm=pick((1_000, 100_000)),
        ),
        planner=PlannerConfig(
            dead_after_ms=3_000,
            suspect_after_ms=1_000,
            settle_ms=300,
            move_timeout_ms=1_500,
            target_backoff_ms=500,
            manual_ms=500,
            poll_ms=100,
        ),
        limits=Limits(
            turns_in_flight_max=pick((1, 2, 4)),
            apply_entries_max=pick((1, 16, 256)),
            turn_events_max=pick((2, 1024)),
            log_bytes_max=pick((4_000, 20_000, 1 << 20)),
            write_buffer_bytes_max=pick((3_000, 50_000, 32 << 20)),
            flush_age_ms_max=pick((50, 500, 5_000)),
            hash_check_entries=pick((1, 16, 256)),
            session_window_max=pick((16, 1024)),
            log_held_bytes_max=pick((4_000, 100_000, 1 << 30)),
            log_hold_ms_max=pick((200, 2_000)),
            snapshots_max=pick((1, 2)),
            snapshot_bytes_per_second_max=pick((0, 100_000, 64 << 20)),
            snapshot_chunks_in_flight_max=pick((1, 4)),
            snapshot_keep_ms=pick((200, 10_000)),
            snapshot_order_ms_max=pick((200, 2_000)),
            snapshot_retry_ms=pick((50, 300)),
            snapshot_silence_ms_max=pick((500, 2_000)),
            snapshot_again_ms_min=2_000,
            snapshot_again_ms_max=3_000,
            feed_bytes_in_flight_max=pick((2_000, 4 << 20)),
            host_log_bytes_min=8_000,
            disk_free_bytes_min=20_000,
            disk_regained_bytes=5_000,
            delete_free_bytes_min=5_000,
        ),
    )


def vary_router(random: Random, config: HostConfig) -> RouterLimits:
    """A client's limits: patient or not, with few batches under way or many, paced or not."""
    return RouterLimits(
        session_window_max=min(512, config.limits.session_window_max),
        silence_ms_max=random.choice((80, 300, 2_500)),
        unanswered_ms_max=random.choice((500, 10_000)),
        batches_in_flight_max=random.choice((1, 6)),
        batch_operations_max=random.choice((2, 4096)),
        paced_operations_min=random.choice((1, 2, 16)),
        paced_ms_min=random.choice((1, 10, 100)),
        back_off_ms_max=random.choice((20, 300)),
        map_refresh_ms=random.choice((300, 30_000)),
    )


def vary_workload(random: Random) -> WorkloadOptions:
    """Few clients or many, hot keys or cold ones, callers in a hurry or not."""
    clients, tasks = random.choice((2, 4, 6)), random.choice((1, 2, 5))
    return WorkloadOptions(
        clients=clients,
        tasks=tasks,
        think_ms=20 * clients * tasks,
        hot=random.choice((0.3, 0.9)),
        hurry=random.choice((0.05, 0.5)),
        hurry_ms=random.choice((50, 600, 2_500)),
    )


def lower_split_limits(config: HostConfig, seed: int) -> HostConfig:
    """Limits at which the planner splits, and swaps leaders, with the little data and load of a simulated world."""
    pick = Random(seed + 4).choice
    planner = config.planner.replace(
        split_bytes=pick((800, 1_500, 1 << 20)),
        split_cooldown_ms=pick((0, 2_000)),
        load_window_ms=pick((1_000, 3_000)),
        busy_operations_per_second=pick((10, 10_000)),
    )
    return attrs.evolve(config, planner=planner)


def lower_limits(config: HostConfig, seed: int) -> HostConfig:
    """The same with limits that clients do not know of. Drawn apart, so that other worlds stay what they are."""
    pick = Random(seed).choice
    limits = config.limits.replace(
        value_bytes_max=pick((300, 1 << 20)),
        batch_operations_max=pick((2, 3, 4096)),
        read_keys_max=pick((1, 3, 4096)),
    )
    return attrs.evolve(config, limits=limits)


def crowd(workload: WorkloadOptions, seed: int) -> WorkloadOptions:
    """The same with too many tasks, behind slow lines. Drawn apart as well."""
    pick = Random(seed + 1).choice
    return attrs.evolve(
        workload,
        tasks=pick((4, 8)),
        think_ms=40 * workload.clients,
        call_slots=pick((1, 2, 3)),
        bytes_per_second=pick((0, 3_000, 20_000)),
    )
