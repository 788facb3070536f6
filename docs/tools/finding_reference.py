"""Generates docs/troubleshooting/findings.md from the catalog that ``health`` uses."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from shardraft.admin.health.causes import IN_A_DEPLOYMENT, Cause, Remedy
from shardraft.admin.health.codes import SECTIONS

EXAMPLE_VALUES: Final = {
    "subject": "host 3",
    "ids": "3",
    "machines": "machine:3",
    "addresses": "10.0.0.3",
    "address_arguments": "10.0.0.3",
    "learners": "101",
    "resource": "streams",
    "shortage": "a third machine is needed",
}
_SHARED_STEPS: Final = {
    "add each machine": Cause.FEW_HOSTS.remedy.deployment_steps,
    "replace each machine": Cause.FENCED.remedy.deployment_steps,
    "roll out the setting": Cause.QUOTA_NEAR.remedy.deployment_steps,
}
"""The long steps with which the remedies of several causes end, by the text of the link that replaces them."""


def finding_reference() -> Iterator[str]:
    first_codes: dict[Cause, str] = {}
    for title, codes in SECTIONS.items():
        yield f"## {title}\n"
        for name, code in codes.items():
            yield f"### {name}\n\n{code.meaning}\n"
            own = [cause for cause in code.causes if first_codes.setdefault(cause, name) == name]
            for cause in own:
                if cause.remedy.situation:
                    yield f"**{cause.remedy.situation}**\n"
                yield from _remedy(cause.remedy)
            if others := dict.fromkeys(first_codes[cause] for cause in code.causes if cause not in own):
                links = ", ".join(f"[{other}](#{other})" for other in others)
                yield f"For {'further' if own else 'its'} causes, see {links}.\n"
    yield "## Shared steps\n\nSeveral remedies for a deployment end with one of these:\n"
    yield from (f"- {_markdown(steps[0].upper() + steps[1:])}." for steps in _SHARED_STEPS.values())


def _remedy(remedy: Remedy) -> Iterator[str]:
    yield f"- Remedy: {_markdown(remedy.steps)}."
    if steps := remedy.deployment_steps:
        for text, shared in _SHARED_STEPS.items():
            steps = steps.replace(shared, f"[{text}](#shared-steps)")
        yield f"- {IN_A_DEPLOYMENT}{_markdown(steps)}."
    yield f"- Procedure: [{_heading_of(remedy.page)}](../{remedy.page})\n"


def _markdown(steps: str) -> str:
    """Fill in the examples, and put options and settings in code font, so that no renderer changes their dashes."""
    code = r"`[^`]+`|--[a-z-]+|\w+_\w+|\[limits\]"
    return re.sub(code, lambda found: f"`{found[0].strip('`')}`", steps.format(**EXAMPLE_VALUES))


def _heading_of(link: str) -> str:
    page, _, anchor = link.partition("#")
    text = (Path(__file__).parents[1] / page).read_text(encoding="utf-8")
    for heading in re.finditer(r"^#+ (.+)$", text, re.MULTILINE):
        if anchor in ("", re.sub(r"[^\w -]", "", heading[1].lower()).replace(" ", "-")):
            return heading[1]
    raise ValueError(f"the manual has no heading {link}: correct that link in shardraft/admin/health/causes.py")
