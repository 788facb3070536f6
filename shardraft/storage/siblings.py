"""The ids, ports and directories of *siblings*: the further processes that ``--processes`` starts beside process 0."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from shardraft.errors import InvalidArgument
from shardraft.shards.parts import ID_STEP
from shardraft.storage.directory import LOCK_NAME, PERMIT_NAME, USED_TICKET_PREFIX
from shardraft.types import Endpoint, HostId

PORT_MAX: Final = 65_535


def process_ids(first: HostId, processes: int) -> range:
    """Return the ids of a machine's processes. Raises ``InvalidArgument`` if another machine could derive them too."""
    if processes > 1 and first >= ID_STEP:
        raise InvalidArgument(
            f"the id {first} could collide with that of another machine's process, because --processes adds "
            f"{ID_STEP} for each: choose an id below {ID_STEP}"
        )
    return range(first, first + ID_STEP * processes, ID_STEP)


def process_endpoints(first: Endpoint, processes: int) -> list[Endpoint]:
    """Return the addresses of a machine's processes. Raises ``InvalidArgument`` if the ports do not exist."""
    highest = PORT_MAX + 1 - processes
    if processes > 1 and not 0 < first.port <= highest:
        raise InvalidArgument(f"{first}: {processes} processes need consecutive ports; choose one from 1 to {highest}")
    return [Endpoint(first.host, first.port + index) for index in range(processes)]


def sibling_directory(data_dir: Path, sibling: HostId, role: str = "host") -> Path:
    return data_dir / f"{role}-{sibling}"


def sibling_directories(data_dir: Path, first: HostId | None = None) -> dict[HostId, Path]:
    """Return the subdirectories of siblings, sorted by id. With ``first``, only those of that process's siblings."""
    found = {}
    for path in data_dir.glob("*-*"):
        name = re.fullmatch(r"(?:host|learner)-([1-9][0-9]{3,})", path.name)
        if name and first in (None, int(name[1]) % ID_STEP):
            found[int(name[1])] = path
    return dict(sorted(found.items()))


def own_files(data_dir: Path, host: HostId | None) -> list[str]:
    """Return the sorted names in the data directory of ``host``, except its siblings and what a blank directory has."""
    siblings = [path.name for path in sibling_directories(data_dir, host).values()]
    ignored = {LOCK_NAME, PERMIT_NAME, "lost+found", *siblings}
    names = (path.name for path in data_dir.iterdir())
    return sorted(name for name in names if name not in ignored and not name.startswith(USED_TICKET_PREFIX))
