"""What ``deploy install`` and the chart's hook learn from real hosts before they stop one."""

import os
import runpy
import sys
from argparse import Namespace
from functools import partial
from pathlib import Path

import attrs
import pytest

from shardraft.config import HostConfig
from shardraft.deploy.changes import Changes
from shardraft.deploy.directory import init_deployment
from shardraft.deploy.installing.observer import Observer
from shardraft.deploy.manifest import read_manifest
from shardraft.levels import LEVEL_MIN
from tests.eventually import eventually
from tests.process.cluster import free_endpoint
from tests.process.server_process import ServerProcess
from tests.upgrade.conftest import run_command, versions

pytestmark = pytest.mark.slow

HOOK = Path(__file__).parents[2] / "examples/deploy/chart/files/hook.py"
LEASE, SESSIONS = "[raft]\nlease_ms = 400\n", "limits.sessions_max = 20_000\n"


class Site:
    """A deployment of one host, and a Helm release whose only founder is that host."""

    def __init__(self, folder, monkeypatch):
        self.endpoint = endpoint = free_endpoint()
        init_deployment(folder / "prod", Changes(hosts=[str(endpoint)], learners=["127.0.0.2"]))
        self.directory = directory = folder / "prod/127.0.0.1"
        arguments = f"--peer=1={endpoint}", "--shards=1", f"--certificates={directory / 'host-1'}"
        self.host = ServerProcess("host", 1, endpoint, folder / "data", *arguments)
        self.observer = Observer(read_manifest(directory), {}, directory, self.host.data_dir)
        self.installed_settings = folder / "settings.toml"
        self.installed_settings.touch()
        self.hook = runpy.run_path(str(HOOK))["main"].__globals__
        self.hook["INSTALLED_SETTINGS"] = self.installed_settings
        monkeypatch.setenv("SHARDRAFT_ENDPOINT", str(endpoint))
        monkeypatch.setenv("SHARDRAFT_CERTIFICATES", str(folder / "prod/ops"))
        monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)

    def start(self, source_tree, *options):
        self.host.source_tree, self.host.more_arguments = source_tree, options
        self.host.start()
        eventually(lambda: "too old" in str(status := self.observer.view()) or status.all_led, within_seconds=60)

    def chart_refusal(self, settings="", step="before_upgrade", **options):
        counts = {"replicas": 1, "former_replicas": 1, "processes": 1}
        options = {"settings": settings, "stops_no_host": False, "refusal_if_new": "", **counts, **options}
        release = self.hook["Release"](
            Namespace(name="db", namespace="shop", kept_volume=[], insecure=False, **options)
        )
        try:
            getattr(release, step)()
        except SystemExit as refusal:
            return str(refusal)
        return ""

    def isolated_learner(self):
        """Return the observer of a learner that reaches only its parent."""
        directory = self.directory.with_name("127.0.0.2")
        manifest = attrs.evolve(read_manifest(directory), endpoints=(str(free_endpoint()),))
        return Observer(manifest, {"SHARDRAFT_LEARNER_PARENT": str(self.endpoint)}, directory, directory / "data")


@pytest.fixture
def site(tmp_path, monkeypatch):
    site = Site(tmp_path, monkeypatch)
    yield site
    site.host.destroy()


@versions("0.8.0", "0.10.0")
def test_hosts_before_0_11_are_refused_until_they_have_stopped(site, released):
    site.start(released)
    for refusal in (site.observer.why_too_old(), site.isolated_learner().why_too_old(), site.chart_refusal()):
        assert f"{site.endpoint} runs shardraft 0.10.0 or earlier" in refusal
        assert "0.11.0 first, or" in refusal
    assert site.host.stop() == 0
    assert site.observer.why_too_old() == ""
    site.start(None)
    assert site.observer.why_too_old() == ""


@versions("0.11.0")
def test_a_hold_below_the_floor_is_refused_and_a_hold_at_the_floor_is_not(site, released):
    site.start(released, f"--hold-feature-level={LEVEL_MIN - 1}")
    refusals = [site.observer.why_too_old(), site.isolated_learner().why_too_old(), site.chart_refusal()]
    refusals += [site.chart_refusal(stops_no_host=True), site.chart_refusal(step="before_rollback")]
    assert all("shardraft level --release" in refusal for refusal in refusals), refusals
    run_command(None, "level", "--release")
    eventually(lambda: not site.observer.why_too_old(), within_seconds=60)
    run_command(None, "level", f"--hold={LEVEL_MIN}")
    assert (site.observer.why_too_old(), site.chart_refusal()) == ("", "")


@versions("0.11.0")
def test_the_limits_on_sessions_may_change_once_they_are_flushed(site, released):
    unflushed = partial(site.observer.without_flushed_session_limits, counts_silent=True)
    for source_tree in (released, None):
        site.start(source_tree, f"--hold-feature-level={LEVEL_MIN}")
        assert unflushed() == [1]
        assert "sessions_max would change from 10000 to 20000, but host 1" in site.chart_refusal(SESSIONS)
        assert site.host.stop() == 0
    assert (unflushed(), unflushed(counts_silent=False)) == ([1], [])

    site.start(None)
    run_command(None, "level", "--release")
    eventually(lambda: run_command(None, "compact") and not unflushed(), within_seconds=60)
    assert site.chart_refusal(SESSIONS) == ""


def test_a_host_that_is_down_does_not_prevent_the_rollback_of_a_limit_on_sessions(site):
    up = {"id": 1, "replicas": 1, "state": "active", "free_bytes": 1, "has_flushed_session_limits": True}
    down = {"id": 2, "replicas": 1, "state": "active", "free_bytes": None}
    status = {"hosts": [up], "unreachable": [], "feature_level": {"in_use": LEVEL_MIN}}
    site.hook["shardraft"] = {"status": status, "hosts": {"hosts": [up, down]}}.get
    site.installed_settings.write_text(SESSIONS)
    assert "host 2 has not confirmed" in site.chart_refusal(replicas=2)
    assert site.chart_refusal(step="before_rollback", replicas=2) == ""
    up["has_flushed_session_limits"] = False
    assert "host 1 has not confirmed" in site.chart_refusal(step="before_rollback", replicas=2)


def test_the_chart_never_rolls_the_lease(site):
    site.start(None)
    assert "lease_ms would change from 0 to 400" in site.chart_refusal(LEASE)
    assert "Stopping all hosts" in site.chart_refusal(LEASE, stops_no_host=True)
    site.installed_settings.write_text(LEASE)
    assert "lease_ms would change from 400 to 0" in site.chart_refusal(step="before_rollback")
    assert site.chart_refusal(f"{LEASE}[limits]\nsessions_max = 10000\nlog_bytes_max = 16_000_000\n") == ""


def test_an_upgrade_that_stops_no_host_may_repair_a_store_that_is_down(site):
    site.installed_settings.write_text("this is not TOML")
    assert site.chart_refusal(LEASE, stops_no_host=True) == ""


def test_the_hook_assumes_the_defaults_of_the_hosts(site):
    for table, defaults in site.hook["SHARED_DEFAULTS"].items():
        assert defaults.items() <= attrs.asdict(getattr(HostConfig(), table)).items()


def test_only_a_new_store_must_choose_its_voters(site):
    assert site.chart_refusal(stops_no_host=True, refusal_if_new="choose") == ""
    site.hook["may_exist"] = lambda _: False
    assert site.chart_refusal(refusal_if_new="choose") == "Refused: choose."
