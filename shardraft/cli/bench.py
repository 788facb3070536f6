"""``shardraft bench``: measure the rates and latencies of a running cluster."""

from __future__ import annotations

import os
import secrets
import shlex
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Any, Final

import click

from shardraft.benchmark.processes import client_processes, run_step
from shardraft.benchmark.workloads import LIST_KEYS, VALUE_HEADER, WORKLOADS, Settings
from shardraft.cli.bench_report import Report, Statuses, describe_cluster, requests_between, say, shortages
from shardraft.cli.common.durations import seconds_within
from shardraft.cli.common.interrupts import clean_up_on_signals
from shardraft.cli.common.parameters import Decorated, json_option
from shardraft.cli.common.progress import fraction_progress, spinner
from shardraft.cli.common.selecting import single_option
from shardraft.cli.common.target import Target, blocking_router, cluster_of, is_dev_cluster, target_of, target_options
from shardraft.cli.deleting import Progress
from shardraft.errors import PermissionDenied, ShardraftError
from shardraft.platform.processes import usable_cores
from shardraft.reporting import EXIT_REFUSED, counted, line_of, shown, size_in_words
from shardraft.requests import StatusReply
from shardraft.shards.shard_map import ShardMap
from shardraft_router import blocking
from shardraft_router.endpoints import CERTIFICATES_VARIABLE, shown_endpoints
from shardraft_router.scan import delete_prefix

STORED_BYTES_MAX: Final = 1 << 30
KEYS_MAX: Final = 1_000_000
DURATION_SECONDS_MAX: Final = 3600
IN_FLIGHT_MAX: Final = 4096
PROCESSES_MAX: Final = 256
_STATUS_SECONDS: Final = 1.5
"""A silent host delays each status request this long, and a default run should still end within a minute."""
_KEY_SUFFIX_BYTES: Final = len("transfer/255/999999")
_SAMPLE_KEYS: Final = 10_000
"""The number of keys from which each shard's share of the data is estimated."""


def workload_names(text: str) -> list[str]:
    return [click.Choice(list(WORKLOADS))(name.strip()) or "" for name in text.split(",")]


def _number_option(
    *names: str, low: int = 1, high: int | None = None, **settings: Any
) -> Callable[[Decorated], Decorated]:
    return click.option(*names, type=click.IntRange(low, high), metavar="N", show_default=True, **settings)


