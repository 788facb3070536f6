"""The feature level of one host: what the whole cluster understands, although its hosts are upgraded one by one.

A *feature level* is a number for everything that one release of the program can say or store and the one before could
not: kinds of entries, of operations and of messages, and formats of copies and of what lies on a disk. Whoever writes
something new asks one of two properties first:

- ``Store.level >= 1``: is this host's data directory raised to 1? Then forms of level 1 may be written to it.
- ``Levels.in_use >= 1`` (``Host.levels``): is 1 in use? Then a leader may append entries of level 1, and copies and
  messages of level 1 may be sent to any host or learner that there is a link to.

Neither ever falls. What is new on one link only needs no level in use: the hello tells what the other side knows.

How it rises, without a vote:

1. A host that knows level 1 and hears that everybody else does *raises* its data directory, for good: no program of
   before starts from it again. Everybody is each voter host that there is a link to, and all who share a shard with
   one of them: so a host that is down keeps the level from rising, until it is back or replaced.
2. Once it hears that everybody is raised, the level is *in use* here. Whoever hears that it is in use anywhere takes
   it for in use as well. After a start, a level to which the directory is raised counts as in use.

Two hosts may see differently who everybody is, while voters change. That does no harm, because of two rules for links:

- Whoever has a level in use says so on each link before anything that rests on it, and has no link to a program that
  does not know that level: one that asks for a link is told why it gets none.
- Whoever hears that a level is in use, and is not raised to it, takes in nothing more from there until it is, durably.

So what is of level 1 only ever reaches programs that understand it, and lies only in directories that are barred to
all others, whatever hosts joined, came back from an old disk, or missed what was said meanwhile.

Learners, and hosts without a shard, have no say. They follow those that they are linked to, so learners are upgraded
before the voter hosts.
"""

from __future__ import annotations

from typing import Final

from shardraft.errors import Conflict
from shardraft.host.context import HostContext
from shardraft.host.events import LevelHeld, LevelRaised, LinkFrameReceived
from shardraft.host.messages import LevelNotice
from shardraft.host.turn import HoldLevel, LevelChanged, LevelCommand, LevelTurn, RaiseLevel
from shardraft.requests import ErrorReply, HoldLevelReply, HoldLevelRequest, LevelStatus
from shardraft.types import NEVER_US, NO_HOST, HostId

POLL_US: Final = 250_000
"""While a level may still rise, a host that takes turns looks this often whether the voters are others than before."""

_SILENT: Final = LevelNotice(0, 0, 0, 0)
"""What is known of a host that said nothing of levels: there is no link, or a new one, or its program has none."""


