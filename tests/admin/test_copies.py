"""Operators see the progress of snapshot transfers, and commands wait while those advance."""

from types import SimpleNamespace

import attrs
import pytest

from shardraft.admin import operations
from shardraft.admin.copies import IDLE_SECONDS_MAX, WAIT_SECONDS_DEFAULT, Copy, CopyDeadline, copies_in, copy_lines
from shardraft.admin.health.verdict import health_of
from shardraft.admin.members import MemberChange, _Rollout, change_hosts
from shardraft.admin.view import Unreachable, view_of
from shardraft.archive import states
from shardraft.cli import status, tree
from shardraft.config import HostConfig, Limits
from shardraft.deploy.installing.observer import Observer
from shardraft.deploy.installing.services import Services
from shardraft.deploy.installing.system import UnitState
from shardraft.deploy.installing.verdicts import State, Verdict
from shardraft.deploy.installing.waits import Wait
from shardraft.deploy.rollout.steps import RolloutOptions
from shardraft.errors import DeadlineExceeded
from shardraft.requests.admin import CATCHING_UP, ChildStatus, FollowerStatus, Readiness, SnapshotProgress
from tests.admin.test_health import cluster
from tests.admin.test_view import STAGING, process, shard
from tests.drills.test_simulated import SimulatedSite

PROGRESS = SnapshotProgress(101, 1, 3 << 20, 8 << 20, IDLE_SECONDS_MAX * 1000)


def learner(snapshots, applied=0, shards=(1,)):
    replicas = [attrs.evolve(shard(each, "learner", applied=applied), following="copying", parent=1) for each in shards]
    reply = process(101, *replicas, tier=1, parent=1)
    return attrs.evolve(reply, snapshots=snapshots, readiness=Readiness(False, CATCHING_UP, "it is new"))


@pytest.mark.parametrize(
    ("snapshots", "copied_bytes", "words", "is_advancing"),
    [
        ((), 0, "waiting for the sender", False),
        ((PROGRESS,), 3 << 20, "3 MiB of 8 MiB", True),
        ((attrs.evolve(PROGRESS, total_bytes=None),), 3 << 20, "3 MiB of an unknown total", True),
        ((attrs.evolve(PROGRESS, total_bytes=3 << 20),), 3 << 20, "3 MiB of 3 MiB, installing", True),
        ((attrs.evolve(PROGRESS, idle_ms=31_000),), 3 << 20, "3 MiB of 8 MiB, stalled for 31 s", False),
    ],
)
def test_status_tree_and_health_show_a_first_copy(capsys, snapshots, copied_bytes, words, is_advancing):
    view, line = view_of([*cluster(), learner(snapshots)]), f"learner 101 is copying shard 1 ({words})"
    status._print_tables(view)
    assert line in capsys.readouterr().out
    assert line in tree._as_text(view)
    for value in (status.as_value(view), tree._as_value(view)):
        assert [each["copied_bytes"] for each in value["copies"]] == [copied_bytes]
    health = str(health_of(view))
    assert line in health
    assert ("first copy, which is advancing" in health) == is_advancing
    assert "empty" not in health


@pytest.mark.parametrize("has_caught_up", [False, True])
def test_a_learner_behind_the_log_is_too_slow_only_if_it_has_caught_up_before(has_caught_up):
    reply = attrs.evolve(learner(()), shards=(attrs.evolve(shard(1, "learner", applied=1), parent=1),))
    reply = attrs.evolve(reply, readiness=Readiness(True)) if has_caught_up else reply
    assert ("empty" in str(health_of(view_of([*cluster(), reply])))) == has_caught_up


def test_a_learner_that_needs_another_snapshot_may_be_too_slow():
    assert "--processes" in str(health_of(view_of([*cluster(), learner((PROGRESS,), applied=1)])))


@pytest.mark.parametrize("endpoint", ["", "h:101"])
def test_the_parent_reports_the_copy_of_an_unreachable_learner(endpoint):
    first, *others = cluster()
    parent = attrs.evolve(first, children=(ChildStatus(101, endpoint, 1, 10, True, ()),), snapshots=(PROGRESS,))
    unreachable = [Unreachable(101, endpoint, "no answer", True)] if endpoint else []
    (finding,) = health_of(view_of([parent, *others], None, unreachable)).findings
    assert finding.reason.endswith("learner 101 is copying shard 1 (3 MiB of 8 MiB)")
    assert finding.remedy.startswith("keep it running")


