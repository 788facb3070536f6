"""Refuses to run processes with different values of the settings on which all replicas must agree.

The hosts do not compare these values. With different leases, a former leader could answer with stale data. With
different limits on sessions, one replica could apply a write that the others refuse.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from shardraft.config import HostConfig
from shardraft.deploy.environment_file import read_environment
from shardraft.deploy.manifest import CONFIG_DIR, MANIFEST, Manifest, read_manifest
from shardraft.errors import Conflict, InvalidArgument
from shardraft.server.startup.config_file import read_config

_LEASE: Final = "lease_ms"
_SESSION_LIMITS: Final = ("sessions_max", "session_idle_ms_min", "session_window_max")


def check_same_in_deployment(directory: Path, manifest: Manifest) -> None:
    """Raise ``InvalidArgument`` if the machine's ``directory`` differs from that of a host in the same deployment."""
    own = _shared_settings(directory, manifest)
    for other in sorted(path.parent for path in directory.parent.glob(f"*/{MANIFEST}")):
        try:
            other_manifest = read_manifest(other)
        except InvalidArgument:
            continue  # One damaged directory must not prevent the rollout of the others.
        theirs = _shared_settings(other, other_manifest) if other_manifest.role == "host" else {}
        if name := _first_difference(own, theirs):
            raise InvalidArgument(
                f"{name} is {own[name]} in {directory}, but {theirs[name]} in {other}, and all machines need the same "
                "value. Give each the same settings file, and name it in its environment file "
                "(docs/operate/change-cluster.md#changing-a-setting)"
            )


def check_unchanged(directory: Path, config_dir: Path, manifest: Manifest) -> None:
    """Raise ``Conflict`` if the machine's ``directory`` has other values than are installed in ``config_dir``."""
    new, installed = _shared_settings(directory, manifest), _shared_settings(config_dir, manifest)
    if name := _first_difference(new, installed):
        section = "turning-leases-on" if name == _LEASE else "raising-the-limit-on-sessions"
        raise Conflict(
            f"{name} would change from {installed[name]} to {new[name]} in a running host, and a rolling restart would "
            "leave hosts with different values. Nothing was stopped. Stop all hosts first, as "
            f"docs/operate/change-cluster.md#{section} describes"
        )


def _first_difference(one: dict[str, int], other: dict[str, int]) -> str:
    return next((name for name in one if name in other and one[name] != other[name]), "")


def _shared_settings(directory: Path, manifest: Manifest) -> dict[str, int]:
    """Return the values in a machine's directory, if they are known. The start check reports invalid files."""
    try:
        variables = read_environment(directory / manifest.environment_file)
        path = variables.get(f"SHARDRAFT_{manifest.role.upper()}_CONFIG")
        if path and not Path(path).is_relative_to(CONFIG_DIR):
            return {}
        is_learner = manifest.role == "learner"
        config = (
            read_config(directory / Path(path).relative_to(CONFIG_DIR), manifest.processes, is_learner=is_learner)
            if path
            else HostConfig()
        )
    except (InvalidArgument, OSError):
        return {}
    values: dict[str, int] = {name: getattr(config.limits, name) for name in _SESSION_LIMITS}
    return values if is_learner else values | {_LEASE: config.raft.lease_ms}
