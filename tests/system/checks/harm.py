"""Checks that nobody is hurt needlessly. Each bound is the manual's, with a margin."""

import math
from collections import defaultdict

from tests.system import keyspace
from tests.system.checks.conditions import Conditions, serving_node
from tests.system.checks.judgment import Judgment
from tests.system.checks.keys import ROUNDING_SECONDS
from tests.system.checks.locks import breaks
from tests.system.checks.streams import beat_delays

LATE_SECONDS_MAX = 3
"""Beyond a call's timeout."""
PATIENT_SECONDS, FAILED_CALLS_MIN = 2, 20
RELEASE_SECONDS = 2
"""A release tells its caller of a broken lock if the shard answers within this time (docs/python/locks.md)."""
CLEANUP_SECONDS_MAX = 6
"""A release may wait for earlier writes, whose timeouts are at most 5 s."""
REPEAT_SECONDS, DISCONNECT_SECONDS_MAX = 5.5, 2
"""How long a gateway waits for the repeat of an acquisition, and may take to notice that its caller has left."""
HEALTHY_AGE_SECONDS_MAX = 10
"""The age of a healthy watch stays below about four seconds (docs/python/watches.md)."""
DISCOVERY_SECONDS = 30
"""The time in which a list of learners becomes complete."""
NEW_ROUTER_STALE_SECONDS_MAX, STALE_SECONDS_MAX = 30, 100
"""A new router finds a current replica within 15 s, and any other within 90 s. A learner may need 10 s for a parent."""
OUTAGE_SECONDS_MAX = 20
CUT_LINK_SECONDS_MAX, CUT_LINK_STALE_SECONDS_MAX = 5, 10
"""Transactions resume within 5 s after a link between leaders fails (docs/python/transactions.md)."""
WATCH_OUTAGE_SECONDS = 60
"""The default of ``outage_seconds_max``."""
RESET_SECONDS_MAX = 12
"""By then, a host has closed its connections on a cut link: ``unacknowledged_ms_max``, and a planner's request."""
ORPHAN_SECONDS_MAX = 50
"""Retransmissions from the socket of an exited process keep the other end open until they are rare enough."""


def calls_meet_their_deadlines(history, world):
    for call in history.calls:
        end, limit = history.end_of(call), call.began + call.timeout + LATE_SECONDS_MAX
        if not call.has_many_requests and Conditions(history, call.began, min(end, limit)).is_running(call.node):
            # No stall explains a call that hangs for long, so the period grows with the delay.
            yield Judgment(end <= limit, "the call outlasted its timeout", [call], (limit - LATE_SECONDS_MAX, end))


def calls_succeed(history, world):
    """Any single call may fail. But between faults, no kind of call may fail for good in a program."""
    by_kind = defaultdict(list)
    for call in history.calls:
        has_chance = call.timeout >= PATIENT_SECONDS and call.error not in ("Cancelled", "Closed", "LockHeld")
        if has_chance and not Conditions(history, call.began, call.ended).faults:
            by_kind[call.node, call.kind, call.is_atomic, None in (call.written or {}).values()].append(call)
    for calls in (each[-FAILED_CALLS_MIN:] for each in by_kind.values()):
        if (holds := any(call.is_ok for call in calls)) or len(calls) >= FAILED_CALLS_MIN:
            yield Judgment(holds, f"the last {len(calls)} such calls failed", calls, (calls[0].began, calls[-1].began))


def holders_keep_their_locks(history, world):
    """This covers registrations too."""
    broken = breaks(history)
    for hold in history.of("hold"):
        period = hold.ended - hold.ttl, hold.ended
        is_judged = hold.ended < math.inf and (hold.lock, hold.fencing) not in broken
        conditions = Conditions(history, *period)
        # A lease begins when its put is first sent. So one that had to wait for space may have almost no time left.
        is_entitled = conditions.can_write if hold.ended - hold.began < hold.ttl / 3 else conditions.reaches_majority
        if is_judged and is_entitled(hold.node):
            problem = f"{hold.lock or hold.key} was lost beside a healthy majority"
            yield Judgment(bool(hold.is_kept), problem, [hold, *conditions.faults], period)


def broken_locks_are_reported(history, world):
    broken, blocks = breaks(history), history.grouped("block", "name")
    for lease in history.of("lease"):
        breaking, (block,) = broken.get((lease.lock, lease.fencing)), blocks[lease.name]
        is_prompt = block.ended < min(lease.ended + RELEASE_SECONDS, lease.valid_until) and not block.closes_early
        if breaking and breaking.is_done and breaking.ended < lease.ended and is_prompt:
            yield Judgment(not block.is_ok, "the block of a broken lock ended normally", [block, lease, breaking])


