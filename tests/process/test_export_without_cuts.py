"""Below feature level 8, an export applies the changes between its pages to the rows that it has read."""

import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from shardraft.cli import export
from shardraft_router.blocking import open_router
from shardraft_router.blocking.scan_with_changes import BlockingScanWithChanges
from shardraft_router.core.whole.scans import CATCH_UP_INTERVAL_US
from shardraft_router.scan import HistoryLost
from tests.eventually import eventually
from tests.held_level import cluster_without_cuts
from tests.process.test_export import ACCOUNTS, FILLERS, change_everything, command, fill, records_in, records_of

pytestmark = pytest.mark.slow

LOG_BYTES_MAX = 2 << 20


@pytest.fixture
def between_pages(monkeypatch):
    """A list of actions. An export runs and removes the first one after each step that has returned rows."""
    actions, read = [], BlockingScanWithChanges.read

    def read_and_act(scan):
        step = read(scan)
        if actions and step is not None and step[0]:
            actions.pop(0)()
        return step

    monkeypatch.setattr(BlockingScanWithChanges, "read", read_and_act)
    return actions


@pytest.mark.parametrize(("partitioning", "prefix"), [("hash", ""), ("hash", "bank/"), ("range", "")])
def test_changes_are_in_place_through_a_split_and_a_compaction(tmp_path, between_pages, partitioning, prefix):
    """The export may start again on a slow machine, because `compact` spares its changes only for a few seconds."""

    def split():
        change_everything(router, 1)
        router.admin.split(1)
        change_everything(router, 2)

    def compact():
        change_everything(router, 3)
        assert command(hosts, "compact") == 0

    with (
        cluster_without_cuts(hosts=1, partitioning=partitioning) as hosts,
        open_router(hosts.endpoints, timeout_seconds=60) as router,
    ):
        fill(router)
        router.admin.reshape(on=True)
        between_pages += split, compact, lambda: change_everything(router, 4)
        assert command(hosts, "export", tmp_path / "out", "--prefix", prefix) == 0
        assert not between_pages
        assert records_in(tmp_path / "out") == records_of(router, prefix)


def test_a_leader_may_fail(tmp_path, between_pages):
    with cluster_without_cuts(hosts=3) as hosts, open_router(hosts.endpoints, timeout_seconds=60) as router:
        fill(router)
        between_pages += lambda: change_everything(router, 1), hosts.kill_leader, lambda: change_everything(router, 2)
        assert command(hosts, "export", tmp_path / "out") == 0
        assert not between_pages
        assert records_in(tmp_path / "out") == records_of(router)


def test_an_export_that_has_lost_the_history_starts_again(tmp_path, between_pages, capsys):
    def overrun():
        with router.watch(key="other") as changes:
            token = changes.token
        router.put("other", b"")
        change_everything(router, 1)

        def is_compacted():
            router.put_many({f"large/{number}": bytes(LOG_BYTES_MAX // 4) for number in range(8)})
            return command(hosts, "watch", "--key", "other", "--token", token, "--limit", 1)

        eventually(is_compacted, within_seconds=120)

    config = {"limits": {"log_bytes_max": LOG_BYTES_MAX}}
    with (
        cluster_without_cuts(hosts=1, shards=1, config=config) as hosts,
        open_router(hosts.endpoints, timeout_seconds=60) as router,
    ):
        fill(router)
        between_pages.append(overrun)
        assert command(hosts, "export", tmp_path / "out", "--prefix", "bank/") == 0
        assert records_in(tmp_path / "out") == records_of(router, "bank/")
    assert capsys.readouterr().err.count("starting again") == 1


def test_the_total_is_right_beside_transfers_and_writes_of_several_histories(tmp_path, between_pages, capsys):
    def transfer(transaction):
        source, target = random.sample(ACCOUNTS, 2)
        transaction.add(source, -7)
        transaction.add(target, 7)

    def keep_transferring():
        while not is_done.is_set():
            router.transact(transfer)

    def write_a_third_of_a_log():
        catch_up_at = time.monotonic() + CATCH_UP_INTERVAL_US / 1e6
        router.put_many({f"large/{number}": bytes(LOG_BYTES_MAX // 24) for number in range(8)})
        eventually(lambda: time.monotonic() > catch_up_at)

    is_done, config = threading.Event(), {"limits": {"log_bytes_max": LOG_BYTES_MAX}}
    with (
        cluster_without_cuts(hosts=1, config=config) as hosts,
        open_router(hosts.endpoints, timeout_seconds=60) as router,
        ThreadPoolExecutor() as threads,
    ):
        fill(router)
        router.put_many({f"more/{number}": b"" for number in range(3 * FILLERS)})
        between_pages += [write_a_third_of_a_log] * 18
        writers = [threads.submit(keep_transferring) for _ in range(2)]
        try:
            assert command(hosts, "export", tmp_path / "out") == 0
        finally:
            is_done.set()
        for writer in writers:
            writer.result()
    assert not between_pages
    assert "starting again" not in capsys.readouterr().err
    assert sum(int(value) for key, value, _ in records_in(tmp_path / "out") if key in ACCOUNTS) == 100 * len(ACCOUNTS)


@pytest.fixture(scope="module")
def hosts():
    with cluster_without_cuts(hosts=1) as hosts, open_router(hosts.endpoints, timeout_seconds=60) as router:
        router.put("large/0", b"")
        yield hosts


def test_a_stale_export_is_not_spooled(hosts, tmp_path, monkeypatch):
    monkeypatch.setattr(export, "Spool", None)
    assert command(hosts, "export", tmp_path / "out", "--prefix", "large/0", "--stale") == 0
    assert len(records_in(tmp_path / "out")) == 1


def test_the_starts_are_limited(hosts, tmp_path, between_pages, capsys):
    def lose_history():
        raise HistoryLost("lost")

    between_pages += [lose_history] * (export.STARTS_MAX + 1)
    assert command(hosts, "export", tmp_path / "out") == 3
    assert (len(between_pages), list(tmp_path.iterdir())) == (1, [])
    assert "faster than the export could follow" in capsys.readouterr().err
