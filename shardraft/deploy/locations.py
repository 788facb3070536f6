"""The directories for the data and the archive: their defaults, and the rules for those that a description names."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from shardraft.deploy.installing.program import HIDDEN
from shardraft.errors import InvalidArgument

DATA_ROOT: Final = Path("/var/lib/shardraft")
"""The units keep the data of a host or learner in the subdirectory that is named after its id."""
ARCHIVE_DIR: Final = Path("/var/lib/shardraft-archive")
PATH_CHARS_MAX: Final = 200

_PATH: Final = re.compile(r"(?:/[\w.+-]+)+", re.ASCII)
"""An absolute path that needs no quotes in a unit or in a shell."""
_SYSTEM_DIRECTORIES: Final = ("/boot", "/dev", "/etc", "/proc", "/run", "/sys")


def check_locations(data_dir: str, archive_dir: str) -> None:
    """Raise ``InvalidArgument`` unless the services can use these directories. "" stands for the default."""
    for subject, text in (("the data", data_dir), ("the archive", archive_dir)):
        if not text:
            continue
        if len(text) > PATH_CHARS_MAX or not _PATH.fullmatch(text) or os.path.normpath(text) != text:
            raise InvalidArgument(
                f"{text[:PATH_CHARS_MAX]!r} cannot be the directory for {subject}: give an absolute path such as "
                f"/srv/shardraft, of up to {PATH_CHARS_MAX} letters, digits, dots and dashes"
            )
        if parent := next(filter(Path(text).is_relative_to, (*HIDDEN, *_SYSTEM_DIRECTORIES)), None):
            raise InvalidArgument(
                f"{text} cannot be the directory for {subject}, because a service cannot keep files in {parent}: "
                "choose another, such as /srv/shardraft"
            )
    data_root, archive = Path(data_dir or DATA_ROOT), Path(archive_dir or ARCHIVE_DIR)
    is_in_data = archive.is_relative_to(data_root) and "".join(archive.relative_to(data_root).parts[:1]).isdecimal()
    if data_root.is_relative_to(archive) or is_in_data:
        raise InvalidArgument(
            f"the archive in {archive} would overlap the data in {data_root}: give it its own directory"
        )


def variable_warnings(variables: Mapping[str, str], role: str, host: int) -> Iterator[str]:
    """Yield a sentence for each variable of a host or learner that its unit overrides, or that it does not read."""
    prefix = f"SHARDRAFT_{role.upper()}_"
    other_prefix = "SHARDRAFT_LEARNER_" if role == "host" else "SHARDRAFT_HOST_"
    for name, value in variables.items():
        if name == f"{prefix}DATA_DIR" and value:
            yield (
                f"{name} has no effect, because the unit gives --data-dir: delete the variable, "
                "and name the directory with shardraft deploy update --data-dir"
            )
        elif name == f"{prefix}ID" and value not in ("", str(host)):
            yield f"{name} has no effect, because the unit gives --id {host}: delete the variable"
        elif name.startswith(other_prefix):
            yield f"{name} has no effect on a {role}, whose variables begin with {prefix}"
