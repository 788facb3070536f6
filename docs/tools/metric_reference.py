"""Generates the reference of metrics from the tables that define them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from shardraft.gateway import metrics


class Section(NamedTuple):
    title: str
    introduction: str
    labels: tuple[str, ...]
    texts: dict[str, str]
    """The help text of each metric, by its name without the prefix."""


def _texts(table: Mapping[str, tuple[str, object]]) -> dict[str, str]:
    return {name: text for name, (text, _) in table.items()}


_HOST_HISTOGRAMS: Final = dict(metrics.HISTOGRAMS.values())
_GATEWAY_HISTOGRAMS: Final = dict([metrics.HTTP_DURATION])
_GATEWAY_RESOURCES: Final = {
    "gateway_process_cpu_seconds_total": "CPU time used.",
    "gateway_process_max_fds": "The limit on open file descriptors.",
    "gateway_process_open_fds": "Open file descriptors.",
    "gateway_process_resident_memory_bytes": "Resident memory.",
    "gateway_process_start_time_seconds": "When the gateway started.",
    "gateway_process_virtual_memory_bytes": "Virtual memory.",
}
"""prometheus_client defines these, and only on Linux, but the reference must be the same on every system."""

SECTIONS: Final = (
    Section(
        "The cluster",
        "Aggregate these with `max`. A learner reports no samples of them.",
        (),
        _texts(metrics.OF_CLUSTER) | _texts(metrics.OF_EXPECTATIONS) | _texts(metrics.OF_CAPACITY),
    ),
    Section(
        "Hosts and learners",
        "Counters begin at zero when the process starts.",
        ("host",),
        _texts(metrics.OF_PROCESSES) | metrics.COUNTERS | metrics.STORAGE_GAUGES | _HOST_HISTOGRAMS,
    ),
    Section("TLS of hosts and learners", "Present if TLS is configured.", ("host",), metrics.TLS_GAUGES),
    Section(
        "Shards",
        "Each host and learner reports its own view.",
        ("host", "shard"),
        _texts(metrics.OF_SHARDS) | dict([metrics.TRANSACTIONS_WAITING]),
    ),
    Section(
        "The gateway",
        "These cover all processes of the gateway that is scraped.",
        (),
        _texts(metrics.OF_GATEWAY) | dict([metrics.PROCESSES_UNREACHABLE]) | _GATEWAY_HISTOGRAMS,
    ),
    Section(
        "The gateway's credentials",
        "Present if the gateway has the respective certificate or a token file.",
        (),
        {f"gateway_{name}": text for name, text in metrics.CERTIFICATE_GAUGES.items()} | metrics.ACCESS_GAUGES,
    ),
    Section(
        "The gateway's resources", "Only on Linux. The usage of several processes is summed.", (), _GATEWAY_RESOURCES
    ),
)


def type_of(name: str) -> str:
    if name in _HOST_HISTOGRAMS | _GATEWAY_HISTOGRAMS:
        return "histogram"
    return "counter" if name.endswith("_total") else "gauge"


def metric_reference() -> Iterator[str]:
    for section in SECTIONS:
        labels = ", ".join(f"`{label}`" for label in section.labels) or "none"
        yield f"## {section.title}\n\n{section.introduction} Labels: {labels}.\n"
        yield "| metric | type | meaning |\n|---|---|---|"
        for name, text in sorted(section.texts.items()):
            yield f"| `shardraft_{name}` | {type_of(name)} | {text} |"
        yield ""
