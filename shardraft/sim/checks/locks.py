"""What users of expiry and locks were promised, held against the committed history and the world's true time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from shardraft.config import RaftConfig
from shardraft.errors import LockHeld
from shardraft.raft.clock import pause_us_min
from shardraft.sim.checks.oracle import ShardOracle
from shardraft.sim.clock import Agenda, DriftingClock
from shardraft.sim.failure import SimulationFailure
from shardraft.types import Revision
from shardraft_router.core.locks.claims import Claim


class LockChecks:
    """``locate`` gives the oracle and the routing key of a user's key. Every check raises ``SimulationFailure``."""

    def __init__(
        self, agenda: Agenda, config: RaftConfig, locate: Callable[[bytes], tuple[ShardOracle, bytes]]
    ) -> None:
        self._agenda = agenda
        self._locate = locate
        self._rho_ppm = config.rho_ppm
        self._outage_us_min = pause_us_min(config) * 1_010_000 // (1_000_000 - config.rho_ppm)
        self._awake_us = 0
        self._lives: dict[bytes, tuple[int, int]] = {}
        """Until when a key must exist, and for how much longer since no time passes in an outage."""
        self._holders: dict[bytes, tuple[Claim, DriftingClock]] = {}
        self.claims: list[Claim] = []
        self.tenures: dict[bytes, list[tuple[Claim, Revision]]] = {}
        """For each lock its holders in turn, with the revision of the shard when each began."""

    # Keys.

    def promise(self, key: bytes, sent_us: int, ttl_ms: int) -> None:
        """A put or keep that was first sent at ``sent_us`` is acknowledged."""
        self._lives[key] = sent_us + ttl_ms * 1_000_000_000 // (1_000_000 + self._rho_ppm) - 1_000, 0

    def withdraw(self, key: bytes) -> None:
        """Its owner is about to write it anew."""
        self._lives.pop(key, None)

    def voter_is_awake(self) -> None:
        """A voter host takes a turn."""
        since_us, self._awake_us = self._awake_us, self._agenda.now_us
        if self._awake_us - since_us > self._outage_us_min:
            for key, (until_us, longer_us) in self._lives.items():
                if until_us + longer_us > since_us:
                    self._lives[key] = until_us, longer_us + self._awake_us - since_us

    def _revision_of(self, key: bytes) -> Revision:
        oracle, routing = self._locate(key)
        return oracle.items[routing][0] if routing in oracle.items else 0

    def check_now(self) -> None:
        """No key is gone early, and no holder believes in a lease that has ended."""
        now_us = self._agenda.now_us
        for key, (until_us, longer_us) in self._lives.items():
            if now_us < until_us + longer_us and not self._revision_of(key):
                why = "is gone early" if now_us < until_us else "expired by the time of an outage"
                raise SimulationFailure(f"expiry: {key!r} {why}")
        for claim, clock in self._holders.values():
            if claim.holds(clock.now_us()):
                self.check_lease(claim, clock)

    # Locks.

    def check_lease(self, claim: Claim, clock: DriftingClock) -> None:
        """The lease of a holder or waiter, which still runs, ends before its key can."""
        if self._revision_of(claim.key) != claim.fencing:
            raise SimulationFailure(f"lock {claim.lock!r}: the lease of {claim.fencing} outlasts its key")
        oracle, routing = self._locate(claim.key)
        # The log's time is at least that of the last entry, and may run as fast as any clock from here on.
        left_us = (1000 * oracle.expires_ms[routing] - oracle.time_us) * 1_000_000 // (1_000_000 + self._rho_ppm)
        if clock.world_us(claim.until_us) > self._agenda.now_us + left_us + 1_000:
            raise SimulationFailure(f"lock {claim.lock!r}: the lease of {claim.fencing} outlasts its key's expiry")

    def check_acquired(self, claim: Claim, clock: DriftingClock) -> None:
        """``claim`` has just taken its lock."""
        if claim.lock in self._holders:
            former, its_clock = self._holders[claim.lock]
            if former.holds(its_clock.now_us()):
                raise SimulationFailure(f"lock {claim.lock!r}: {former.fencing} and {claim.fencing} both hold it")
            if claim.fencing <= former.fencing:
                raise SimulationFailure(f"lock {claim.lock!r}: fencing number {claim.fencing} after {former.fencing}")
        self.check_lease(claim, clock)
        self._holders[claim.lock] = claim, clock
        self.tenures.setdefault(claim.lock, []).append((claim, self._locate(claim.key)[0].revision))

    def check_refusals(self) -> None:
        """``LockHeld`` never names a claim that was itself refused."""
        refused = {(claim.lock, claim.fencing) for claim in self.claims if claim.is_withdrawn}
        for claim in self.claims:
            if isinstance(claim.error, LockHeld) and (claim.lock, claim.error.found_revision) in refused:
                raise SimulationFailure(f"lock {claim.lock!r}: {claim.fencing} was refused although nobody held it")

    def check_writes(self, lock: bytes, key: bytes, *, are_guarded: bool) -> None:
        """Holders wrote their fencing numbers to ``key``: none late, unless unguarded by one whose key expired."""
        tenures = self.tenures.get(lock, [])
        places = {claim.fencing: place for place, (claim, _) in enumerate(tenures)}
        oracle, routing = self._locate(key)
        for revision, value in oracle.puts_of(routing):
            place = places[int(value)]
            is_excused = not are_guarded and self._locate(tenures[place][0].key)[1] in oracle.expired
            if place + 1 < len(tenures) and revision > tenures[place + 1][1] and not is_excused:
                raise SimulationFailure(f"lock {lock!r}: the former holder {int(value)} wrote {key!r} late")

    def check_once(self, key: bytes) -> None:
        """Each value of ``key`` was put by one call."""
        oracle, routing = self._locate(key)
        for value, count in Counter([value for _, value in oracle.puts_of(routing)]).items():
            if count > 1:
                raise SimulationFailure(f"sessions: the put of {value!r} to {key!r} was applied twice")