class Levels:
    """Decides when this host raises its directory, and from when on a level is in use here.

    ``known`` is the highest level of this program, ``raised`` that of the directory, ``hold`` the one above which an
    operator does not want it raised. ``is_member`` says whether a host is a voter host of the cluster.
    """

    def __init__(self, context: HostContext, known: int, raised: int, hold: int) -> None:
        self.known = known
        self.raised = raised
        """What the store has said, durably."""
        self.in_use = raised
        """The level that may be used here (see the module); it changes at the beginning of a turn only."""
        self.blocked_until_level: dict[HostId, int] = {}
        """Voter hosts from which nothing is taken in before this host is raised to that level."""
        self._host = context.host
        self._hold = hold
        self._voters = context.voters
        self._outbox = context.outbox
        self._is_member = context.addresses.knows
        self._heard: dict[HostId, LevelNotice] = {}
        """What each voter host said last, of those that there is a link from; a learner's parent is ``NO_HOST``."""
        self._heard_in_use = 0
        """The highest level of which anybody said that it is in use."""
        self._parent_links: set[int] = set()
        self._waiting: list[LinkFrameReceived] = []
        self._ordered = raised
        """The level to which the store is to raise the directory, or did."""
        self._commands: list[LevelCommand] = []
        self._look_us = 0
        self.notice = self._notice()
        """What is said first on each link, and on all of them when it changes."""

    # What others say.

    def connected(self, host: HostId) -> None:
        """There is a link from a voter host, which has said nothing on it yet."""
        self._heard[host] = _SILENT

    def disconnected(self, host: HostId) -> None:
        """There is none any more."""
        self._heard.pop(host, None)

    def heard(self, host: HostId, notice: LevelNotice) -> None:
        """A voter host says how far it is."""
        if host in self._heard:
            self._heard[host] = notice
        if notice.in_use > self.raised:
            self.blocked_until_level[host] = notice.in_use
        self._hear_in_use(notice)

    def heard_from_parent(self, connection: int, notice: LevelNotice) -> None:
        """A parent of this learner says how far it is."""
        self._parent_links.add(connection)
        self._heard[NO_HOST] = notice
        self._hear_in_use(notice)

    def _hear_in_use(self, notice: LevelNotice) -> None:
        # Who uses more than this program knows has no link to it, and is not believed if it says so all the same.
        self._heard_in_use = max(self._heard_in_use, min(notice.in_use, self.known))
        self._look_us = 0

    def has_to_wait(self, event: LinkFrameReceived) -> bool:
        """Whether a frame of the parent is kept until this learner is raised; ``raised_to`` gives it back.

        Those are no more than a parent sends without an answer (``feed_link_bytes_in_flight_max``).
        """
        if self._heard_in_use <= self.raised or event.connection not in self._parent_links:
            return False
        self._waiting.append(event)
        return True

    def link_closed(self, connection: int) -> None:
        """What came from a parent that is gone is of no use."""
        if connection in self._parent_links:
            self._parent_links.remove(connection)
            self._waiting = [event for event in self._waiting if event.connection != connection]

    # What the store and operators say.

    def raised_to(self, event: LevelRaised) -> list[LinkFrameReceived]:
        """The directory is raised, durably; returns the frames that waited for it."""
        self.raised = event.level
        self.blocked_until_level = {
            host: level for host, level in self.blocked_until_level.items() if level > self.raised
        }
        self._look_us = 0
        if self._heard_in_use > self.raised:
            return []
        waiting, self._waiting = self._waiting, []
        return waiting

    def asked(self, connection: int, request: HoldLevelRequest, now_us: int) -> None:
        """Do not raise the directory above a level, or hold it no longer. Answered once that is durable."""
        if request.level < self._ordered:
            error = Conflict(f"host {self._host} is already at feature level {self._ordered}, which cannot be lowered")
            self._outbox.reply(connection, ErrorReply(request.request_id, error))
            return
        self._hold = request.level
        self._commands.append(HoldLevel(request.level, connection, request.request_id))
        self._look_us = 0

    def held(self, event: LevelHeld) -> None:
        """The store keeps the word of an operator."""
        self._outbox.reply(event.command.connection, HoldLevelReply(event.command.request_id))

    # What comes of it.

    def turn(self, now_us: int) -> LevelTurn | None:
        """What is to be said and kept since the last turn; None nearly always."""
        if now_us < self._look_us:
            return None
        aim, common = self._agreement()
        self.in_use = max(self.in_use, common, min(self.raised, self._heard_in_use))
        self._look_us = NEVER_US if self.in_use == self.known else now_us + POLL_US
        aim = max(aim, self._heard_in_use)
        if aim > self._ordered:
            self._ordered = aim
            self._commands.append(RaiseLevel(aim))
        before, self.notice = self.notice, self._notice()
        if (before.raised, before.in_use) != (self.raised, self.in_use):
            self._outbox.log_events.append(LevelChanged(self.raised, self.in_use))
        commands, self._commands = tuple(self._commands), []
        if self.notice == before and not commands:
            return None
        return LevelTurn(None if self.notice == before else self.notice, commands)

    def _agreement(self) -> tuple[int, int]:
        """The level to which this host is to be raised, and the one to which everybody is, as far as it has a say."""
        sharing = self._sharing()
        everybody = [self._heard.get(host, _SILENT) for host in sharing | self._linked()]
        if not sharing and not self._is_alone():
            # Raised as soon as anybody is, so that there is nothing to wait for once the level is in use.
            return min(self._able, max([notice.raised for notice in everybody], default=0)), 0
        return (
            min([self._able, *[notice.agreed for notice in everybody]]),
            min([self.raised, *[notice.raised for notice in everybody]]),
        )

    def _linked(self) -> set[HostId]:
        return {host for host in self._heard if host == NO_HOST or self._is_member(host)}

    def _is_alone(self) -> bool:
        """Whether this host is the only voter of a shard."""
        return any(voter.raft.is_sole_voter for voter in self._voters.values())

    @property
    def _able(self) -> int:
        return min(self.known, self._hold)

    def _sharing(self) -> set[HostId]:
        """The other hosts that share a shard with this one."""
        hosts = {member.host for voter in self._voters.values() for member in voter.raft.membership.members}
        return hosts - {self._host}

    def _notice(self) -> LevelNotice:
        agreed = min([self._able, *[self._heard.get(host, _SILENT).able for host in self._sharing()]])
        return LevelNotice(self._able, agreed, self.raised, self.in_use)

    def status(self) -> LevelStatus:
        """Where this host stands, and which hosts keep the level from rising as far as it sees."""
        awaited: set[HostId] = set()
        if self.in_use < self.known:
            hosts = self._sharing() | self._linked() - {NO_HOST}
            awaited = {host for host in hosts if self._heard.get(host, _SILENT).able < self.known}
        return LevelStatus(self.known, self.raised, self.in_use, self._hold, tuple(sorted(awaited)))
