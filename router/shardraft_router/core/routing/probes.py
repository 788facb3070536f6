"""Probes: brief connections that measure the distance of a replica, and fetch its report of learners."""

from __future__ import annotations

from random import Random
from typing import Final

from shardraft_router.core.routing.holds import PROBE
from shardraft_router.core.routing.links import Link, Links, LinkState
from shardraft_router.core.routing.maps import MapSource
from shardraft_router.core.routing.round_trips import NEAR_US, QUEUEING_US_MAX, UNMEASURED_US

SAMPLES_MAX: Final = 3
"""The most map requests of one probe. The first reply that shows a replica to be near ends its probe."""
DOUBTFUL_SAMPLES_MAX: Final = 8
"""The same for a learner whose round trips are so short that load alone could explain them."""
PROBE_US_MAX: Final = 10_000_000
"""A probe is abandoned after this long. The driver reports most failures much sooner."""
PAUSED_WAIT_US: Final = 10_000
"""How long a read waits for probes after the driver has paused.

The blocking driver reads its sockets only during calls. If no call waited, a program with pauses between its calls
would see each reply late, and take every replica that it does not use yet for a distant one.
"""


class Probe:
    def __init__(self, link: Link, now_us: int) -> None:
        self.began_us = now_us
        self.earlier_requests = link.map_requests - link.maps_in_flight
        self.pauses = 0


class Probes:
    """The probes in progress. The router stays connected to the links in ``running``."""

    def __init__(self, links: Links, maps: MapSource, random: Random) -> None:
        self._random = random
        self._links = links
        self._maps = maps
        self.running: dict[Link, Probe] = {}

    def start(self, link: Link, now_us: int) -> None:
        if link not in self.running:
            self.running[link] = Probe(link, now_us)
            link.probed_us = now_us
            self._links.dial(link, PROBE)
            if link.up and not link.maps_in_flight:
                self._maps.request_map(link, now_us)

    def advance(self, now_us: int) -> None:
        """Take further samples, and end the probes that have a result."""
        for link, probe in list(self.running.items()):
            if link.state is not LinkState.DOWN and now_us < probe.began_us + PROBE_US_MAX:
                if not link.up or link.maps_in_flight:
                    continue
                is_doubtful = link.tier > 0 and link.distance.us <= NEAR_US + QUEUEING_US_MAX
                samples_max = DOUBTFUL_SAMPLES_MAX if is_doubtful else SAMPLES_MAX
                if link.least_distance_us > NEAR_US and link.map_requests - probe.earlier_requests < samples_max:
                    self._maps.request_map(link, now_us)
                    continue
            del self.running[link]
            link.probed_us, link.probe_jitter = now_us, self._random.uniform(0.5, 1)
            link.futile_probes = 0 if link.up and link.distance.us <= NEAR_US else link.futile_probes + 1
            self._links.holds.drop(link, PROBE)

    def may_find_near_replica(self) -> bool:
        """Returns whether a probe is running whose replica is not already known to be distant."""
        return any(not NEAR_US + QUEUEING_US_MAX < link.least_distance_us < UNMEASURED_US for link in self.running)

    def driver_resumed(self, now_us: int) -> None:
        self._maps.resumed_us = now_us
        for probe in self.running.values():
            probe.pauses += 1

    def wait_until_us(self, now_us: int) -> int:
        """Return the time until which reads wait because of ``PAUSED_WAIT_US``, or 0."""
        until_us = self._maps.resumed_us + PAUSED_WAIT_US
        if now_us < until_us:
            for link, probe in self.running.items():
                if probe.pauses < SAMPLES_MAX and link.futile_probes < SAMPLES_MAX:
                    return until_us
        return 0
