"""The build backend: hatchling, plus mypyc as a build requirement only when a wheel will be compiled."""

from __future__ import annotations

import os
import tomllib
from pathlib import Path
from typing import Any
from unittest.mock import patch

from compiling.metadata import why_not_compile

# Hatchling hides its metadata hooks from pip, which would then compile just to learn the version and dependencies.
with patch.dict(os.environ):
    os.environ.pop("PIP_BUILD_TRACKER", None)
    from hatchling import build as hatchling


def get_requires_for_build_wheel(config_settings: dict[str, Any] | None = None) -> list[str]:
    required = hatchling.get_requires_for_build_wheel(config_settings)
    if why_not_compile():
        return required
    return [*required, *tomllib.loads(Path("pyproject.toml").read_text("utf-8"))["dependency-groups"]["compiling"]]


def __getattr__(hook: str) -> object:
    return getattr(hatchling, hook)