def ended_blocks_leave_nothing(history, world):
    last_listings = {name: listing for listing in history.of("claims") for name in listing.names or ()}
    last_listed = max((listing.began for listing in history.of("claims") if listing.names is not None), default=0)
    for block in history.of("block"):
        is_listed = block.lock in (None, *keyspace.LISTED_LOCKS)
        has_left = block.node == "http" and block.error not in (None, "LockHeld")
        # The manual lets a claim expire if its router closes, or if a gateway may have granted it.
        is_exempt = block.closes_early or (has_left and not _was_behind_a_holder(history, block))
        period = block.ended, block.ended + CLEANUP_SECONDS_MAX
        if has_left:  # A gateway that dies during any of the attempts leaves the claim to expire.
            period = block.began, period[1] + REPEAT_SECONDS
        if is_listed and not is_exempt and block.ended < math.inf and not _is_disturbed(history, block.node, period):
            listing = last_listings.get(block.name, block)
            holds = listing.began < period[1] if last_listed >= period[1] else None
            yield Judgment(holds, "the block has left its key", [block, listing], period)


def _was_behind_a_holder(history, block):
    """Return whether another block held the lock for as long as the gateway could have granted it to this one."""
    return any(
        lease.began < block.began
        and block.ended + DISCONNECT_SECONDS_MAX < min(lease.ended, lease.valid_until)
        and (lease.lock, lease.fencing) not in breaks(history)
        for lease in history.of("lease")
        if lease.lock == block.lock
    )


def _is_disturbed(history, node, period):
    conditions = Conditions(history, *period)
    if node == "http" and conditions.names == {"start"}:  # The gateway cleans up, and it starts before the programs.
        return False
    return not conditions.can_write(node) or "cut links" in conditions.names


def lists_report_current_ttls(history, world):
    """A TTL only falls while one leader stays. A new leader may continue from an earlier time."""
    for event in history.of("ttls"):
        if event.is_linearizable and event.listed and len(event.reads) == 2:
            leaders, ttls = zip(*event.reads, strict=True)
            is_steady = leaders[0] == leaders[1] and Conditions(history, event.began, event.ended).names <= {"start"}
            if is_steady and None not in (*ttls, *event.listed):
                holds = event.listed[0] <= max(ttls) + ROUNDING_SECONDS
                yield Judgment(holds, "the list reports a longer TTL than an earlier read", [event])


def _knows_current_replica(history, world, stream, conditions):
    """A router that was given one learner knows the others only if they were up when it first asked for them."""
    if stream.only_learner in conditions.impaired:
        opening = Conditions(history, stream.router_opened - DISCOVERY_SECONDS, stream.began + LATE_SECONDS_MAX)
        if not opening.impaired.isdisjoint(world.servers):
            return False
    return conditions.reaches_current_replica(stream.node, world)


def _healthy_ages(history, world):
    ages = history.grouped("age", "stream")
    for stream in history.of("stream"):
        for age in ages[stream.id]:
            start = age.began - NEW_ROUTER_STALE_SECONDS_MAX
            conditions = Conditions(history, start, age.began)
            nodes = [*world.servers, age.node, serving_node(age.node)]
            is_healthy = conditions.impaired.isdisjoint(nodes) and "cut links" not in conditions.names
            if stream.began < start and is_healthy:
                period = age.began - HEALTHY_AGE_SECONDS_MAX, age.began
                # A watch that resumes from a token has no age until it has caught up.
                is_catching_up = age.resumed is not None and age.resumed > period[0]
                holds = is_catching_up if age.seconds is None else 0 <= age.seconds <= HEALTHY_AGE_SECONDS_MAX
                yield Judgment(holds, f"a healthy {stream.mode} reports a high age, or none", [age, stream], period)


def streams_become_current(history, world):
    yield from _healthy_ages(history, world)
    reported = set()
    for stream, beat, arrival in beat_delays(history):
        # Whatever began shortly before the beat is the router's first fault, and not an earlier one.
        since_opening = [each for each in history.of("fault") if each.overlaps(stream.router_opened, beat.ended - 5)]
        is_new = stream.node != "http" and all(fault.name == "start" for fault in since_opening)
        period = beat.ended, beat.ended + (NEW_ROUTER_STALE_SECONDS_MAX if is_new else STALE_SECONDS_MAX)
        conditions = Conditions(history, beat.ended, min(arrival, period[1]))
        if stream.id not in reported and _knows_current_replica(history, world, stream, conditions):
            problem = f"the {stream.mode} was stale for {arrival - beat.ended:.0f} s beside a current replica"
            is_undecided = arrival == history.end_of(stream) <= period[1]
            holds = None if is_undecided else arrival <= period[1]
            yield Judgment(holds, problem, [stream, beat, *conditions.faults], period)
            if arrival > period[1]:
                reported.add(stream.id)


