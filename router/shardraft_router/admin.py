"""What an operator asks of a running cluster, as calls of a program."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from shardraft.admin.health import Health, health_of
from shardraft.admin.view import ClusterView
from shardraft.errors import (
    Applied,
    Conflict,
    DeadlineExceeded,
    InvalidArgument,
    NotLeader,
    Overloaded,
    ShardraftError,
    Unavailable,
    Unimplemented,
    WrongShard,
)
from shardraft.requests import (
    ChangeMembersReply,
    ChangeMembersRequest,
    ClientReply,
    HoldLevelRequest,
    MapReply,
    MapRequest,
    PlaceReply,
    PlaceRequest,
    SnapshotReply,
    SnapshotRequest,
    TransferReply,
    TransferRequest,
)
from shardraft.requests.placement import SurveyReply, SurveyRequest, TellMapRequest, map_of, map_to_tell
from shardraft.shards.marks import AWAY_MS_MAX, MarkKind
from shardraft.shards.shard_map import ShardMap
from shardraft.types import LEVEL_NOT_HELD, NO_HOST, HostId, ShardId
from shardraft_router.cluster_view import collect_view
from shardraft_router.core import Question
from shardraft_router.core.limits import check_key
from shardraft_router.dispatcher import now_us
from shardraft_router.driver import Driver
from shardraft_router.values import HostUnreachable

_ATTEMPT_MS: Final = 1_200
"""A host answers within this, if only to say that it is not done yet: well below ``RouterLimits.silence_ms_max``."""
_PAUSE_SECONDS: Final = 0.05
"""Between two attempts that came to nothing."""


class Admin:
    """Changes to a running cluster; ``Router.admin``.

    Every call may be made again, also after it failed: each says what is wanted, and nothing is done twice.
    Every call raises ``DeadlineExceeded`` when the timeout passes first (with what stood in the way as its cause;
    what it began goes on), and ``InvalidArgument`` for a shard or host that is not in the map.
    """

    def __init__(self, driver: Driver) -> None:
        self._driver = driver

    async def view(
        self, *, prove_ages: bool = False, learners: bool = True, timeout_seconds: float | None = None
    ) -> ClusterView:
        """Leaders, lag and missing replicas of every shard. Unreachable hosts are listed and raise no error.

        With ``prove_ages`` learners refresh their age first; with ``learners=False`` they are not asked at all.
        """
        deadline_us = self._driver.begin(timeout_seconds)
        return await collect_view(self._driver, deadline_us, prove_ages=prove_ages, learners=learners)

    async def health(self, *, can_stop: HostId | None = None, timeout_seconds: float | None = None) -> Health:
        """The cluster's verdict with reasons and remedies. An unreachable cluster is a verdict, not an error.

        With ``can_stop``, the result's ``can_stop.safe`` says whether that host can be stopped now.
        """
        return health_of(await self.view(prove_ages=True, timeout_seconds=timeout_seconds), can_stop)

    async def transfer(self, shard: ShardId, host: HostId, *, timeout_seconds: float | None = None) -> TransferReply:
        """Let the voter on ``host`` lead ``shard``, and keep it in office until another leads or it restarts.

        Returns who leads now; that may be another which was faster. Raises ``Conflict`` when ``host`` did not
        take over within an election timeout (the old leader then goes on), or another transfer is under way.
        """
        question = partial(TransferRequest, shard=shard, timeout_ms=_ATTEMPT_MS, host=host)
        reply = await self._ask_leader(shard, question, self._driver.begin(timeout_seconds))
        assert isinstance(reply, TransferReply), reply
        return reply

    async def snapshot(self, shard: ShardId, host: HostId, *, timeout_seconds: float | None = None) -> SnapshotReply:
        """Let ``host`` flush what it has applied of ``shard``, and compact its log behind that."""
        deadline_us = self._driver.begin(timeout_seconds)
        shard_map = await self._map(deadline_us)
        places = [place.endpoint for place in shard_map.hosts if place.host == host]
        if not places:
            raise InvalidArgument(f"host {host} is not in the map of this cluster")
        question = partial(SnapshotRequest, shard=shard, timeout_ms=_ATTEMPT_MS)
        reply = await self._ask_until_done(places, question, deadline_us)
        assert isinstance(reply, SnapshotReply), reply
        return reply

    async def change_members(
        self,
        shard: ShardId,
        *,
        add: HostId = NO_HOST,
        remove: HostId = NO_HOST,
        timeout_seconds: float | None = None,
    ) -> ChangeMembersReply:
        """Let a host join the voters of ``shard``, leave them, or one take the place of the other; 0 is none.

        Returns when the first step is committed; the others follow by themselves and show in ``Router.status``.
        Asking for what is so already, or on its way, changes nothing. Raises ``Conflict`` while another change
        is under way and for one after which the shard would have no majority of voters that live, and
        ``InvalidArgument`` for what makes no sense, such as the removal of the last voter.
        """
        question = partial(ChangeMembersRequest, shard=shard, timeout_ms=_ATTEMPT_MS, add=add, remove=remove)
        reply = await self._ask_leader(shard, question, self._driver.begin(timeout_seconds))
        assert isinstance(reply, ChangeMembersReply), reply
        return reply

    async def shard_of(self, key: bytes, *, timeout_seconds: float | None = None) -> ShardId:
        """The shard that holds ``key``, by the map that this router knows."""
        check_key(key, self._driver.limits)
        shard_map = await self._map(self._driver.begin(timeout_seconds))
        return shard_map.locate(key)[0].shard

    async def places(self, *, timeout_seconds: float | None = None) -> dict[HostId, str]:
        """Where each voter host of the cluster listens, those that are down included."""
        shard_map = await self._map(self._driver.begin(timeout_seconds))
        return {place.host: place.endpoint for place in shard_map.hosts}

    async def place(
        self, host: HostId, endpoint: str, *, timeout_seconds: float | None = None
    ) -> tuple[HostUnreachable, ...]:
        """Tell every voter host that ``host`` listens at ``endpoint``, or with an empty one that it is gone.

        Returns those that could not be told: a host that is down hears of others when they connect to it. Raises
        ``Conflict`` when another host answers at ``endpoint``, and when ``host`` is to be forgotten and may still
        hold a replica. A host that does not answer there yet is waited for; without it nothing changes.
        """
        deadline_us = self._driver.begin(timeout_seconds)
        shard_map = await self._map(deadline_us)
        untold = []
        for told in [place.endpoint for place in shard_map.hosts if endpoint or place.host != host]:
            question = partial(PlaceRequest, host=host, endpoint=endpoint)
            while isinstance(outcome := await self._ask(told, question, deadline_us), Overloaded):
                await self._pause(outcome, deadline_us, outcome, "no")
            if isinstance(outcome, Unavailable | DeadlineExceeded):
                untold.append(HostUnreachable(told, outcome))
            elif isinstance(outcome, ShardraftError):
                raise outcome
            else:
                assert isinstance(outcome, PlaceReply), outcome
        return tuple(untold)

    async def hold_level(
        self, level: int | None, *, timeout_seconds: float | None = None
    ) -> tuple[HostUnreachable, ...]:
        """Let no voter host rise above feature level ``level``; None lets all rise again.

        Returns those that were not told, and why; one that runs a program from before feature levels is among them.
        Raises ``Conflict`` when a host is raised above ``level`` already: that stays.
        """
        deadline_us = self._driver.begin(timeout_seconds)
        question = partial(HoldLevelRequest, level=LEVEL_NOT_HELD if level is None else level)
        untold = []
        for place in (await self._map(deadline_us)).hosts:
            outcome = await self._ask(place.endpoint, question, deadline_us)
            if isinstance(outcome, Conflict):
                raise outcome
            if isinstance(outcome, ShardraftError):
                untold.append(HostUnreachable(place.endpoint, outcome))
        return tuple(untold)

    async def survey(self, *, timeout_seconds: float | None = None) -> tuple[SurveyReply, ...]:
        """The reports of all voter hosts that answer, at least one; ``shardraft.placement.state.state_of`` joins them.

        Raises ``Conflict`` until feature level 1 is in use.
        """
        return await self._survey(self._driver.begin(timeout_seconds))

    async def drain(self, host: HostId, *, undo: bool = False, timeout_seconds: float | None = None) -> None:
        """Have the planner empty ``host``, as soon as enough others live, or use it again. Does not wait for that."""
        await self._mark(MarkKind.DRAIN, host, int(not undo), timeout_seconds)

    async def away(self, host: HostId, seconds: float, *, timeout_seconds: float | None = None) -> None:
        """For so long ``host`` leads nothing and is not replaced, however silent it is; 0 ends that."""
        if not 0 <= seconds * 1000 <= AWAY_MS_MAX:
            raise InvalidArgument(f"a host is away for at most {AWAY_MS_MAX // 86_400_000} days: drain it instead")
        await self._mark(MarkKind.AWAY, host, round(seconds * 1000), timeout_seconds)

    async def switch_planner(self, *, on: bool, timeout_seconds: float | None = None) -> None:
        """While the planner is off, it begins nothing; what is under way goes on."""
        await self._mark(MarkKind.PLANNER_OFF, NO_HOST, int(not on), timeout_seconds)

    # --- inside

    async def _survey(self, deadline_us: int) -> tuple[SurveyReply, ...]:
        maps = [await self._map(deadline_us)]
        outcomes: dict[str, ClientReply | ShardraftError] = {}
        while endpoints := sorted({place.endpoint for each in maps for place in each.hosts} - outcomes.keys()):
            outcomes.update(zip(endpoints, await self._ask_all(endpoints, SurveyRequest, deadline_us), strict=True))
            maps = [each.shard_map for each in outcomes.values() if isinstance(each, SurveyReply)]
        replies = {each.host: each for each in outcomes.values() if isinstance(each, SurveyReply)}
        if not replies:
            raise _most_telling(list(outcomes.values()))
        return tuple(replies[host] for host in sorted(replies))

    async def _mark(self, kind: MarkKind, host: HostId, value: int, timeout_seconds: float | None) -> None:
        """Every host that answers keeps it; the steward tells the others when they are back."""
        deadline_us = self._driver.begin(timeout_seconds)
        replies = await self._survey(deadline_us)
        shard_map = map_of(replies)
        if kind is not MarkKind.PLANNER_OFF and shard_map.host_by_id(host) is None:
            raise InvalidArgument(f"host {host} is not in the map of this cluster")
        answered = {reply.host for reply in replies}
        question = partial(TellMapRequest, shard_map=map_to_tell(replies, (kind, host, value)))
        endpoints = [place.endpoint for place in shard_map.hosts if place.host in answered]
        outcomes = await self._ask_all(endpoints, question, deadline_us, changes=True)
        if not any(isinstance(outcome, PlaceReply) for outcome in outcomes):
            raise _most_telling(outcomes)

    async def _ask_all(
        self, endpoints: Sequence[str], question: Question, deadline_us: int, *, changes: bool = False
    ) -> list[ClientReply | ShardraftError]:
        driver = self._driver
        calls = [driver.core.ask_host(endpoint, question, deadline_us, changes=changes) for endpoint in endpoints]
        await driver.wait_for_hosts(calls, "no")
        return [call.error or call.reply or Unavailable(f"{call.endpoint} did not answer") for call in calls]

    async def _map(self, deadline_us: int) -> ShardMap:
        driver = self._driver
        call = driver.core.await_map(deadline_us)
        await driver.wait(call)
        if call.error is not None:
            raise call.error
        shard_map = driver.core.shard_map
        assert shard_map is not None, "the map was awaited"
        return shard_map

    async def _ask_leader(self, shard: ShardId, question: Question, deadline_us: int) -> ClientReply:
        shard_map = await self._map(deadline_us)
        found = shard_map.shard_by_id(shard)
        if found is None:
            raise InvalidArgument(f"shard {shard} is not in the map of this cluster", shard=shard)
        hosts = [member.host for member in found.membership.members]
        places = {place.host: place.endpoint for place in shard_map.hosts}
        return await self._ask_until_done([places[host] for host in hosts], question, deadline_us, dict(places))

    async def _ask_until_done(
        self,
        endpoints: Sequence[str],
        question: Question,
        deadline_us: int,
        places: dict[HostId, str] | None = None,
    ) -> ClientReply:
        """Ask one of ``endpoints`` after the other, again and again, and whom a refusal names as the leader."""
        number = 0
        hint: str | None = None
        applied: Applied = "no"
        cause: ShardraftError | None = None
        while True:
            endpoint, hint = hint or endpoints[number % len(endpoints)], None
            outcome = await self._ask(endpoint, question, deadline_us, applied)
            if not isinstance(outcome, ShardraftError):
                return outcome
            number += 1
            applied = "unknown" if outcome.applied == "unknown" else applied
            if not isinstance(outcome, NotLeader | Overloaded | Unavailable | DeadlineExceeded | WrongShard):
                raise outcome
            if isinstance(outcome, NotLeader) and outcome.leader != NO_HOST and places:
                if outcome.leader not in places:
                    await self._learn_places(endpoint, places, deadline_us)
                hint = places.get(outcome.leader)
            elif isinstance(outcome, DeadlineExceeded):
                hint = endpoint  # It is at work, and only asked for more time.
            if isinstance(outcome, WrongShard) and number >= len(endpoints):
                raise outcome
            cause = outcome if cause is None or not isinstance(outcome, DeadlineExceeded) else cause
            await self._pause(outcome, deadline_us, cause, applied)

    async def _learn_places(self, endpoint: str, places: dict[HostId, str], deadline_us: int) -> None:
        """A host named another that the map did not have: it knows where that is."""
        outcome = await self._ask(endpoint, MapRequest, deadline_us)
        if isinstance(outcome, MapReply):
            places.update((place.host, place.endpoint) for place in outcome.shard_map.hosts)

    async def _ask(
        self, endpoint: str, question: Question, deadline_us: int, applied: Applied = "no"
    ) -> ClientReply | ShardraftError:
        driver = self._driver
        call = driver.core.ask_host(endpoint, question, deadline_us, changes=True)
        await driver.wait_for_hosts((call,), applied)
        if call.error is not None:
            return call.error
        assert call.reply is not None, "a question was neither answered nor refused"
        return call.reply

    async def _pause(self, outcome: ShardraftError, deadline_us: int, cause: ShardraftError, applied: Applied) -> None:
        seconds = outcome.retry_after_ms / 1000 if isinstance(outcome, Overloaded) else _PAUSE_SECONDS
        if now_us() + seconds * 1e6 >= deadline_us:
            begun = "what was begun goes on" if applied == "unknown" else "nothing was begun"
            text = f"the deadline passed first; {begun}"
            if not isinstance(cause, DeadlineExceeded):
                text += f" ({cause})"
            raise DeadlineExceeded(text, applied=applied, shard=cause.shard) from cause
        await self._driver.sleep(seconds)


def _most_telling(outcomes: Sequence[ClientReply | ShardraftError]) -> ShardraftError:
    """A host that refuses says more than one that is down."""
    errors = [outcome for outcome in outcomes if isinstance(outcome, ShardraftError)]
    if any(isinstance(error, Unimplemented) for error in errors):
        return Conflict("the planner rests until all hosts are upgraded (see shardraft status)")
    errors.sort(key=lambda error: not isinstance(error, Conflict))
    return errors[0] if errors else Unavailable("no host answers what it was asked")
