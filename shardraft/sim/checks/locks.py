"""Checks the guarantees of key expiry and locks against the committed history and the world's true time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from shardraft.config import RaftConfig
from shardraft.errors import LockHeld
from shardraft.raft.clock import pause_us_min
from shardraft.sim.checks.deadlines import GRACE_US, overdue
from shardraft.sim.checks.oracle import ShardOracle
from shardraft.sim.clock import Agenda, DriftingClock
from shardraft.sim.failure import SimulationFailure
from shardraft.types import NEVER_US, Revision
from shardraft_router.core.calls import AtomicCall, Call, WriteCall
from shardraft_router.core.core import RouterCore
from shardraft_router.core.locks.claims import Claim


class LockChecks:
    """Checks expiring keys and locks. Every check raises ``SimulationFailure``.

    ``locate`` returns the oracle and the routing key for a user's key.
    """

    def __init__(
        self, agenda: Agenda, config: RaftConfig, locate: Callable[[bytes], tuple[ShardOracle, bytes]]
    ) -> None:
        self._agenda = agenda
        self._locate = locate
        self._rho_ppm = config.rho_ppm
        self._outage_us_min = pause_us_min(config) * 1_010_000 // (1_000_000 - config.rho_ppm)
        self._awake_us = 0
        self._lifetimes: dict[bytes, tuple[int, int]] = {}
        """For each key with a TTL: the world time until which it must exist, and the microseconds that cluster outages
        add to that time, because TTLs do not run during an outage.
        """
        self._holders: dict[bytes, tuple[Claim, DriftingClock]] = {}
        self.claims: list[Claim] = []
        self.tenures: dict[bytes, list[tuple[Claim, Revision]]] = {}
        """The successive holders of each lock, each with the shard's revision when it acquired the lock."""

    # Keys.

    def record_ttl(self, key: bytes, sent_us: int, ttl_ms: int) -> None:
        """Record that ``key`` must exist for ``ttl_ms`` after ``sent_us``.

        ``sent_us`` is the time when the client first sent the acknowledged ``put`` or ``keep`` that set the TTL.
        """
        self._lifetimes[key] = sent_us + ttl_ms * 1_000_000_000 // (1_000_000 + self._rho_ppm) - 1_000, 0

    def withdraw(self, key: bytes) -> None:
        """Stop requiring ``key`` to exist, because its owner is about to overwrite it."""
        self._lifetimes.pop(key, None)

    def voter_is_awake(self) -> None:
        """Record a turn of any voter host. A long gap since the previous turn is an outage, and extends all TTLs."""
        since_us, self._awake_us = self._awake_us, self._agenda.now_us
        if self._awake_us - since_us > self._outage_us_min:
            for key, (until_us, longer_us) in self._lifetimes.items():
                if until_us + longer_us > since_us:
                    self._lifetimes[key] = until_us, longer_us + self._awake_us - since_us

    def _revision_of(self, key: bytes) -> Revision:
        oracle, routing = self._locate(key)
        return oracle.items[routing][0] if routing in oracle.items else 0

    def check_now(self) -> None:
        """Check that no key has expired early, and that no holder still relies on a lease that has ended."""
        now_us = self._agenda.now_us
        for key, (until_us, longer_us) in self._lifetimes.items():
            if now_us < until_us + longer_us and not self._revision_of(key):
                why = "is gone early" if now_us < until_us else "expired by the time of an outage"
                raise SimulationFailure(f"expiry: {key!r} {why}")
        for claim, clock in self._holders.values():
            if claim.holds(clock.now_us()):
                self.check_lease(claim, clock)

    # Locks.

    def record_claim(self, claim: Claim, clock: DriftingClock, deadline_us: int) -> None:
        """Require that ``claim`` has acquired its lock or failed by ``deadline_us``."""
        self.claims.append(claim)
        if deadline_us < NEVER_US:
            self._agenda.at(clock.world_us(deadline_us) + GRACE_US, self._check_decided, claim)

    def record_release(self, claim: Claim, clock: DriftingClock, deadline_us: int) -> None:
        """Require that the release of ``claim`` has ended by ``deadline_us``."""
        self._agenda.at(clock.world_us(deadline_us) + GRACE_US, self._check_released, claim)

    def _check_decided(self, claim: Claim) -> None:
        if not claim.is_acquired and not claim.is_ended:
            raise overdue(f"lock {claim.lock!r}: a claim")

    def _check_released(self, claim: Claim) -> None:
        if not claim.is_released:
            raise overdue(f"lock {claim.lock!r}: a release")

    def check_search(self, core: RouterCore, begun: list[Call]) -> None:
        """Check that a release would find each write among the unfinished calls that ``core`` has ``begun``."""
        writes = [call for call in begun if type(call) is WriteCall or isinstance(call, AtomicCall)]
        if writes and not set(writes).issubset(core.queued_writes()):
            raise SimulationFailure("locks: a write waits in a queue that a release does not search")

    def check_lease(self, claim: Claim, clock: DriftingClock) -> None:
        """Check that the unexpired lease of a holder or waiter ends before its key can expire."""
        if self._revision_of(claim.key) != claim.fencing:
            raise SimulationFailure(f"lock {claim.lock!r}: the lease of {claim.fencing} outlasts its key")
        oracle, routing = self._locate(claim.key)
        # The shortest time until the key can expire. Expiry uses the shard's replicated time, which is at least the
        # last entry's timestamp, and from now on may run as fast as the fastest clock.
        left_us = (1000 * oracle.expires_ms[routing] - oracle.time_us) * 1_000_000 // (1_000_000 + self._rho_ppm)
        if clock.world_us(claim.until_us) > self._agenda.now_us + left_us + 1_000:
            raise SimulationFailure(f"lock {claim.lock!r}: the lease of {claim.fencing} outlasts its key's expiry")

    def check_acquired(self, claim: Claim, clock: DriftingClock) -> None:
        """Check mutual exclusion and increasing fencing numbers for ``claim``, which has just acquired its lock."""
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
        """Check that whenever a claim failed with ``LockHeld``, the reported holder was not itself a refused claim."""
        refused = {(claim.lock, claim.fencing) for claim in self.claims if isinstance(claim.error, LockHeld)}
        for claim in self.claims:
            error = claim.error if claim.is_holder_certain else None
            if isinstance(error, LockHeld) and (claim.lock, error.found_revision) in refused:
                raise SimulationFailure(f"lock {claim.lock!r}: {claim.fencing} was refused although nobody held it")

    def check_writes(self, lock: bytes, key: bytes, *, are_guarded: bool) -> None:
        """Check that no holder of ``lock`` wrote to ``key`` after the next holder had acquired the lock.

        Holders write their fencing numbers as values. If the writes are not guarded, a holder whose lock key has
        expired may write late.
        """
        tenures = self.tenures.get(lock, [])
        positions = {claim.fencing: position for position, (claim, _) in enumerate(tenures)}
        oracle, routing = self._locate(key)
        for revision, value in oracle.puts_of(routing):
            position = positions[int(value)]
            is_excused = not are_guarded and self._locate(tenures[position][0].key)[1] in oracle.expired
            if position + 1 < len(tenures) and revision > tenures[position + 1][1] and not is_excused:
                raise SimulationFailure(f"lock {lock!r}: the former holder {int(value)} wrote {key!r} late")

    def check_once(self, key: bytes) -> None:
        """Check that no put to ``key`` was applied twice. Each put must have a distinct value."""
        oracle, routing = self._locate(key)
        for value, count in Counter([value for _, value in oracle.puts_of(routing)]).items():
            if count > 1:
                raise SimulationFailure(f"sessions: the put of {value!r} to {key!r} was applied twice")