def _discards_history(event):
    return (event.name == "compact" and event.outcome) or "log_bytes_max" in (event.limits or ())


def streams_continue(history, world):
    """A stream that reaches a current replica raises no error, unless the changes that it needs were discarded."""
    for stream in history.of("stream"):
        period = max(stream.began, stream.ended - WATCH_OUTAGE_SECONDS), stream.ended
        conditions = Conditions(history, *period)
        if stream.error == "Compacted":
            # A restart shortens the history too, and a token cannot resume at a replica that has just moved.
            is_discarded = any(_discards_history(e) for e in history.of("step", "fault") if e.began < stream.ended)
            if is_discarded or stream.resumed or stream.node == "http" or len(conditions.impaired) > 1:
                continue
        if stream.ended < math.inf and _knows_current_replica(history, world, stream, conditions):
            problem = f"the {stream.mode} raised {stream.error} beside a current replica"
            yield Judgment(not stream.error, problem, [stream, *conditions.faults], period)


def _judge_probes(history, seconds_max, is_judged):
    for call in history.calls:
        if call.probe:
            period = call.began, min(call.ended, call.began + seconds_max)
            conditions = Conditions(history, *period)
            if is_judged(call, conditions):
                problem = f"the probe's {call.probe} failed, or paused for over {seconds_max} s"
                yield Judgment(call.is_ok and call.ended <= period[1], problem, [call, *conditions.faults], period)


def outages_are_short(history, world):
    return _judge_probes(history, OUTAGE_SECONDS_MAX, lambda call, conditions: conditions.can_write(call.node))


def cut_links_are_bypassed(history, world):
    def is_judged(call, conditions):
        # Splits pause writes, backups pause transactions, and a contended audit takes seconds anyway.
        backups = ("back_up", "revert", "rehearse_restore") if call.probe == "transactions" else ()
        is_paused = any(
            step.outcome and step.overlaps(call.began, call.ended)
            for step in history.of("step")
            if step.name in ("split", *backups)
        )
        return conditions.names == {"cut links"} and call.probe != "audits" and not is_paused

    yield from _judge_probes(history, CUT_LINK_SECONDS_MAX, is_judged)
    for stream, beat, arrival in beat_delays(history):
        period = beat.ended, beat.ended + CUT_LINK_STALE_SECONDS_MAX
        if stream.node == "leaf" and (conditions := Conditions(history, *period)).names == {"cut links"}:
            problem = f"the watch at a learner was stale for {arrival - beat.ended:.0f} s"
            yield Judgment(arrival <= period[1], problem, [stream, beat, *conditions.faults], period)


def cut_connections_close(history, world):
    """Hosts take an open connection as a sign of life, so both ends must close one that loses all packets."""
    for fault in history.of("fault"):
        period = fault.began, fault.ended
        if fault.connected is not None and "pause" not in Conditions(history, *period).names:
            overdue = [peer for _, peer in fault.connected if not _may_still_retransmit(history, fault, peer)]
            yield Judgment(not overdue, "a connection has outlived its link", [fault], period)


def _may_still_retransmit(history, cut, peer):
    """Return whether ``peer`` exited before it could reset its connections, and its kernel may still keep them open."""
    return cut.shape == "one way" and any(
        peer == cut.directions[0][1] and peer in each.impaired and cut.ended - each.began < ORPHAN_SECONDS_MAX
        for each in history.of("fault")
        if each.name in ("kill", "stop") and each.began < cut.began + RESET_SECONDS_MAX and each.ended > cut.began
    )


def backups_succeed(history, world):
    for command in history.of("command"):
        period = command.began, command.ended
        conditions = Conditions(history, *period)
        is_backup = command.words[0] == "backup" and "--check" not in command.words
        if is_backup and ("--from" in command.words or conditions.can_write(command.node)):
            yield Judgment(command.code == 0, "the backup failed", [command, *conditions.faults], period)


def the_archive_has_no_gap(history, world):
    if not any(map(_discards_history, history.of("step", "fault"))):
        for event in history.of("archive"):
            yield Judgment(len(event.periods) == 1, "the archive has a gap, although no log was compacted", [event])
