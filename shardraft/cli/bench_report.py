"""The output of ``shardraft bench``: the results, the spread of the load, and notes on what limited them."""

from __future__ import annotations

import sys
import textwrap
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

import attrs

from shardraft import __version__, build, why_plain
from shardraft.benchmark.load import Measurement
from shardraft.benchmark.workloads import WORKLOADS, Settings
from shardraft.cli.common.output import json_of
from shardraft.platform.processes import usable_cores
from shardraft.reporting import counted, shown, size_in_words
from shardraft.requests import StatusReply
from shardraft.types import HostId, ShardId

CPU_BOUND_SHARE: Final = 0.85
"""A client process that uses this share of a core limits the rate."""
_ROW: Final = "{:<17} {:>9} {:>10} {:>10} {:>10} {:>7} {:>11}"

Statuses = dict[HostId, StatusReply]
Requests = dict[HostId, int]


def say(text: str) -> None:
    with suppress(OSError):  # A closed terminal must not prevent the cleanup.
        print(text, file=sys.stderr, flush=True)


def describe_cluster(hosts: int, statuses: Statuses) -> str:
    if not statuses:
        return f"{counted(hosts, 'host')}; their status is unavailable"
    learners = sum(reply.tier > 0 for reply in statuses.values())
    unreachable = hosts + learners - len(statuses)
    shards = {each.shard for reply in statuses.values() for each in reply.shards}
    versions = " and ".join(sorted({reply.version for reply in statuses.values()}))
    return (
        f"{counted(hosts, 'host')}{f' ({unreachable} unreachable)' if unreachable > 0 else ''}, "
        f"{counted(len(shards), 'shard')}, {counted(learners, 'learner')}, version {versions}"
    )


def shortages(statuses: Statuses, bytes_by_shard: dict[ShardId, int], *, is_dev: bool) -> Iterator[str]:
    """Describe each quota and disk that is too small for its share of the data. One that is unknown is omitted."""
    needs = {host: sum(bytes_by_shard.get(each.shard, 0) for each in reply.shards) for host, reply in statuses.items()}
    dev_disk_bytes = []
    for host, reply in sorted(statuses.items()):
        name, gauges = f"{'learner' if reply.tier else 'host'} {host}", dict(reply.counters)
        limit = gauges.get("state_limit_bytes")
        if limit is not None and "state_used_bytes" in gauges:
            left_bytes = limit - gauges["state_used_bytes"]
            yield from _shortage(name, needs[host], left_bytes, "in its quota (state_bytes_max)")
        if "disk_limit_bytes" in gauges:
            left_bytes = gauges["disk_limit_bytes"] - gauges["disk_data_bytes"]
            if is_dev:
                dev_disk_bytes.append(left_bytes)
            else:
                yield from _shortage(name, needs[host], left_bytes, "on its disk")
    if dev_disk_bytes:  # These processes share one disk, and each reports all of its free space.
        yield from _shortage("the cluster", sum(needs.values()), min(dev_disk_bytes), "on its disk")


def _shortage(name: str, needed_bytes: int, left_bytes: int, where: str) -> Iterator[str]:
    if needed_bytes > (left_bytes := max(0, left_bytes)):
        yield f"{name} needs up to {size_in_words(needed_bytes)}, and has {size_in_words(left_bytes)} left {where}"


def requests_between(before: Statuses, after: Statuses) -> Requests:
    """Return the requests that each host and learner received. One that was unreachable or restarted is omitted."""
    names, requests = ("read_requests_total", "write_requests_total"), {}
    for host in before.keys() & after.keys():
        old, new = dict(before[host].counters), dict(after[host].counters)
        counts = [new[name] - old[name] for name in names if name in old and name in new]
        if counts and min(counts) >= 0 and after[host].uptime_ms >= before[host].uptime_ms:
            requests[host] = sum(counts)
    return requests


