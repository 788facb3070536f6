import pytest

from shardraft.deploy.installing.observer import Observer


@pytest.fixture(autouse=True)
def without_version_requests(monkeypatch):
    """The machines of these tests do not exist, so nothing may ask them. ``tests/upgrade`` asks real hosts."""
    monkeypatch.setattr(Observer, "why_too_old", lambda _: "")
