"""The findings of ``health``, their remedies, and the verdict (docs/protocol/health.md).

- ``verdict``: the health verdict. Start here.
- ``findings``: the class of all findings.
- ``codes``: the catalog of codes, with the causes of each.
- ``causes``: the catalog of remedies, and their pages in the manual.
- ``diagnosis``: the root causes that take precedence over a check's own, such as a host of another cluster.
- ``quorums``: lost quorums, unreachable hosts, and voters that are missing or behind.
- ``stops``: the reasons not to stop a host.
- ``certificates``: processes with further CAs or outdated revocation lists.
- ``expectations``: missing learners, and an archive that is behind.
- ``learners``: the findings about learners.
- ``stranded``: the learners that a restore has stranded.
- ``limits``: resources that are near or at their limits.
- ``failover``: hosts whose connections would not suffice after the loss of a machine.
- ``slowness``: the warnings about slow disks, throttling and overload.
- ``recovery``: fenced hosts and unmapped keys after an interrupted or faulty recovery.
"""

from typing import Any

from shardraft import _import_lazily

_EXPORTS = """
Finding Health Severity StopCheck Verdict check_stop conflict_findings describe_disk_status domain_warnings
health_of needs_planner_state
"""


def __getattr__(name: str) -> Any:
    """Stored pickles look up these names here. An eager import would be circular."""
    if name not in _EXPORTS.split():
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(_import_lazily(f"{__name__}.verdict"), name)
