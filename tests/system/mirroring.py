"""Audits every commit of ``examples/mirror.py``, which keeps the accounts in an SQLite file and is killed regularly."""

import runpy
import sqlite3
from contextlib import closing

from tests.system import keyspace
from tests.system.clock import wait_until
from tests.system.cluster import MIRROR, PATIENCE_SECONDS, CommandFailed

_AUDITS = """
    CREATE TABLE audits (accounts INTEGER, total INTEGER, commits INTEGER, PRIMARY KEY (accounts, total));
    CREATE TRIGGER audit AFTER INSERT ON position BEGIN
        INSERT INTO audits SELECT count(*), coalesce(sum(CAST(value AS INTEGER)), 0), 1 FROM mirror WHERE true
        ON CONFLICT (accounts, total) DO UPDATE SET commits = commits + 1;
    END;
"""
"""Each commit ends by saving its token. A reader that polled the file would miss almost every wrong state."""


def start_mirror(cluster):
    with closing(sqlite3.connect(cluster.mirror_file)) as database:
        database.executescript(runpy.run_path(MIRROR)["SCHEMA"] + _AUDITS)
    cluster.start("mirror")


def _query(cluster, statement):
    with closing(sqlite3.connect(cluster.mirror_file, timeout=PATIENCE_SECONDS)) as database:
        return database.execute(statement).fetchall()


def finish_mirror(operator):
    """Wait until the mirror has the final accounts, and record each different sum that it has ever committed."""
    cluster = operator.cluster

    def is_current():
        rows = _query(cluster, "SELECT key, value FROM mirror")
        return {key.decode(): keyspace.text_of(value) for key, value in rows} == operator.scanned(keyspace.ACCOUNTS)

    if not wait_until(is_current, PATIENCE_SECONDS, 1):
        raise CommandFailed("the mirror does not reach the final accounts")
    cluster.kill("mirror")
    for accounts, total, commits in _query(cluster, "SELECT accounts, total, commits FROM audits"):
        operator.recorder.note("mirror audit", accounts=accounts, total=total, commits=commits)
