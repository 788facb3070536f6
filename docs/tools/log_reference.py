"""Generates the reference of log events. It refuses to omit an event that the source logs."""

from __future__ import annotations

import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from docs.tools.logged_events import logged_events

DESCRIPTIONS: Final = Path(__file__).with_name("log_events.toml")


def log_reference() -> Iterator[str]:
    topics: dict[str, dict[str, dict[str, str]]] = tomllib.loads(DESCRIPTIONS.read_text(encoding="utf-8"))
    logged = {name for name, _ in logged_events()}
    described = {name for events in topics.values() for name in events}
    if logged - described:
        raise ValueError(f"describe these events in {DESCRIPTIONS.name}: {sorted(logged - described)}")
    if described - logged:
        raise ValueError(f"nothing logs these events of {DESCRIPTIONS.name}: {sorted(described - logged)}")
    for topic, events in topics.items():
        yield f"## {topic}\n\n| event | level | meaning | remedy |\n|---|---|---|---|"
        for name, event in events.items():
            yield f"| `{name}` | {event['level']} | {event['meaning']} | {event.get('remedy', '')} |"
        yield ""
