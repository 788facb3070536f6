"""A client with more tasks than it may have calls under way: who finds no place waits in line."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Final

from shardraft.sim.clock import Agenda
from shardraft.sim.failure import SimulationFailure
from shardraft_router.core.places import Places, Turn

_WAKES_US: Final = 3_000
"""A woken task runs within this, and others may come before it."""
_PATIENCE_US: Final = 400_000
"""Some tasks wait for less than this."""


class Crowd:
    """The tasks of one client, its ``places``, and what must hold: first come, first served, and no place is lost."""

    def __init__(self, places: int, agenda: Agenda, random: Random) -> None:
        self.places = Places(places)
        self.coming = 0
        """Tasks that were granted a place and are not there yet."""
        self._agenda = agenda
        self._random = random

    def enter(self, begin: Callable[[], None], give_up: Callable[[], None]) -> None:
        """``begin`` a call as soon as there is a place for it, or ``give_up`` while it waits."""
        places = self.places
        if places.free > 0:
            if places.line:
                raise SimulationFailure("a call passed another that waits for its turn")
            places.free -= 1
            begin()
            return
        turn = places.join()
        turn.waiter = begin
        if self._random.random() < 0.1:
            self._agenda.after(self._random.randrange(_PATIENCE_US), self._give_up, turn, give_up)

    def leave(self) -> None:
        """A call ended, however it did."""
        self.places.free += 1
        self._grant()

    def _grant(self) -> None:
        for turn in self.places.grant():
            self.coming += 1
            self._agenda.after(self._random.randrange(_WAKES_US), self._come, turn)

    def _come(self, turn: Turn) -> None:
        begin, turn.waiter = turn.waiter, None
        if begin is None:
            return  # It gave up meanwhile.
        self.coming -= 1
        self.places.come(turn)
        if self.places.free <= 0:
            raise SimulationFailure("a call was granted a place that another has taken")
        self.places.free -= 1
        begin()

    def _give_up(self, turn: Turn, give_up: Callable[[], None]) -> None:
        if turn.waiter is None:
            return
        turn.waiter = None
        self.coming -= turn.granted
        self.places.come(turn)
        self._grant()
        give_up()

    def check(self, under_way: int) -> None:
        """Every place is free, or somebody's."""
        taken = self.places.size - self.places.free
        if taken != under_way + self.coming:
            raise SimulationFailure(f"{taken} places are taken, and {under_way} calls are under way")
