"""Gives each start of a host or learner its own settings, as in a cluster whose settings are being rolled out."""

from __future__ import annotations

from random import Random

import attrs

from shardraft.config import HostConfig


def settings_of_start(seed: int, config: HostConfig, node: int, boot: int) -> HostConfig:
    """Return ``config`` with other values for the limits that are read while entries are applied.

    The values stay close to those of ``config``, from which the workloads and the time bounds of the checks are
    derived. Uses a separate random generator, so that the world's other random choices are not affected.
    """
    pick, limits = Random(f"settings {seed} {node} {boot}").choice, config.limits
    varied = limits.replace(
        sessions_max=limits.sessions_max + pick((0, 1, 5)),
        session_idle_ms_min=limits.session_idle_ms_min * pick((1, 2)),
        session_window_max=limits.session_window_max * pick((1, 2, 4)) // 2,
        session_results_bytes_max=limits.session_results_bytes_max * pick((1, 2)),
        expiry_rows_max=limits.expiry_rows_max * pick((1, 2)),
        apply_entries_max=limits.apply_entries_max * pick((1, 2)),
        hash_check_entries=limits.hash_check_entries * pick((1, 2)),
    )
    return attrs.evolve(config, limits=varied)