class Report:
    """Prints each workload's row when it ends. With ``as_json``, the text goes to standard error."""

    def __init__(self, settings: Settings, addresses: dict[HostId, str], statuses: Statuses, *, as_json: bool) -> None:
        self._settings, self._addresses, self._statuses, self._as_json = settings, addresses, statuses, as_json
        self._results: dict[str, Measurement] = {}
        self._requests: dict[str, Requests] = {}
        self.failures: list[str] = []
        self._print(_ROW.format("workload", "in flight", "calls/s", "median", "p99", "errors", "client CPU"))

    def add(self, name: str, result: Measurement, requests: Requests) -> None:
        self._results[name], self._requests[name], problems = result, requests, result.problems
        if problems.errors:
            self.failures.append(f"{name}: {counted(problems.errors, 'call')} failed, first: {problems.first_error}")
        if wrong := problems.wrong_values:
            self.failures.append(f"{name}: {counted(wrong, 'wrong value')}, first at {problems.first_wrong_key}")
        cells = (
            f"{self._settings.in_flight[name] * self._settings.processes:,}",
            f"{result.calls / result.seconds:,.0f}",
            *(_latency(result.percentile_ms(percent)) for percent in (50, 99)),
            f"{problems.errors + wrong:,}",
            _percent(result.cpu_share, 1),
        )
        self._print(_ROW.format(WORKLOADS[name].description, *cells))

    def finish(self, deleted_keys: int | None) -> None:
        """Print the rest of the report, which covers the completed workloads if the run ended early."""
        notes = dict(self._notes()) if self._results else {}
        if self._as_json:
            print(json_of(self._as_value(notes, deleted_keys)), flush=True)
        elif self._results:
            self._print_spread()
            for note in notes.values():
                self._print(textwrap.fill(f"note: {note}", 80, subsequent_indent=" " * 6, break_on_hyphens=False))
        is_correct = len(self._results) == len(self._settings.in_flight) and not self.failures
        if deleted_keys is not None:
            verdict = "No call failed, and all values were correct. " if is_correct else ""
            say(f"\n{verdict}Deleted {counted(deleted_keys, 'key')}.")
        for failure in self.failures:
            say(f"error: {failure}")

    def _print(self, line: str) -> None:
        print(line, file=sys.stderr if self._as_json else sys.stdout, flush=True)

    def _roles(self) -> dict[HostId, str]:
        learners = set(self._statuses).union(*self._requests.values()) - set(self._addresses)
        return dict.fromkeys(sorted(self._addresses), "host") | dict.fromkeys(sorted(learners), "learner")

    def _print_spread(self) -> None:
        shards = [+result.accesses_by_shard for result in self._results.values()]
        rows = {
            "spread": list(self._results),
            "shards used": [str(len(each) or "unknown") for each in shards],
            "busiest shard": [_percent(max(each.values(), default=0), each.total()) for each in shards],
        }
        for host, role in self._roles().items():
            rows[f"{role} {host}"] = [_percent(each.get(host), sum(each.values())) for each in self._requests.values()]
        self._print("")
        for title, cells in rows.items():
            self._print(f"{title:<17}" + "".join(f"{cell:>10}" for cell in cells))
        self._print("Hosts and learners: their shares of all clients' read and write requests.\n")

    def _notes(self) -> Iterator[tuple[str, str]]:
        results, settings = self._results, self._settings
        if names := ", ".join(name for name, each in results.items() if each.cpu_share >= CPU_BOUND_SHARE):
            remedy = f"Try --processes {2 * settings.processes}, on a machine with that many idle cores."
            yield "client_cpu", f"The client's CPU was the limit for {names}. {remedy}"
        if settings.processes > (cores := usable_cores()):
            processes = counted(settings.processes, "process", "processes")
            cause = f"The client ran {processes} on {cores:g} core{'' if cores == 1 else 's'}"
            effect = 'so it may have been the limit even if "client CPU" is low'
            remedy = "Give it more cores" if settings.processes == 1 else "Give it more cores, or lower --processes"
            yield "few_cores", f"{cause}, {effect}. {remedy}: each process needs an idle core."
        if names := ", ".join(name for name, each in results.items() if each.unsent_calls > each.calls / 100):
            remedy = "Lower --rate, or raise --in-flight."
            yield "rate_missed", f"The rate was not reached for {names}, so those latencies are lower bounds. {remedy}"
        if build() != "compiled":
            yield "plain_client", f"The client is plain Python, which is slower than the compiled build: {why_plain()}."
        if any(reply.build == "plain Python" for reply in self._statuses.values()):
            yield "plain_cluster", "The cluster runs plain Python, which is slower than the compiled build."
        if len(shards := {shard for each in results.values() for shard in each.accesses_by_shard}) == 1:
            cause = "That happens with a single shard, range partitioning, or a {tag} in --prefix."
            yield "one_shard", f"All keys were in shard {min(shards)}, so one leader handled all writes. {cause}"
        endpoints = (*settings.endpoints, *self._addresses.values())
        if all(endpoint.startswith(("127.", "localhost:", "[::1]")) for endpoint in endpoints):
            yield "same_machine", "The client and the cluster competed for this machine's cores."
        if not settings.rate and max(settings.in_flight.values()) > 1:
            remedy = "For a single caller's latency, use --in-flight 1 --processes 1."
            yield "full_speed", f"At full speed, latency includes time spent in queues. {remedy}"

    def _as_value(self, notes: dict[str, str], deleted_keys: int | None) -> dict[str, Any]:
        settings = self._settings
        workloads = [
            {
                "name": name,
                "in_flight": settings.in_flight[name] * settings.processes,
                "calls": result.calls,
                "unsent_calls": result.unsent_calls,
                "calls_per_second": round(result.calls / result.seconds, 1),
                "median_ms": result.percentile_ms(50),
                "p99_ms": result.percentile_ms(99),
                "max_ms": result.percentile_ms(100),
                **attrs.asdict(result.problems),
                "client_cpu_percent": round(100 * result.cpu_share),
                "shards": [{"shard": shard, "accesses": n} for shard, n in sorted(result.accesses_by_shard.items())],
                "hosts": [
                    {"id": host, "role": role, "requests": self._requests[name].get(host)}
                    for host, role in self._roles().items()
                ],
            }
            for name, result in self._results.items()
        ]
        return {
            "version": __version__,
            "build": build(),
            **attrs.asdict(settings, filter=attrs.filters.exclude(attrs.fields(Settings).in_flight)),
            "prefix": shown(settings.prefix),
            "complete": len(workloads) == len(settings.in_flight),
            "workloads": workloads,
            "notes": [{"code": code, "text": text} for code, text in notes.items()],
            "deleted_keys": deleted_keys,
        }


def _latency(milliseconds: float | None) -> str:
    if milliseconds is None:
        return "unknown"
    return f"{milliseconds:,.{2 if milliseconds < 10 else 1 if milliseconds < 100 else 0}f} ms"


def _percent(part: float | None, total: float) -> str:
    return "unknown" if part is None or not total else f"{100 * part / total:.0f} %"
