"""Keeps the files of odd paths in a temporary directory."""

from __future__ import annotations

import pytest


@pytest.fixture(autouse=True)
def _in_temporary_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
