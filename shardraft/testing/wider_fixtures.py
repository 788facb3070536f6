"""Blocks class-, module- and session-scoped fixtures from using the developer's own cluster.

Such fixtures are set up before the test cluster of ``shardraft_cluster`` starts, and torn down after it stops. At those
times, a router without explicit endpoints would connect to the real cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Set
from typing import Any

import pytest

from shardraft_router import environment


class WiderFixtureGuard:
    """A pytest plugin that keeps the fixtures in ``definitions`` from using the developer's own cluster.

    During their setup and teardown, routers are blocked from using the endpoints that the environment selects.
    """

    def __init__(self, definitions: Set[object]) -> None:
        self._definitions = definitions
        self._endpoints = environment.endpoints_in_use()
        self._teardown_guards: dict[object, Callable[[], None]] = {}

    @pytest.hookimpl(hookwrapper=True)
    def pytest_fixture_setup(self, fixturedef: Any, request: pytest.FixtureRequest) -> Iterator[None]:
        if fixturedef not in self._definitions:
            yield
            return
        reason = (
            f"the {fixturedef.scope}-scoped fixture {fixturedef.argname!r} runs outside shardraft_cluster, which "
            "exists only during a test: make the fixture function-scoped, or pass endpoints to open_router()"
        )

        def block() -> None:
            environment.block(self._endpoints, reason)

        def finish() -> None:
            self._teardown_guards.pop(fixturedef, None)
            environment.unblock(reason)

        # Finalizers run in reverse order, so ``finish`` runs after the fixture's own teardown.
        request.addfinalizer(finish)
        block()
        yield
        environment.unblock(reason)
        request.addfinalizer(block)
        self._teardown_guards[fixturedef] = lambda: request.addfinalizer(block)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_teardown(self) -> None:
        # A factory fixture may have added finalizers during the test. Register the blocking finalizer again, so that it
        # runs first and the cluster is also blocked during those finalizers.
        for guard in self._teardown_guards.values():
            guard()
