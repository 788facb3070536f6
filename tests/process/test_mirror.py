"""``examples/mirror.py`` beside transfers across shards, while it is killed."""

import itertools
import sqlite3
from contextlib import closing, suppress

import pytest

from shardraft.testing import cluster
from shardraft_router.blocking import Put, open_router
from tests.eventually import eventually
from tests.process.test_watching_examples import SECONDS_MAX, running

pytestmark = pytest.mark.slow

ACCOUNTS = [b"bank/%d" % number for number in range(12)]


def mirrored(path):
    with suppress(sqlite3.OperationalError), closing(sqlite3.connect(path)) as database:  # It has no table at first.
        return dict(database.execute("SELECT key, value FROM mirror"))
    return {}


def wait_until_mirrored(router, path):
    expected = dict(router.scan(prefix="bank/"))
    eventually(lambda: mirrored(path) == expected, within_seconds=SECONDS_MAX)


def test_the_mirror_has_whole_batches_and_continues_after_it_was_killed(tmp_path):
    path, rounds = tmp_path / "bank.db", itertools.count()

    def write_and_check():
        value = b"%d" % next(rounds)
        router.batch([Put(account, value) for account in ACCOUNTS])
        assert len(set(mirrored(path).values())) <= 1

    with cluster(shards=4) as hosts, open_router(hosts.endpoints, timeout_seconds=60) as router:
        for _ in range(3):
            write_and_check()
            with running(hosts, "mirror.py", "bank/", str(path)):
                wait_until_mirrored(router, path)
                for _ in range(30):
                    write_and_check()
        router.delete(ACCOUNTS[0])
        with running(hosts, "mirror.py", "bank/", str(path)):
            wait_until_mirrored(router, path)


def test_the_mirror_lists_the_keys_again_if_its_token_is_refused(tmp_path):
    path = tmp_path / "bank.db"
    for key in ACCOUNTS[:2]:  # The second cluster refuses the token of the first, as a restored cluster would.
        with cluster(hosts=1) as hosts, open_router(hosts.endpoints, timeout_seconds=60) as router:
            router.put(key, b"1")
            with running(hosts, "mirror.py", "bank/", str(path)):
                wait_until_mirrored(router, path)
