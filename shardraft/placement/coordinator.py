"""Turns host reports into the requests that carry out the plan.

See docs/protocol/placement.md, "The placement coordinator".

The coordinator's only state is the progress of membership changes and the recent failures of hosts. Losing that state
only delays work, so it is neither persisted nor handed over to the next coordinator.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import attrs

from shardraft.config import PlannerConfig
from shardraft.placement.maps import map_to_push
from shardraft.placement.planner import Action, Step, plan
from shardraft.placement.reshaping import split_boundary
from shardraft.placement.splits import finishing_request, starting_request
from shardraft.placement.state import DOUBLINGS_MAX, ClusterState, ShardState, state_of
from shardraft.requests.placement import FailedMove, HostReport, MoveRequest
from shardraft.requests.splits import RecordSplitRequest, SplitRequest
from shardraft.shards.marks import without_remaining_time
from shardraft.shards.shard_map import ShardMap
from shardraft.types import NO_HOST, HostId, Index, ShardId

REPLY_MS_MAX: Final = 2_000
"""How long the coordinator waits for a host's reply. After that, it plans without that host's report."""
_INSTALLED_BYTES_PER_MS: Final = 2_000
"""The assumed speed of a slow disk, used to extend the timeout of a replica move by the shard's size.

The extension is needed because a host reports no progress while it creates or installs a snapshot.
"""
SWAP_BACKOFF_WINDOWS_MAX: Final = 32
"""The longest time between two attempts to relieve hosts that stay busy, in load windows."""
_MOVES: Final = (Action.CHANGE, Action.GIVE_UP, Action.LEAD)


@attrs.frozen(slots=True)
class Move:
    """A planned step, and the request to send to the host ``leader`` to carry it out."""

    step: Step
    leader: HostId
    request: MoveRequest


@attrs.frozen(slots=True)
class Decision:
    """The requests that the coordinator has decided to send, based on one collection of host reports.

    The caller first sends ``shard_map`` to the hosts in ``behind``, whose maps are outdated, and then sends the
    requests. It may ignore the replies.
    """

    shard_map: ShardMap
    pause_ms: int
    """The time until the coordinator next collects host reports."""
    behind: tuple[HostId, ...] = ()
    moves: tuple[Move, ...] = ()
    waits: tuple[Step, ...] = ()
    """The planned steps that cannot start yet. They are only logged."""
    splits: tuple[tuple[HostId, RecordSplitRequest | SplitRequest], ...] = ()
    """The requests that advance a split, each with the leader to send it to."""
    new_split: Step | None = None
    """The planner's step for the split that the request in ``splits`` starts, if any. It is only logged."""


