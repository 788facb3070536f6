"""Lays out the hosts of some worlds on a few machines that share failure domains, as with ``--processes`` in zones."""

from __future__ import annotations

from random import Random
from typing import Final

from shardraft.sim.options import SimulationOptions
from shardraft.types import HostId

_ZONED_SHARE: Final = 0.3
"""The share of the worlds with a planner that get such a layout. In the others, each host has an address of its own."""


class Zones:
    """The endpoint and the failure domain of each voter host. Both are empty in a world without this layout."""

    def __init__(self, options: SimulationOptions) -> None:
        self.endpoints: dict[HostId, str] = {}
        self.domains: dict[HostId, str] = {}
        random = Random(f"zones {options.seed}")
        if not options.planner or random.random() >= _ZONED_SHARE:
            return
        machines, zones = random.choice((2, 3, 3, 3, 4)), random.choice((1, 1, 2))
        hosts = list(range(1, options.hosts + options.spares + 1))
        if random.random() < 0.5:
            random.shuffle(hosts)  # Founders may then share a machine, which the planner must repair.
        for number, host in enumerate(hosts):
            self.endpoints[host] = f"machine{number % machines}:{7000 + host}"
            self.domains[host] = f"zone {number % machines % zones}"
