"""Reads every record of an LMDB environment, so that a corrupt file crashes this process instead of the host.

At startup, ``inspection.dry_run`` runs ``python -m shardraft.storage.verify ENVIRONMENT`` as a child process. An
operator may also run it on the data directory of a stopped host, or the path of a closed local store. Exit code 0 means
that every record could be read; checksums are not verified. The module has few imports, because startup waits for it.
"""

from __future__ import annotations

import os
import sys

import lmdb

DATABASES_MAX = 64
"""Must exceed the number of databases in the state: LMDB lists at most ``max_dbs``, and silently omits the rest."""


def read_environment(path: str) -> int:
    """Touch every page of every record in an environment, and return the number of records.

    This writes nothing, not even a lock file, so the caller must ensure that no other process writes meanwhile.
    """
    records = 0
    with lmdb.open(path, readonly=True, lock=False, create=False, max_dbs=DATABASES_MAX, lib_version=0) as environment:
        for name in environment.dbs():
            database = environment.open_db(name, create=False)
            with environment.begin(database, buffers=True) as transaction:
                for _, value in transaction.cursor():
                    records += 1
                    if value:
                        # A record may span several pages, and LMDB itself touches only the first.
                        bytes(value[::4096])
                        value[-1]
    return records


def main(arguments: list[str]) -> int:
    if len(arguments) != 1:
        print("usage: python -m shardraft.storage.verify ENVIRONMENT", file=sys.stderr)
        return 2
    inner = (os.path.join(arguments[0], name) for name in ("state", "host/state"))
    try:
        read_environment(next(filter(os.path.isdir, inner), arguments[0]))
    except lmdb.Error as error:
        print(error, file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