def test_the_sender_reports_the_copy_of_an_unreachable_voter():
    leader, second, _ = cluster(copying=True)
    sender = attrs.evolve(second, snapshots=(attrs.evolve(PROGRESS, host=3),))
    sender = attrs.evolve(sender, readiness=Readiness(False, CATCHING_UP, "it is behind"))
    view = view_of([leader, sender], None, [Unreachable(3, "h:3", "no answer", False)])
    line = "host 3 is copying shard 1 (3 MiB of 8 MiB)"
    assert [each.code for each in health_of(view).findings if line in each.reason] == ["host-unreachable"]


def test_the_advice_during_a_break_of_the_link_is_to_keep_the_learner_running():
    reply = learner((PROGRESS,))
    reply = attrs.evolve(reply, parent=0, shards=(attrs.evolve(reply.shards[0], following="searching", parent=0),))
    (finding,) = [each for each in health_of(view_of([*cluster(), reply])).findings if each.code == "learner-stale"]
    assert "has no parent" in finding.reason
    assert "keep it running" in finding.remedy


def test_queued_shards_are_listed_together():
    (line,) = copy_lines(copies_in([learner((PROGRESS,), shards=range(1, 100))]))
    assert line == "learner 101 is copying shard 1 (3 MiB of 8 MiB), shards 2-99 (waiting for the sender)"


def test_a_voter_without_chunks_waits_for_its_sender_and_a_dead_one_copies_nothing():
    leader = process(1, shard(1, "leader", membership=STAGING, followers=(FollowerStatus(4, 0, 0, True),)))
    assert copies_in([leader, process(9)]) == [Copy(9, False, 1, 0, None)]
    assert copies_in([leader]) == []


@pytest.mark.parametrize(("later_bytes", "extension"), [([6], 1), ([5], 0), ([None], 0), ([1, 4, 5], 0), ([1, 6], 2)])
def test_only_the_furthest_progress_extends_the_default_timeout(later_bytes, extension):
    deadline = CopyDeadline(None, 0)
    for seconds, copied_bytes in enumerate([5, *later_bytes]):
        deadline.observe([Copy(4, False, 1, copied_bytes)], seconds)
    assert not deadline.has_passed(WAIT_SECONDS_DEFAULT + extension - 0.5)
    assert deadline.has_passed(WAIT_SECONDS_DEFAULT + extension)


@pytest.mark.parametrize(("timeout_seconds", "state"), [(None, State.UP), (WAIT_SECONDS_DEFAULT, State.STARTING)])
def test_an_installation_outlasts_a_long_copy_unless_it_has_a_timeout(monkeypatch, timeout_seconds, state):
    pauses, lines = [], []
    clock = SimpleNamespace(monotonic=lambda: 100 * len(pauses), sleep=pauses.append)
    monkeypatch.setattr("shardraft.deploy.installing.waits.time", clock)
    verdicts = (Verdict(State.STARTING, "behind", copies=(Copy(4, False, 1, size, 20, 0),)) for size in range(1, 20))
    observer = SimpleNamespace(judge=lambda is_active: next(verdicts, Verdict(State.UP)))
    services = Services(SimpleNamespace(unit_state=lambda _: UnitState("active")), timeout_seconds, lines.append)
    assert services.await_start("unit", "host 4", observer).state is state
    assert lines[1] == "waiting for host 4: behind; host 4 is copying shard 1 (2 B of 20 B)"


def test_an_extended_wait_reports_its_whole_duration(monkeypatch):
    clock = SimpleNamespace(monotonic=iter([50, 550, 1150]).__next__, sleep=lambda _: None)
    monkeypatch.setattr("shardraft.deploy.installing.waits.time", clock)
    wait, copies = Wait("for host 4", None, print), [Copy(4, False, 1, 5, 20, 0)]
    wait.pause("behind", copies)
    with pytest.raises(DeadlineExceeded, match="gave up after 1,100 s"):
        wait.pause("behind", copies)


def two_receivers(own_snapshots):
    """Return statuses in which host 9 needs shard 1, while host 8 receives shard 2."""
    return [
        process(1, shard(1, "leader", membership=STAGING, followers=(FollowerStatus(4, 0, 0, True),))),
        attrs.evolve(process(8), snapshots=(attrs.evolve(PROGRESS, host=8, shard=2),)),
        attrs.evolve(process(9), snapshots=own_snapshots, readiness=Readiness(True)),
    ]


