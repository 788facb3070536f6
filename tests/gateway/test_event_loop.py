"""The gateway's event loop. ``make test-dependencies`` runs the gateway's tests with uvloop too."""

import tomllib
from contextlib import closing
from importlib.util import find_spec

from shardraft.gateway import Gateway
from shardraft.gateway.serving import GatewayServer
from tests.rules import ROOT


def test_the_server_uses_uvloop_only_if_it_is_installed():
    with closing(GatewayServer(Gateway()).config.get_loop_factory()()) as loop:
        assert type(loop).__module__.startswith("uvloop" if find_spec("uvloop") else "asyncio")


def test_only_the_extra_installs_uvloop():
    """Otherwise an upgrade would change an application's event loop, or tests would miss the default installation."""
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    assert "uvloop" in settings["project"]["optional-dependencies"]
    assert "uvloop" not in str([settings["project"]["dependencies"], settings["dependency-groups"]])