@click.command("bench")
@click.option("--workloads", type=workload_names, multiple=True, metavar="NAME,...", help="Run only these workloads.")
@click.option(
    "--duration",
    type=seconds_within(click.FloatRange(0.01, DURATION_SECONDS_MAX)),
    default=4,
    show_default=True,
    metavar="SECONDS",
    help="How long each workload is measured; up to 1h.",
)
@_number_option(
    "--keys",
    low=LIST_KEYS,
    high=KEYS_MAX,
    default=10_000,
    help="The keys of each workload; watch uses up to 100 per process.",
)
@_number_option("--value-bytes", low=VALUE_HEADER.size, default=256, help="The size of a value, except in transfers.")
@_number_option(
    "--in-flight",
    high=IN_FLIGHT_MAX,
    help="Concurrent calls per process; by default 64, or 1 for watch without --rate.",
)
@_number_option(
    "--processes", high=PROCESSES_MAX, help="Client processes; by default half the cores, up to 4 or the CPU limit."
)
@_number_option("--rate", help="Make N calls per second in total, and count latency from when each call was due.")
@single_option("--prefix", metavar="TEXT", help="Create the random prefix below this one.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@json_option
@target_options
def bench_command(yes: bool, as_json: bool, **options: Any) -> int:
    """Measure the rates and latencies of a running cluster. A default run takes under a minute.

    \b
    shardraft bench
    shardraft bench --in-flight 1 --processes 1
    shardraft bench --workloads put,get --rate 2000 --duration 20

    \b
    put        overwrite a key
    get        read a key linearizably
    stale-get  read a key from a near replica
    list       scan 10 consecutive keys
    transfer   read and write two keys in a transaction
    watch      put a key, and wait until a watch delivers the change

    Other clients slow down meanwhile, and watches and archives receive the writes. The command writes only below a new
    random prefix, and deletes those keys at the end and after Ctrl-C. It asks for confirmation; the default cluster of
    "shardraft dev" needs none in a script, or if the data fits. While reshaping is on, a run of several minutes can
    split shards for load, and much data can split them for size. Splits are permanent.

    The exit code is nonzero if a call failed or a value was wrong.

    Run it on a client's machine. For a single caller's latency, give --in-flight 1 --processes 1. For the highest
    rate, give up to one process per idle core. Latencies with --rate include the delay of the client's timer, about 1
    ms on Linux. Each process has its own share of the keys, so with few --keys, its transfers conflict.

    The table "spread" counts the benchmark's key accesses for shards, but all clients' requests for hosts and
    learners. One request can carry many calls. Its column "watch" counts only the puts.

    The keys take under 12 MiB by default, and at most 1 GiB. A warning says if they would not fit a quota or a disk,
    but does not count logs or partly filled pages. If your certificate is limited to a prefix, give that as --prefix.
    After a kill, run the printed shardraft delete command against the same cluster.
    """
    target = target_of(options["endpoints"], options["timeout_seconds"])
    settings = _settings(target, options)
    clean_up_on_signals()
    with blocking_router(target) as router:
        _check_access(router, settings)
        addresses, statuses = router.admin.addresses(), _statuses(router)
        shard_map, _ = cluster_of(router)
        is_dev = is_dev_cluster(target, shard_map)
        _announce(settings, describe_cluster(len(addresses), statuses), is_dev=is_dev)
        has_warned = _warn_about_space(settings, shard_map, statuses, is_dev=is_dev)
        if not yes and (not is_dev or (has_warned and os.isatty(0))):
            if not os.isatty(0):
                raise click.UsageError("nothing was written: give --yes to confirm without a terminal")
            if not click.confirm("Start the benchmark?", err=True):
                raise click.ClickException("nothing was written")
        report = Report(settings, addresses, statuses, as_json=as_json)
        try:
            with client_processes(settings) as pipes:
                for name in settings.in_flight:
                    _measure(name, settings, router, pipes, report)
        finally:
            deleted_keys = _delete_keys(router, settings.prefix)
            report.finish(deleted_keys)
    return EXIT_REFUSED if report.failures or deleted_keys is None else 0


def _settings(target: Target, options: dict[str, Any]) -> Settings:
    names = [name for given in options["workloads"] for name in given] or list(WORKLOADS)
    keys, rate = options["keys"], options["rate"]
    settings = Settings(
        endpoints=target.endpoints,
        timeout_seconds=target.timeout_seconds,
        prefix=os.fsencode(f"{options['prefix'] or ''}shardraft-bench-{secrets.token_hex(5)}/"),
        # Under full load, the delay of a watch would mostly be time spent in queues.
        in_flight={name: options["in_flight"] or (1 if name == "watch" and not rate else 64) for name in names},
        seconds=options["duration"],
        keys=keys,
        value_bytes=options["value_bytes"],
        processes=options["processes"] or max(1, min(_default_processes(), keys // LIST_KEYS)),
        rate=rate,
    )
    if not settings.seconds > 0:  # NaN passes click's range check.
        raise click.UsageError("--duration is not a number")
    if keys < LIST_KEYS * settings.processes:
        raise click.UsageError(f"each process needs {LIST_KEYS} keys: raise --keys, or lower --processes")
    if _stored_bytes(settings) > STORED_BYTES_MAX:
        size, limit = size_in_words(_stored_bytes(settings)), size_in_words(STORED_BYTES_MAX)
        raise click.UsageError(f"the run would store {size}, and the limit is {limit}: lower --keys or --value-bytes")
    return settings


def _stored_bytes(settings: Settings) -> int:
    key_sets = {WORKLOADS[name].key_set for name in settings.in_flight}
    return len(key_sets) * settings.keys * (len(settings.prefix) + _KEY_SUFFIX_BYTES + settings.value_bytes)


def _check_access(router: blocking.Router, settings: Settings) -> None:
    if settings.value_bytes > (limit := router.value_bytes_max()):
        raise click.UsageError(f"--value-bytes exceeds the cluster's limit of {limit} bytes")
    try:
        router.get(settings.prefix + bytes(_KEY_SUFFIX_BYTES))
    except PermissionDenied as error:
        raise click.ClickException(f"{line_of(error)}; give --prefix with a prefix that it may write") from None


def _default_processes() -> int:
    """Leave half of the machine to a cluster that may share it, and stay within this process's CPU limit."""
    return min(4, (os.cpu_count() or 1) // 2, int(usable_cores()))


def _announce(settings: Settings, cluster: str, *, is_dev: bool) -> None:
    pace = f"{counted(settings.rate, 'call')} per second" if settings.rate else "at full speed"
    say(
        f"Cluster  {shown_endpoints(*settings.endpoints)}{' (shardraft dev)' if is_dev else ''}\n"
        f"         {cluster}\n"
        f"Load     {counted(len(settings.in_flight), 'workload')} of {settings.seconds:g} s, {pace}, "
        f"from {counted(settings.processes, 'process', 'processes')}\n"
        f"Data     up to {settings.keys:,} keys per workload, values of {size_in_words(settings.value_bytes)}, "
        f"at most {size_in_words(_stored_bytes(settings))} stored\n"
        "         The hosts' logs need disk space too.\n"
        f"Prefix   {shown(settings.prefix)}\n\n"
        "Other clients will slow down, and watches and archives will receive the writes.\n"
        "The keys are deleted at the end and after Ctrl-C. After a kill, run:\n"
        f"  {_cleanup_command(settings.prefix)}\n"
    )


def _warn_about_space(settings: Settings, shard_map: ShardMap, statuses: Statuses, *, is_dev: bool) -> bool:
    """Warn if the data may not fit, and return whether it did."""
    # Range partitioning or a tag in the prefix puts all keys into one shard.
    sample = Counter(shard_map.locate(b"%b%d" % (settings.prefix, number))[0].shard for number in range(_SAMPLE_KEYS))
    bytes_by_shard = {shard: _stored_bytes(settings) * keys // _SAMPLE_KEYS for shard, keys in sample.items()}
    if lines := "".join(f"  {each}\n" for each in shortages(statuses, bytes_by_shard, is_dev=is_dev)):
        say(
            f"warning: the data may not fit:\n{lines}"
            "A full host refuses the puts of all clients, and a full learner pauses.\n"
            "Lower --keys or --value-bytes. Keys that were just deleted may still count as used space.\n"
        )
    return bool(lines)


def _cleanup_command(prefix: bytes) -> str:
    context = click.get_current_context()
    words = ["shardraft", "delete", "--prefix", os.fsdecode(prefix)]
    if context.get_parameter_source("endpoints") is click.core.ParameterSource.COMMANDLINE:
        words += ["--endpoint", ",".join(context.params["endpoints"])]
    if context.get_parameter_source("certificates") is click.core.ParameterSource.COMMANDLINE:
        words += ["--certificates", os.environ[CERTIFICATES_VARIABLE]]
    return subprocess.list2cmdline(words) if sys.platform == "win32" else shlex.join(words)


def _statuses(router: blocking.Router) -> Statuses:
    with suppress(ShardraftError):  # The benchmark also runs if the certificate's role may not see the status.
        replies = router.status(timeout_seconds=_STATUS_SECONDS)
        return {reply.host: reply for reply in replies if isinstance(reply, StatusReply)}
    return {}


def _measure(name: str, settings: Settings, router: blocking.Router, pipes: list[Connection], report: Report) -> None:
    with spinner("keys created" if settings.creates_keys(name) else "warming up") as show_count:
        progress = Progress(show_count, verb="created")
        run_step(pipes, lambda _seconds, keys: progress.update(keys))  # Preparation.
    with fraction_progress(WORKLOADS[name].description) as show:
        before = _statuses(router)
        run_step(pipes, lambda seconds, _keys: show(seconds / settings.seconds))
        after = _statuses(router)
        result = run_step(pipes)  # Check.
    report.add(name, result, requests_between(before, after))


def _delete_keys(router: blocking.Router, prefix: bytes) -> int | None:
    """Delete the benchmark's keys and return their number, or None if some may remain."""
    deleted_keys = None
    # If the terminal closes meanwhile, the spinner raises an OSError when it ends.
    with suppress(OSError), spinner("keys deleted") as show:
        try:
            first = Progress(show)
            try:
                deleted_keys = _delete_prefix(router, prefix, first)
            except KeyboardInterrupt:
                say("Still deleting the benchmark's keys.")
                deleted_keys = first.count + _delete_prefix(router, prefix, Progress(show))
        except (ShardraftError, KeyboardInterrupt) as error:
            say(f"error: the cleanup failed: {line_of(error)}\nTo delete the keys, run: {_cleanup_command(prefix)}")
    return deleted_keys


def _delete_prefix(router: blocking.Router, prefix: bytes, progress: Progress) -> int:
    driver, _ = router._find()
    return driver.run(delete_prefix, driver, prefix, None, progress.update)
