"""Applies the checks to histories, describes the failures, and counts what was checked."""

from collections import Counter, defaultdict

from tests.system import checks
from tests.system.checks.conditions import has_stalled
from tests.system.checks.judgment import Judgment
from tests.system.known_faults import known_fault_of

FAILURES_SHOWN, EVENTS_SHOWN, FIELD_CHARACTERS_SHOWN = 2, 6, 700
BROKEN_STEP_FAILURES_MIN = 3
"""Faults can explain fewer failures of a step that has never succeeded."""
_TIMES = ("valid_until", "as_of", "until", "due", "router_opened", "resumed")
_NOT_SHOWN = ("id", "kind", "process", "began", "ended", "contents", "has_many_requests")


def judgments(name, history, world):
    if check := (checks.SAFETY | checks.HARM)[name]:
        yield from check(history, world)
    for event in history.of("expectation"):
        if event.check == name:
            yield Judgment(not event.difference, event.subject, [event], (event.began, event.ended))


class Report:
    def __init__(self, *, judges_harm):
        self.counts = {name: Counter() for name in checks.SAFETY | (checks.HARM if judges_harm else {})}
        self._totals = defaultdict(Counter)

    @property
    def idle_checks(self):
        idle = [name for name, counts in self.counts.items() if not counts["passed"] and not counts["FAILED"]]
        completed, failed = self._totals["completed steps"], self._totals["failed steps"]
        broken = [step for step, count in failed.items() if count >= BROKEN_STEP_FAILURES_MIN and not completed[step]]
        return idle + [f"the effect of {step}, which always failed" for step in broken]

    def judge(self, history, world):
        """Count the history's cases, and return the failed judgments by the name of their check."""
        failures = defaultdict(list)
        for name, counts in self.counts.items():
            for judgment in judgments(name, history, world):
                if judgment.holds:
                    counts["passed"] += 1
                elif judgment.holds is None:
                    counts["undecided"] += 1
                elif name in checks.HARM and judgment.period and has_stalled(history, world, judgment):
                    counts["not judged because the machine stalled"] += 1
                elif fault := known_fault_of(name, judgment, history, world):
                    counts[f'excused as the release\'s fault "{fault}"'] += 1
                else:
                    counts["FAILED"] += 1
                    failures[name].append(judgment)
        self._totals["calls"].update(call.kind for call in history.calls)
        self._totals["errors"].update(call.error for call in history.calls if call.error)
        self._totals["faults"].update(fault.name for fault in history.of("fault") if fault.name != "start")
        self._totals["shapes of cut links"].update(fault.shape for fault in history.of("fault") if fault.shape)
        self._totals["completed steps"].update(step.name for step in history.of("step") if step.is_ok)
        self._totals["failed steps"].update(step.name for step in history.of("step") if step.detail)
        self._totals["stalls"].update(f"in seed {world.seed}" for _ in history.of("stall"))
        return failures

    def summary(self):
        lines = [f"{counts.total():,} {title}: {_listed(counts) or 'none'}" for title, counts in self._totals.items()]
        for name, counts in self.counts.items():
            lines.append(f"  {name.replace('_', ' '):32} {_listed(counts) or 'nothing to judge'}")
        return "\n".join(lines)


def _listed(counts):
    return ", ".join(f"{number:,} {name}" for name, number in counts.most_common())


def describe_failures(failures, history):
    """Times are seconds since the first event."""
    lines = []
    for name, failed in failures.items():
        for number, judgment in enumerate(failed[:FAILURES_SHOWN], 1):
            lines.append(f"FAILED {name} ({number} of {len(failed)}): {judgment.problem}")
            events = list({event.id: event for event in judgment.events}.values())[:EVENTS_SHOWN]
            lines += [f"    {describe_event(event, history.events[0].began)}" for event in events]
    return "\n".join(lines)


def describe_event(event, origin):
    fields = {name: f"{value - origin:.3f}" if name in _TIMES and value else value for name, value in event.items()}
    shown = [f"{name}={value}"[:FIELD_CHARACTERS_SHOWN] for name, value in fields.items() if name not in _NOT_SHOWN]
    return f"{event.began - origin:.3f} to {event.ended - origin:.3f} {event.id} {event.kind}: {' '.join(shown)}"
