"""The findings of ``health``. A check names a code and a cause, and the catalog supplies the remedy."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal, TypeAlias

import attrs

from shardraft.admin.health.causes import Cause
from shardraft.admin.health.codes import CODES
from shardraft.types import HostId, ShardId

Severity: TypeAlias = Literal["unavailable", "degraded", "warning"]


@attrs.frozen(slots=True)
class Finding:
    """One problem. ``code`` is stable and meant for programs; ``reason`` and ``remedy`` are for people."""

    severity: Severity
    code: str
    reason: str
    remedy: str
    hosts: tuple[HostId, ...] = ()
    shards: tuple[ShardId, ...] = ()
    domain: str = ""
    """The failure domain of ``hosts`` in ``host-unreachable`` and the ``-majority`` findings; otherwise empty."""
    page: str = ""
    """The page of the manual with the whole procedure, such as "docs/deploy/tls.md#renewing"."""


def finding_of(
    severity: Severity,
    code: str,
    cause: Cause,
    reason: str,
    hosts: Iterable[HostId] = (),
    shards: Iterable[ShardId] = (),
    *,
    domain: str = "",
    **values: str,
) -> Finding:
    """Return a finding with the remedy of ``cause``, in which ``values`` replace the names in braces."""
    assert cause is Cause.UNKNOWN or cause in CODES[code].causes, f"the catalog lacks {cause} for {code}"
    remedy, page = cause.remedy.text(**values), f"docs/{cause.remedy.page}"
    return Finding(severity, code, reason, remedy, tuple(hosts), tuple(shards), domain, page)
