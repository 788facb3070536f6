"""Each rare mode reaches the routers, and every checked workload keeps its guarantees under all of them."""

import pytest

from shardraft.cli import main
from shardraft.host.serving.reply_pacing import ReplyPacing
from shardraft.sim.options import MODES, SimulationOptions
from shardraft.sim.run import simulate

SIGNS = {
    "overload": "send fewer calls",
    "low space": "no other host has more disk space",
    "throttling": "ThrottlingChanged",
    "full sessions": "sessions_max",
    "refused connections": "refuses the connection",
}
WORKLOADS = [
    {"locks": True},
    {"transactions": True},
    {"contention": True, "splits": True},
    {"machines": True, "local_replicas": True},
    {"readers": 2, "watchers": 2},
    {"crowded": True, "probes": True},
    {"planner": True, "spares": 2, "upgrades": True},
    {"disaster": True},
    {"addresses": True},
    {"empty_disks": True},
    {"slowness": True},
]


def test_about_half_of_the_seeds_choose_modes():
    chosen = [SimulationOptions(seed=seed).chosen_modes for seed in range(100)]
    assert 35 < chosen.count(()) < 65
    assert set().union(*chosen) == set(MODES)


@pytest.mark.parametrize("given", [{"kinds": ("pause",)}, {"only_faults": ()}, {"faults": False}, {"modes": ()}])
def test_no_seed_adds_modes_to_faults_that_are_given(given):
    assert not any(SimulationOptions(seed=seed, **given).chosen_modes for seed in range(20))


@pytest.mark.heavy
def test_an_unknown_mode_is_refused_with_the_known_ones(capsys):
    assert main.run(["sim", "--modes=panic"]) == 2
    assert "low space" in capsys.readouterr().err


@pytest.mark.seeds
@pytest.mark.parametrize(("mode", "sign"), SIGNS.items())
def test_hosts_enter_the_forced_mode(mode, sign):
    def shows_sign(seed):
        lines = []
        options = SimulationOptions(seed=seed, seconds=4.0, shards=1, learners=(), only_faults=(), modes=(mode,))
        simulate(options, listener=lines.append)
        return any(sign in line for line in lines)

    assert any(map(shows_sign, range(5)))


def test_each_mode_has_a_test_of_its_effect():
    """The test of "low limits" is in test_rare_calls.py."""
    assert {*SIGNS, "small windows", "low limits"} == set(MODES)


@pytest.mark.heavy
@pytest.mark.replaces_code
def test_small_windows_make_hosts_hold_back_replies(monkeypatch):
    """No event names this mode's effect, so the test observes the answers on which a host defers its reads."""
    answers, is_full = set(), ReplyPacing.is_full

    def record(pacing, connection):
        answers.add(answer := is_full(pacing, connection))
        return answer

    def holds_back(seed, modes):
        simulate(SimulationOptions(seed=seed, seconds=4.0, shards=1, learners=(), only_faults=(), modes=modes))
        return True in answers

    monkeypatch.setattr(ReplyPacing, "is_full", record)
    assert not holds_back(0, ())
    assert any(holds_back(seed, ("small windows",)) for seed in range(5))


@pytest.mark.seeds
@pytest.mark.parametrize("flags", WORKLOADS, ids="+".join)
def test_a_workload_keeps_its_guarantees_under_all_modes(flags):
    report = simulate(SimulationOptions(seed=WORKLOADS.index(flags), seconds=6.0, modes=MODES, **flags))
    assert {f"episode of {mode}" for mode in MODES} <= set(report.faults_by_kind)
    assert report.checked["deadlines"] > 100
