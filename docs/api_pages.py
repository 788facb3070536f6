"""Divides the Python API into pages: one for each main class, with the small classes that belong to it."""

from __future__ import annotations

from typing import Final, NamedTuple

import shardraft_router

API_FOLDER: Final = "python-api"


class ApiPage(NamedTuple):
    stem: str
    title: str
    names: tuple[str, ...]
    guide: str
    """The page of the guide that introduces these names."""
    package: str = "shardraft_router"

    @property
    def path(self) -> str:
        return f"{API_FOLDER}/{self.stem}.md"


def _error_names() -> tuple[str, ...]:
    exports = [getattr(shardraft_router, name) for name in shardraft_router.__all__]
    return tuple(sorted({each.__name__ for each in exports if isinstance(each, type) and issubclass(each, Exception)}))


_ADMIN_RESULTS: Final = ("StatusReply", "ChangeMembersReply", "CompactReply", "TransferReply", "HostUnreachable")
_READ_POLICIES: Final = ("ReadPolicy", "Linearizable", "Stale", "Bounded", "Causal", "AtLeast")

API_PAGES: Final = (
    ApiPage("open-router", "open_router", ("open_router", "prepare_exit"), "client.md"),
    ApiPage("router", "Router", ("Router",), "client.md"),
    ApiPage("reading", "Reading and read policies", ("Reading", *_READ_POLICIES), "reads.md"),
    ApiPage("scan", "Scan", ("Scan", "ScanItem", "ScanPage", "Item"), "scans.md"),
    ApiPage("operations", "Put, Delete and Keep", ("Put", "Delete", "Keep", "UNCONDITIONAL"), "transactions.md"),
    ApiPage("transaction", "Transaction", ("Transaction",), "transactions.md"),
    ApiPage("watch", "Watch", ("Watch", "Change"), "watches.md"),
    ApiPage("lease", "Lease", ("Lease", "Contender"), "locks.md"),
    ApiPage("registration", "Registration", ("Registration",), "expiry.md"),
    ApiPage("replica", "Replica", ("Replica",), "replicas.md"),
    ApiPage("machine", "Machine", ("Machine", "command"), "machines.md"),
    ApiPage("bucket", "Bucket", ("Bucket", "BucketReading", "Codec", "BYTES", "JSON", "TEXT"), "buckets.md"),
    ApiPage("bucket-scan", "BucketScan", ("BucketScan", "BucketItem", "BucketPage"), "buckets.md"),
    ApiPage("bucket-transaction", "BucketTransaction", ("BucketTransaction",), "buckets.md"),
    ApiPage("bucket-watch", "BucketWatch", ("BucketWatch", "BucketChange"), "buckets.md"),
    ApiPage("bucket-replica", "BucketReplica", ("BucketReplica",), "buckets.md"),
    ApiPage("admin", "Admin", ("Admin", *_ADMIN_RESULTS, "LearnerAddress"), "client.md"),
    ApiPage("errors", "Errors and warnings", _error_names(), "errors.md"),
    ApiPage(
        "embedding",
        "LocalStore and EmbeddedHost",
        ("open_local", "LocalStore", "open_host", "EmbeddedHost", "HostFailed"),
        "embedding.md",
        "shardraft",
    ),
    ApiPage(
        "testing", "Test clusters", ("cluster", "AsyncCluster", "BlockingCluster"), "testing.md", "shardraft.testing"
    ),
    ApiPage("telemetry", "Telemetry", ("instrument", "uninstrument"), "opentelemetry.md", "shardraft_router.telemetry"),
    ApiPage("gateway", "Gateway", ("Gateway", "GatewayLimits"), "gateway.md", "shardraft.gateway"),
)
