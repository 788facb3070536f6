"""The drills of a missing learner and of a stopped archiver."""

import shutil

import pytest

from shardraft import testing
from shardraft.admin.expectations import ARCHIVE_LAG_SECONDS_MAX
from shardraft.cli.main import run as shardraft
from shardraft.requests import MapRequest
from shardraft.shards.marks import expected_learners
from shardraft_router.blocking import Bounded, open_router
from tests.drills.drill import cleared, commands_in, drill, printed_findings, reported
from tests.eventually import eventually
from tests.process.archiving import RunningArchiver, contents_at
from tests.process.cluster import process_cluster
from tests.process.test_backup import run
from tests.process.wire_client import ask

pytestmark = pytest.mark.slow


@drill("learner-missing")
def test_a_dead_subtree_is_missed_across_a_restart_and_a_restore(tmp_path, capsys):
    with process_cluster(tmp_path, hosts=1, shards=1, learners={101: [1], 201: [101]}) as cluster:
        host, parent, child = cluster.processes.values()
        findings, target = printed_findings(host.endpoint), ["--endpoint", str(host.endpoint), "--timeout=60"]
        run("put", "key", "kept", *target)
        eventually(lambda: run("expect", "--current", *target)["learners"] == [101, 201])
        eventually(lambda: expected_learners(ask(child.endpoint, MapRequest(1)).shard_map.marks) == [101, 201])
        for process in (child, parent, host):
            process.kill()
        host.start()
        finding = reported(findings, "learner-missing", remedy="start each one")
        assert (finding.severity, finding.hosts) == ("degraded", (101, 201))
        assert shardraft(["tree", *target]) == 0
        assert "missing learners 101, 201" in capsys.readouterr().out
        cluster.start(101, 201)
        cleared(findings, "learner-missing")

        run("backup", tmp_path / "backup", *target)
        child.kill()
        host.kill()
        shutil.rmtree(host.data_dir)
        run("restore", tmp_path / "backup", "--id", 1, "--data-dir", host.data_dir)
        host.start()
        assert reported(findings, "learner-missing", remedy="empty its data directory").hosts == (101, 201)
        parent.kill()
        shutil.rmtree(parent.data_dir)
        parent.start()
        (undo,) = commands_in(reported(findings, "learner-missing", remedy="expect 201 --undo").remedy)
        assert run(*undo, *target)["learners"] == [101]
        cleared(findings, "learner-missing")
        with open_router(str(parent.endpoint), timeout_seconds=60) as router:
            assert router.read("key", Bounded(0)).value == b"kept"


@pytest.mark.nightly
@drill("archive-behind")
def test_a_stopped_archiver_is_started_or_given_up(tmp_path):
    with testing.cluster(hosts=1, tls=True) as hosts:
        target = ["--endpoint", hosts.endpoint, "--certificates", str(hosts.certificates), "--timeout=60"]

        def findings():
            run("put", "key", "kept", *target)  # An idle archive advances only once a minute.
            return printed_findings(hosts.endpoint, options=target[2:])()

        assert shardraft(["expect", "archive", f"--within={ARCHIVE_LAG_SECONDS_MAX + 1}s", *target]) != 0
        run("expect", "archive", "--within=5s", *target)
        assert reported(findings, "archive-behind", remedy="start the archiver").severity == "degraded"
        assert "archive expected within 5 s" in hosts.log_of(1)
        with RunningArchiver(hosts, tmp_path):
            cleared(findings, "archive-behind")
        longer, undo = commands_in(reported(findings, "archive-behind", remedy="allow a longer lag").remedy)
        run(*longer[:-1], "1h", *target)
        cleared(findings, "archive-behind")
        run("expect", "archive", "--within=5s", *target)
        reported(findings, "archive-behind", remedy="if no archive is needed")
        run(*undo, *target)
        cleared(findings, "archive-behind")
        assert contents_at(tmp_path, "latest") == {b"key": b"kept"}


def test_a_single_run_reports_to_a_cluster_that_expects_an_archive(tmp_path):
    with testing.cluster(hosts=1, shards=1) as hosts:
        target = ["--endpoint", hosts.endpoint, "--timeout=60"]
        assert run("expect", "archive", "--within=1d", *target)["archive"]["lag_seconds"] is None
        assert run("expect", "archive", *target)["archive"]["within_seconds"] == 86_400
        run("archive", tmp_path, "--once", *target)
        assert run("expect", *target)["archive"]["lag_seconds"] is not None
