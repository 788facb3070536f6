"""Upgrades hosts and learners one at a time during other faults. Also downgrades some, and sets level holds."""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING, Final

from shardraft.host.events import RequestReceived
from shardraft.levels import FEATURE_LEVEL
from shardraft.requests import HoldLevelRequest
from shardraft.types import LEVEL_NOT_HELD

if TYPE_CHECKING:
    from shardraft.sim.process import Process
    from shardraft.sim.world import World

UPGRADED: Final = "upgrade"
DOWNGRADED: Final = "return to an older program"
VERSION_REFUSED: Final = "older program refused by a directory"
_BETWEEN_US: Final = (50_000, 1_500_000)
_DOWN_US: Final = (1_000, 300_000)
_OPERATOR: Final = 0
"""The connection number of the operator's requests. The replies are discarded."""


class UpgradeFaults:
    """Acts as an operator who changes the versions of processes at random, until ``finish`` is called."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._random = Random(world.random.getrandbits(64))
        self._is_over = False
        self._has_upgraded_all = False
        for process in world.processes.values():
            process.feature_level = self._random.choice((0, FEATURE_LEVEL))

    def start(self) -> None:
        """Schedule the next random upgrade, downgrade or change of a level hold."""
        self._world.agenda.after(self._random.randrange(*_BETWEEN_US), self._step)

    def _step(self) -> None:
        if self._is_over:
            return
        process = self._random.choice(list(self._world.processes.values()))
        chance = self._random.random()
        options = self._world.options
        if (
            options.transactions
            and not self._has_upgraded_all
            and self._world.agenda.now_us > options.seconds * 1e6 / 4
        ):
            self._upgrade_all()
        elif chance < 0.2:
            self._hold(process, self._random.choice((0, LEVEL_NOT_HELD, LEVEL_NOT_HELD)))
        elif chance < 0.4:
            self._change(process, self._random.randrange(FEATURE_LEVEL), DOWNGRADED)
        else:
            self._change(process, FEATURE_LEVEL, UPGRADED)
        self.start()

    def _upgrade_all(self) -> None:
        """Upgrade every process at once.

        Random steps rarely reach the newest feature level before healing, so otherwise no transaction would run during
        a fault.
        """
        self._has_upgraded_all = True
        for process in self._world.processes.values():
            self._change(process, FEATURE_LEVEL, UPGRADED)
        self._world.agenda.after(_DOWN_US[1], self.release)

    def _hold(self, process: Process, level: int) -> None:
        self._world.record(f"hold {process.node} at level {level}")
        if process.feature_level:
            process.take(RequestReceived, _OPERATOR, HoldLevelRequest(0, level))

    def _change(self, process: Process, feature_level: int, what: str) -> None:
        if process.feature_level == feature_level:
            return
        self._world.record(f"{process.node}: {what}, which knows level {feature_level}")
        self._world.count(what)
        if process.is_up:
            self._world.crash(process.node)
        process.feature_level = feature_level
        self._world.agenda.after(self._random.randrange(*_DOWN_US), self._start, process)

    def _start(self, process: Process) -> None:
        if not process.is_up and not self._is_over:
            self._world.start_process(process.node)

    def may_start(self, process: Process) -> bool:
        """Returns whether the process's version supports the feature level of its data directory.

        If it does not, upgrades the process and schedules another start, as an operator would.
        """
        if process.disk.store.level <= process.feature_level:
            return True
        self._world.record(f"{process.node} is refused its directory by an older program")
        self._world.count(VERSION_REFUSED)
        process.feature_level = FEATURE_LEVEL
        self._world.agenda.after(self._random.randrange(*_DOWN_US), self._start, process)
        return False

    def finish(self) -> None:
        """Stop the random changes, and upgrade every process. A running process of an older version is crashed."""
        self._is_over = True
        for process in self._world.processes.values():
            if process.feature_level != FEATURE_LEVEL and process.is_up:
                self._world.crash(process.node)
            process.feature_level = FEATURE_LEVEL

    def release(self) -> None:
        """Release the feature level hold of every process. Call this once all of them are running."""
        for process in self._world.processes.values():
            self._hold(process, LEVEL_NOT_HELD)
