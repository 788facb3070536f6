"""Divides the Python API into pages: one for each main class, with the small classes that belong to it."""

from __future__ import annotations

from typing import Final, NamedTuple

import shardraft_router

API_FOLDER: Final = "reference/python-api"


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
    ApiPage("open-router", "open_router", ("open_router", "prepare_exit"), "python/client.md"),
    ApiPage("router", "Router", ("Router",), "python/client.md"),
    ApiPage("reading", "Reading and read policies", ("Reading", *_READ_POLICIES), "python/reads.md"),
    ApiPage("scan", "Scan", ("Scan", "ScanItem", "ScanPage", "Item"), "python/scans.md"),
    ApiPage("operations", "Put, Delete and Keep", ("Put", "Delete", "Keep", "UNCONDITIONAL"), "python/transactions.md"),
    ApiPage("transaction", "Transaction", ("Transaction",), "python/transactions.md"),
    ApiPage("watch", "Watch", ("Watch", "Change"), "python/watches.md"),
    ApiPage("lease", "Lease", ("Lease", "Contender"), "python/locks.md"),
    ApiPage("registration", "Registration", ("Registration",), "python/expiry.md"),
    ApiPage("replica", "Replica", ("Replica",), "integrations/replicas.md"),
    ApiPage("machine", "Machine", ("Machine", "command"), "integrations/machines.md"),
    ApiPage("bucket", "Bucket", ("Bucket", "BucketReading", "Codec", "BYTES", "JSON", "TEXT"), "python/buckets.md"),
    ApiPage("bucket-scan", "BucketScan", ("BucketScan", "BucketItem", "BucketPage"), "python/buckets.md"),
    ApiPage("bucket-transaction", "BucketTransaction", ("BucketTransaction",), "python/buckets.md"),
    ApiPage("bucket-watch", "BucketWatch", ("BucketWatch", "BucketChange"), "python/buckets.md"),
    ApiPage("bucket-replica", "BucketReplica", ("BucketReplica",), "python/buckets.md"),
    ApiPage("admin", "Admin", ("Admin", *_ADMIN_RESULTS, "LearnerAddress"), "python/client.md"),
    ApiPage("errors", "Errors and warnings", _error_names(), "python/errors.md"),
    ApiPage(
        "embedding",
        "LocalStore and EmbeddedHost",
        ("open_local", "LocalStore", "open_host", "EmbeddedHost", "HostFailed"),
        "integrations/embedding.md",
        "shardraft",
    ),
    ApiPage(
        "testing",
        "Test clusters",
        ("cluster", "AsyncCluster", "BlockingCluster"),
        "python/testing.md",
        "shardraft.testing",
    ),
    ApiPage(
        "telemetry",
        "Telemetry",
        ("instrument", "uninstrument"),
        "integrations/opentelemetry.md",
        "shardraft_router.telemetry",
    ),
    ApiPage("gateway", "Gateway", ("Gateway", "GatewayLimits"), "http/gateway.md", "shardraft.gateway"),
)
