"""The file ``clock.json``, with which the log's time of a local store continues while the store is closed.

The file relates each shard's log time to a reading of the boot clock and of the time of day. These relations hold for a
whole run, so the file is written at the start, and again only if the time of day is stepped.

The file is useless once a version has run that stops the log's time, because the keys that it wrote would expire too
early. So the file names the incarnations for which it holds: the one that wrote it, and the one that is starting.
"""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import attrs

from shardraft.errors import StorageError
from shardraft.platform.clock import boot_id, namespace_offset_us
from shardraft.platform.durable import replace_file
from shardraft.storage.directory import DataDirectory
from shardraft.storage.identity import check_directory, read_identity_file
from shardraft.storage.log.clock import now_us
from shardraft.types import Identity, ShardId

FILE_NAME: Final = "clock.json"
FORMAT_VERSION: Final = 1
STEP_US_MIN: Final = 1_000_000
"""The file is rewritten once the time of day has moved this far against the boot clock."""
_TIME_US_MAX: Final = 1 << 60
"""A larger number in the file is damage, and would overflow the time of an entry."""


@attrs.frozen(slots=True)
class ClockReading:
    """The machine's clocks at one instant."""

    boot: str
    """Identifies the boot. Empty if the system does not."""
    boot_us: int
    """The boot clock, which is the same in every container."""
    wall_us: int
    """The time of day."""

    def elapsed_us_since(self, earlier: ClockReading) -> int:
        """Return the time since ``earlier``: by the boot clock, and by the time of day only across a reboot."""
        # Without boot ids, a reboot may go unnoticed. The boot clock then shows too little time, which is safe.
        is_same_boot = self.boot == earlier.boot if self.boot and earlier.boot else self.boot_us >= earlier.boot_us
        return max(0, self.boot_us - earlier.boot_us if is_same_boot else self.wall_us - earlier.wall_us)


def announce_start(data_dir: Path) -> int:
    """Choose the boot nonce of the next incarnation, and note it in the file if that holds for the previous one.

    The file then remains usable if the host is killed after it has begun its incarnation, and before ``update``.
    """
    boot_nonce, directory = 1 + secrets.randbits(63), DataDirectory(data_dir)
    with suppress(StorageError, OSError, ValueError, KeyError, TypeError):
        previous = read_identity_file(directory.starting) or check_directory(directory, None, None)
        fields: dict[str, Any] = json.loads((data_dir / FILE_NAME).read_bytes())
        if fields["incarnation"] == previous.incarnation or fields["starting"] == previous.boot_nonce:
            fields |= {"incarnation": previous.incarnation, "starting": boot_nonce}
            replace_file(data_dir / FILE_NAME, json.dumps(fields).encode())
    return boot_nonce


class ClockRecord:
    """Reads and writes the file in ``data_dir``, for the run of the host that has ``identity``."""

    def __init__(self, data_dir: Path, identity: Identity) -> None:
        self._path = data_dir / FILE_NAME
        self._identity = identity
        self._boot = boot_id()
        self._namespace_offset_us = namespace_offset_us()
        self._written: ClockReading | None = None

    def _read_clocks(self, host_us: int) -> ClockReading:
        return ClockReading(self._boot, host_us - self._namespace_offset_us, time.time_ns() // 1000)

    def read_offsets(self) -> dict[ShardId, int]:
        """Return each shard's present log time minus the host time. Empty unless the file holds for this run."""
        try:
            fields = json.loads(self._path.read_bytes())
            previous = (FORMAT_VERSION, self._identity.cluster_id.hex(), self._identity.incarnation - 1)
            if (fields["format"], fields["cluster"], fields["incarnation"]) != previous:
                return {}
            then = ClockReading(str(fields["boot"]), _checked(fields["boot_us"]), _checked(fields["wall_us"]))
            host_us = now_us()
            elapsed_us = self._read_clocks(host_us).elapsed_us_since(then)
            times_us = fields["log_times_us"]
            return {int(shard): _checked(times_us[shard] + elapsed_us) - host_us for shard in times_us}
        except (OSError, ValueError, KeyError, TypeError):
            return {}

    def update(self, offsets_us: Mapping[ShardId, int]) -> None:
        """Write the file, unless this run has written it and no clock step has happened since. Raises ``OSError``."""
        host_us = now_us()
        now, written = self._read_clocks(host_us), self._written
        if written and abs((now.wall_us - written.wall_us) - (now.boot_us - written.boot_us)) < STEP_US_MIN:
            return
        fields = {
            "format": FORMAT_VERSION,
            "cluster": self._identity.cluster_id.hex(),
            "incarnation": self._identity.incarnation,
            **attrs.asdict(now),
            "log_times_us": {str(shard): host_us + offset_us for shard, offset_us in offsets_us.items()},
        }
        replace_file(self._path, json.dumps(fields).encode())
        self._written = now


def _checked(time_us: object) -> int:
    if not isinstance(time_us, int) or abs(time_us) > _TIME_US_MAX:
        raise ValueError(f"{time_us!r} is not a time")
    return time_us
