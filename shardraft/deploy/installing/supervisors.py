"""Advice for a machine without systemd: how to run its directory under Docker or another supervisor."""

from __future__ import annotations

import shlex
from pathlib import Path

from shardraft.deploy.environment_file import read_environment
from shardraft.deploy.installing.units import STOP_SECONDS_MAX
from shardraft.deploy.locations import ARCHIVE_DIR, DATA_ROOT
from shardraft.deploy.manifest import ARCHIVER_ENVIRONMENT, CONFIG_DIR, Manifest
from shardraft.storage.directory import PERMIT_NAME

_IMAGE_USER = 10001
"""The user of the image that examples/deploy/Dockerfile builds."""


def advice_without_systemd(directory: Path, manifest: Manifest, permit: str) -> list[str]:
    """Return the commands that replace an installation, with their explanations."""
    data_dir = Path(manifest.data_dir or DATA_ROOT) / str(manifest.id)
    services = [(manifest.environment_file, data_dir, f"{manifest.role} --id {manifest.id} --data-dir {data_dir}")]
    if "archive" in manifest.services:
        keep = read_environment(directory / ARCHIVER_ENVIRONMENT).get("ARCHIVE_KEEP", "7d")
        archive = Path(manifest.archive_dir or ARCHIVE_DIR)
        services.append((ARCHIVER_ENVIRONMENT, archive, f"archive {archive} --keep {shlex.quote(keep)}"))
    data_dirs = " ".join(str(path) for _, path, _ in services)
    docker = [
        f"  docker run -d --restart unless-stopped --stop-timeout {STOP_SECONDS_MAX} --network host "
        f"-v {path}:{path} "
        f"-v {CONFIG_DIR}:{CONFIG_DIR}:ro --env-file {CONFIG_DIR / environment} shardraft:local {arguments}"
        for environment, path, arguments in services
    ]
    others = [
        f"  shardraft {arguments}    # with the variables in {CONFIG_DIR / environment}"
        for environment, _, arguments in services
    ]
    return [
        "To update a machine, skip the permit below, and do not overwrite a newer tokens.json or ca.crl.",
        "Without systemd, run as root:",
        f"  mkdir -p -m 700 {CONFIG_DIR} {data_dirs}",
        f"  cp -r {shlex.quote(f'{directory.absolute()}/.')} {CONFIG_DIR}",
        f"  echo {permit} > {data_dir / PERMIT_NAME}",
        f"  chown -R {_IMAGE_USER} {CONFIG_DIR} {data_dirs}",
        "Under Docker, with the image of examples/deploy/Dockerfile:",
        *docker,
        f"Under another supervisor, use its user instead of {_IMAGE_USER}, and let it run:",
        *others,
        "It must send SIGTERM only to the main process, and restart after a failure.",
        f"It must allow {STOP_SECONDS_MAX} seconds for a stop.",
    ]
