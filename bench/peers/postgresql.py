"""PostgreSQL with two standbys, and psycopg at the primary."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path

from bench.harness.launching import LOOPBACK, Processes, StartError, free_ports
from bench.peers.ports import (
    NODES,
    Client,
    Peer,
    library,
    program,
    version_from,
)


class PostgreSqlClient(Client):
    def __init__(self, address: str) -> None:
        self._execute = library("psycopg").connect(address, autocommit=True).cursor(binary=True).execute

    def put(self, key: str, value: bytes) -> None:
        self._execute("INSERT INTO kv VALUES (%s, %s) ON CONFLICT (k) DO UPDATE SET v = excluded.v", (key, value))

    def get(self, key: str) -> bytes:
        return bytes(self._execute("SELECT v FROM kv WHERE k = %s", (key,)).fetchone()[0])

    def increment(self, key: str) -> None:
        self._execute("UPDATE kv SET v = (encode(v, 'escape')::bigint + 1)::text::bytea WHERE k = %s", (key,))

    def lock(self, name: str) -> None:
        self._execute("SELECT pg_advisory_lock(hashtext(%s))", (name,))
        self._execute("SELECT pg_advisory_unlock(hashtext(%s))", (name,))

    def values_in(self, directory: str) -> list[bytes]:
        rows = self._execute(
            "SELECT k, v FROM kv WHERE k >= %s AND k < %s ORDER BY k", (f"{directory}/", f"{directory}0")
        )
        return [value for _, value in rows.fetchall()]


class PostgreSql(Peer):
    name = "PostgreSQL"
    writes = "synced on the primary and one standby; failover needs another tool"
    reads = "from the primary alone; a list is a snapshot"
    locks = "advisory: fair, but only in the primary's memory"

    def __init__(self) -> None:
        self._library = library("psycopg")
        packaged = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"), reverse=True)
        self._programs = Path(program("initdb", *map(str, packaged))).resolve().parent
        self.version = version_from(str(self._programs / "postgres"), "--version")
        self._wrapper: list[str] = []
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root.
            self._wrapper = [program("setpriv"), "--reuid=nobody"]

    def start(self, directory: Path) -> Processes:
        servers, ports = Processes(directory, wrapper=self._wrapper), free_ports(NODES)
        if self._wrapper:
            shutil.chown(directory, "nobody")
        run = partial(subprocess.run, cwd=directory, check=True, stdout=subprocess.DEVNULL)
        options = ["--pgdata=0", "--username=bench", "--auth=trust", "--no-sync", "--no-locale", "--encoding=UTF8"]
        run([*self._wrapper, str(self._programs / "initdb"), *options])
        for number in range(1, NODES):
            run([*self._wrapper, "cp", "-a", "0", str(number)])
            run([*self._wrapper, "touch", f"{number}/standby.signal"])
        self._address = f"host={LOOPBACK} port={ports[0]} user=bench dbname=postgres sslmode=disable gssencmode=disable"
        for number, port in enumerate(ports):
            role = f"primary_conninfo={self._address}" if number else "synchronous_standby_names=ANY 1 (*)"
            options = ["-D", str(number), "-h", LOOPBACK, "-p", str(port), "-k", "", "-c", role]
            servers.start(f"postgresql-{number}", [str(self._programs / "postgres"), *options])
        return servers

    def connector(self) -> Callable[[], Client]:
        with self._library.connect(self._address, autocommit=True) as connection:
            if connection.execute("SELECT FROM pg_stat_replication WHERE sync_state = 'quorum'").rowcount < NODES - 1:
                raise StartError("not all standbys have connected")
            connection.execute("CREATE TABLE IF NOT EXISTS kv (k text PRIMARY KEY, v bytea)")
        return partial(PostgreSqlClient, self._address)