def awaited_receivers(own, others, directory):
    """Return the hosts whose copies prolong the installation of the process with the status ``own``."""
    role = "learner" if own.tier else "host"
    manifest = SimpleNamespace(role=role, id=own.host, processes=1, address="h", port=1, endpoints=(), is_founder=False)
    observer = Observer(manifest, {"SHARDRAFT_LEARNER_PARENT": "parent:1"}, directory, directory)
    observer.status, observer.view = {"h:1": own, "parent:1": others[0]}.get, lambda: view_of(others)
    return [each.host for each in observer.judge(is_active=True).copies]


@pytest.mark.parametrize(("snapshots", "receivers"), [((), [8, 9]), ((attrs.evolve(PROGRESS, host=9),), [9])])
def test_the_installation_of_a_queued_host_waits_for_the_copies_ahead(snapshots, receivers, tmp_path):
    *others, own = two_receivers(snapshots)
    assert awaited_receivers(own, others, tmp_path) == receivers


@pytest.mark.parametrize(("snapshots", "receivers"), [((), [101, 102]), ((PROGRESS,), [101])])
def test_the_installation_of_a_queued_learner_waits_for_the_copies_ahead(snapshots, receivers, tmp_path):
    children = (ChildStatus(102, "", 1, 10, True, ()),)
    parent = attrs.evolve(process(1), children=children, snapshots=(attrs.evolve(PROGRESS, host=102),))
    assert awaited_receivers(learner(snapshots), [parent], tmp_path) == receivers


@pytest.mark.parametrize(("added", "is_extended"), [(9, True), (7, False)])
def test_other_copies_prolong_a_membership_change_only_if_its_own_is_queued(added, is_extended):
    deadline = CopyDeadline(None, 0)
    rollout = _Rollout(MemberChange(add=added), None, deadline, None, is_for_all_shards=True)
    observing = rollout._observe_copies(view_of(two_receivers(())))
    next(observing)  # It asks for the time.
    with pytest.raises(StopIteration):
        observing.send(1_000_000)
    assert deadline.has_passed(WAIT_SECONDS_DEFAULT) != is_extended


def test_an_installation_waits_until_the_base_of_the_archiver_stops_growing(monkeypatch):
    pauses = []
    clock = SimpleNamespace(monotonic=lambda: WAIT_SECONDS_DEFAULT * len(pauses), sleep=pauses.append)
    monkeypatch.setattr("shardraft.deploy.installing.waits.time", clock)

    def unit_state(_):
        line = states.status_line(states.CATCHING_UP, len(pauses), states.base_progress(min(len(pauses), 9)))
        return UnitState("active", "running", status=line)

    verdict = Services(SimpleNamespace(unit_state=unit_state), None, print).await_archiver(None)
    assert verdict.reason.endswith("it has copied 9 B of a base")


def test_a_rollout_passes_on_only_an_explicit_timeout():
    assert RolloutOptions().flags(may_found=False) == []
    assert RolloutOptions(timeout_seconds=600).flags(may_found=False) == ["--timeout=600"]


@pytest.mark.heavy
@pytest.mark.replaces_code
def test_adding_a_host_outlasts_a_long_copy_unless_it_has_a_timeout(monkeypatch):
    monkeypatch.setattr("shardraft.admin.copies.WAIT_SECONDS_DEFAULT", 2)
    limits = Limits(snapshot_chunk_bytes=4096, snapshot_bytes_per_second_max=10_000)
    site, events = SimulatedSite(spares=1, config=HostConfig(limits=limits)), []
    site.write(b"large", bytes(100_000))
    site.settle()
    for host in (1, 2, 3):
        site._admin.run(operations.compact(1, host))
    with pytest.raises(DeadlineExceeded, match=r"host 4 is copying shard 1 \(.* KiB of 10\d.* KiB\)"):
        site._admin.run(change_hosts(MemberChange(add=4), within_seconds=2))
    # A copy that fills the receiver's link can delay its status beyond the timeout.
    (estimate,) = copies_in([each for each in site.view().processes if each.host != 4])
    assert (estimate.receiver, estimate.is_advancing) == ("host 4", True)
    assert 0 < estimate.copied_bytes < estimate.total_bytes
    (result,) = site._admin.run(change_hosts(MemberChange(add=4), on_progress=events.append))
    assert result.voters == (1, 2, 3, 4)
    assert sum("host 4 is copying shard 1" in each.message for each in events) == 1
    assert copies_in(site.view().processes) == []
