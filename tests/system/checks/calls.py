"""Every call ends, with a result or an error that the manual lists."""

import math

from tests.system.checks.judgment import Judgment

EXPECTED_ERRORS = {
    *("Cancelled", "Closed", "Disconnected", "RequestTimeout"),  # The programs, or their pauses, cause these.
    *("DeadlineExceeded", "Unavailable", "Unreachable", "Overloaded", "TooStale", "NotYet", "NotWhole", "PartialWrite"),
    *("Conflict", "NotFound", "LockHeld", "LeaseLost", "Compacted", "SessionExpired"),
}


def every_call_ends(history, world):
    hung = {event.subject: event for event in history.of("exit") if event.is_hung}
    for call in history.calls:
        if call.ended < math.inf or call.process in hung:
            yield Judgment(call.ended < math.inf, "the call never ended", [call])
    for process, event in hung.items():
        yield Judgment(False, f"{process} never ended", [event])


def nothing_crashes(history, world):
    for event in history.events:
        if event.error:
            yield Judgment(event.error in EXPECTED_ERRORS, f"no fault explains the error {event.error}", [event])
    for command in history.of("command"):
        has_crashed = command.code not in range(5) or "Traceback" in command.errors
        yield Judgment(not has_crashed, "the command crashed or hung", [command])
