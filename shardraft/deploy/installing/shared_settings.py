"""Refuses to run processes with different values of the settings on which all replicas must agree.

The hosts do not compare their leases, and with different ones a former leader could answer with stale data. The limits
on sessions are replicated from ``LEVEL_SESSION_LIMITS`` on. Until a replica has flushed them, it applies its log with
its own settings after a restart, and so could apply a write that the others refuse.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

from shardraft.config import HostConfig
from shardraft.deploy.environment_file import read_environment
from shardraft.deploy.manifest import CONFIG_DIR, MANIFEST, Manifest, read_manifest
from shardraft.errors import Conflict, InvalidArgument
from shardraft.server.startup.config_file import read_config
from shardraft.types import HostId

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


def changed_settings(directory: Path, config_dir: Path, manifest: Manifest) -> dict[str, str]:
    """Describe each value in the machine's ``directory`` that differs from the one installed in ``config_dir``."""
    new, installed = _shared_settings(directory, manifest), _shared_settings(config_dir, manifest)
    return {
        name: f"{name} would change from {installed[name]} to {value}"
        for name, value in new.items()
        if value != installed.get(name, value)
    }


def check_lease_unchanged(changes: Mapping[str, str]) -> None:
    """Raise ``Conflict`` if the ``changes`` of a running host include the lease."""
    if _LEASE in changes:
        raise Conflict(
            f"{changes[_LEASE]} in a running host, and a rolling restart would leave hosts with different values. "
            "Nothing was stopped. Stop all hosts first, as docs/operate/change-cluster.md#turning-leases-on describes"
        )


def changed_session_limits(changes: Mapping[str, str]) -> str:
    """Describe the ``changes`` of the limits on sessions, or return ""."""
    return ", ".join(changes[name] for name in _SESSION_LIMITS if name in changes)


def check_session_limits(changes: Mapping[str, str], find_unflushed: Callable[[], Sequence[HostId]]) -> None:
    """Raise ``Conflict`` if ``changes`` include a limit on sessions, and a process might still apply its own value."""
    if (changed := changed_session_limits(changes)) and (unflushed := find_unflushed()):
        raise Conflict(
            f"{changed}, but process {unflushed[0]} has not confirmed that it has flushed the replicated "
            "limits on sessions, so replicas could differ. Nothing was stopped. Keep the former value until all "
            "machines are up and upgraded. Then run shardraft level --release and shardraft compact, and change it "
            "(docs/operate/change-cluster.md#raising-the-limit-on-sessions). To undo a change while a machine is down, "
            "add --force"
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