class Coordinator:
    """The placement coordinator.

    Every voter host has an instance. Only the host that leads the lowest-numbered shard with a leader acts.
    """

    def __init__(self, host: HostId, config: PlannerConfig) -> None:
        self._host = host
        self._config = config
        self.idle_poll_ms = max(
            config.poll_ms, min(config.idle_poll_ms, config.dead_after_ms // 4, config.load_window_ms)
        )
        self._progress: dict[tuple[ShardId, Index, HostId], tuple[tuple[Index, int], int]] = {}
        """For each staging replica: its best progress so far (match index, snapshot chunks), and when it
        reached that.
        """
        self._failed: dict[HostId, tuple[int, int]] = {}
        """For each host: the number of consecutive failed moves to it, and the time of the last.

        The dict is replaced rather than modified, because ``decide`` may run in another thread.
        """
        self._targets: dict[ShardId, HostId] = {}
        """The target of each requested leadership transfer whose outcome is not known yet."""
        self._transfer_backoffs: dict[HostId, tuple[int, int]] = {}
        """For each target of a failed leadership transfer: its backoff in ms, and the time in us when the
        backoff ends.
        """
        self._swap_backoff_windows = 0
        self._swaps_resume_us = 0

    def failed_moves(self, now_us: int) -> tuple[FailedMove, ...]:
        """Return the recent failures to move a replica to a host.

        This host's report includes them, so that the next coordinator also avoids those hosts.
        """
        every = [
            FailedMove(host, times, max(0, now_us - at_us) // 1000) for host, (times, at_us) in self._failed.items()
        ]
        return tuple(each for each in every if each.ago_ms < 2 * self._config.target_backoff_ms << DOUBLINGS_MAX)

    def decide(self, replies: Sequence[HostReport], now_us: int) -> Decision:
        """Decide which requests to send, given the latest host reports. There must be at least one report."""
        replies = sorted(replies, key=lambda reply: (reply.host != self._host, reply.host))
        state, shard_map = state_of(replies), map_to_push(replies)
        if state.steward != self._host:
            self._targets.clear()
            return Decision(shard_map, self.idle_poll_ms if replies[0].host == self._host else self._config.poll_ms)
        behind = tuple(reply.host for reply in replies if _is_behind(reply, shard_map))
        state = self._with_failed_transfers(self._with_stalls(state, now_us), now_us)
        state = attrs.evolve(state, swap_backoff_ms=max(0, self._swaps_resume_us - now_us) // 1000)
        steps = [] if state.is_off else plan(state)
        self._back_off_swaps(state, steps, now_us)
        shards = {shard.shard: shard for shard in state.shards}
        moves = tuple(_move(step, shards[step.shard]) for step in steps if step.action in _MOVES)
        for move in moves:
            if move.step.action is Action.GIVE_UP:
                self._record_failure(state, shards[move.step.shard], now_us)
            elif move.step.action is Action.LEAD:
                self._targets[move.step.shard] = move.step.add[0]
        waits = tuple(step for step in steps if step.action is Action.WAIT)
        new_split = next((step for step in steps if step.action is Action.SPLIT), None)
        request: RecordSplitRequest | SplitRequest | None
        if new_split is None:
            request = finishing_request(replies, REPLY_MS_MAX)
        else:
            request = starting_request(replies, new_split.shard, split_boundary(shards[new_split.shard]), REPLY_MS_MAX)
        leader = NO_HOST if request is None else shards[request.shard].leader
        splits = ((leader, request),) if leader and request is not None else ()
        pause_ms = self._config.poll_ms if moves or splits else self._pause_ms(state)
        return Decision(shard_map, pause_ms, behind, moves, waits, splits, new_split)

    def _with_stalls(self, state: ClusterState, now_us: int) -> ClusterState:
        """Return ``state`` with each shard's ``stalled`` set to the staging replicas whose move has timed out.

        The timeout is reset only when a replica exceeds its best progress so far, because a snapshot transfer may
        restart repeatedly.
        """
        before, self._progress = self._progress, {}
        shards = []
        for shard in state.shards:
            timeout_us = (self._config.move_timeout_ms + shard.size_bytes // _INSTALLED_BYTES_PER_MS) * 1000
            stalled = []
            for host, reached in shard.staging.items():
                key = shard.shard, shard.membership_index, host
                best, since_us = before.get(key, (reached, now_us))
                self._progress[key] = (reached, now_us) if reached > best else (best, since_us)
                if reached <= best and now_us - since_us >= timeout_us:
                    stalled.append(host)
            # A replica that has caught up also shows no progress while it waits for another staging replica. So it
            # counts as stalled only if all staging replicas have timed out and none of them is behind or unreachable.
            to_blame = [
                host for host in stalled if shard.staging[host][0] < shard.commit_index or not state.hosts[host].answers
            ]
            if to_blame or len(stalled) < len(shard.staging):
                stalled = to_blame
            shards.append(attrs.evolve(shard, stalled=tuple(stalled)) if stalled else shard)
        return attrs.evolve(state, shards=tuple(shards))

    def _with_failed_transfers(self, state: ClusterState, now_us: int) -> ClusterState:
        """Record the outcomes of leadership transfers, and return ``state`` with each host's remaining backoff.

        A failed transfer blocks writes for an election timeout, so its target is retried with exponential backoff.
        """
        config = self._config
        over = [each for each in state.shards if each.leader and self._targets.get(each.shard, each.heir) != each.heir]
        for shard in over:
            target = self._targets.pop(shard.shard)
            wait_ms, until_us = self._transfer_backoffs.get(target, (2 * config.poll_ms, 0))
            if shard.leader == target:
                self._transfer_backoffs.pop(target, None)
            elif now_us >= until_us:
                wait_ms = min(4 * wait_ms, config.target_backoff_ms)
                self._transfer_backoffs[target] = wait_ms, now_us + wait_ms * 1000
        hosts = {
            host: attrs.evolve(
                each, passed_over_ms=max(0, self._transfer_backoffs.get(host, (0, 0))[1] - now_us) // 1000
            )
            for host, each in state.hosts.items()
        }
        return attrs.evolve(state, hosts=hosts)

    def _back_off_swaps(self, state: ClusterState, steps: Sequence[Step], now_us: int) -> None:
        """Double the time until the next swap whenever leaders leave a busy host, until no host is busy.

        A shard's part of the busy share is an estimate. If a host is busy for another reason, such as stale reads or
        another process, no swap relieves it, and its leaders would otherwise move in every load window.
        """
        busy = set(filter(state.has_high_busy_share, state.hosts))
        if state.swap_backoff_ms:
            return
        if not busy:
            self._swap_backoff_windows = 0
        elif any(step.action is Action.LEAD and step.remove[0] in busy for step in steps):
            self._swap_backoff_windows = min(max(2, 2 * self._swap_backoff_windows), SWAP_BACKOFF_WINDOWS_MAX)
            self._swaps_resume_us = now_us + self._swap_backoff_windows * self._config.load_window_ms * 1000

    def _record_failure(self, state: ClusterState, shard: ShardState, now_us: int) -> None:
        for host in shard.stalled or shard.staging:
            if not state.hosts[host].avoided_ms:
                self._failed = {**self._failed, host: (state.hosts[host].failures + 1, now_us)}

    def _pause_ms(self, state: ClusterState) -> int:
        """Return the time until the coordinator next collects host reports.

        That is the time until the earliest change that this host would not notice without polling, such as the end of a
        backoff or of maintenance.
        """
        config = self._config
        if any(shard.is_measuring or (shard.leader and shard.is_changing) for shard in state.shards):
            return config.poll_ms
        ends_ms = [self.idle_poll_ms, state.manual_ms]
        ends_ms += [end_ms for shard in state.shards for end_ms in (shard.together_ms, shard.retry_ms)]
        if any(shard.heir or shard.is_splitting or not shard.leader for shard in state.shards):
            ends_ms.append(4 * config.poll_ms)
        for host in state.hosts.values():
            ends_ms += [host.away_ms, host.avoided_ms, host.passed_over_ms]
            if host.answers:
                ends_ms.append(config.settle_ms - host.uptime_ms)
            else:
                ends_ms += [config.suspect_after_ms - host.silent_ms, config.dead_after_ms - host.silent_ms]
                # The host may be starting: poll it with a growing interval.
                ends_ms.append(max(host.silent_ms, 4 * config.poll_ms))
        return max(config.poll_ms, min(end_ms for end_ms in ends_ms if end_ms > 0))


def _move(step: Step, shard: ShardState) -> Move:
    if step.action is Action.LEAD:
        request = MoveRequest(1, shard.shard, REPLY_MS_MAX, shard.membership_index, lead=step.add[0])
    else:
        request = MoveRequest(1, shard.shard, REPLY_MS_MAX, shard.membership_index, step.add, step.remove)
    return Move(step, shard.leader, request)


def _is_behind(reply: HostReport, shard_map: ShardMap) -> bool:
    """Returns whether the coordinator must send ``shard_map`` to the host of ``reply``.

    That is the case if the host's own map lacks something that the host cannot learn from its replicas: a newer epoch,
    an operator setting, a host, its label or its removal, or the configuration of a shard that it is not a member of.
    """
    own = reply.shard_map
    if own.epoch < shard_map.epoch:
        return True
    if without_remaining_time(own.marks) != without_remaining_time(shard_map.marks):
        return True
    if own.removals != shard_map.removals:
        return True
    if any(own.host_by_id(host) and not shard_map.host_by_id(host) for host in shard_map.removed_hosts()):
        return True
    for host in [each.host for each in shard_map.hosts]:
        if own.host_by_id(host) is None or own.label_of(host) != shard_map.label_of(host):
            return True
    elsewhere = {each.shard: each.membership for each in shard_map.shards if not each.membership.replica_on(reply.host)}
    is_left_over = any(report.shard in elsewhere for report in reply.replicas)
    return is_left_over or any(elsewhere.get(each.shard, each.membership) != each.membership for each in own.shards)
