"""The supervisor's child, which runs ``shardraft host`` or ``learner``.

It takes the same arguments as the supervisor.
"""

from __future__ import annotations

import os
import runpy
import select
import shutil
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from shardraft import __version__
from shardraft.embedding.directory import SUPERVISOR_MODULE, Directory
from shardraft.embedding.supervisor import log_line
from shardraft.storage.directory import rename_file, sync_directory

_CERTIFICATE_DAYS: Final = 36_500
"""The validity of the certificates of ``open_local``: 100 years.

The private keys are stored next to the data that they protect, so expiry would only cause an outage.
"""


def _create_certificates(folder: Path) -> None:
    from shardraft.tls.authority import Authority  # Slow to import, and only the first start needs it.

    temporary = folder.with_suffix(".tmp")
    shutil.rmtree(temporary, ignore_errors=True)
    temporary.mkdir(mode=0o700)
    authority = Authority.create(temporary, "local", _CERTIFICATE_DAYS)
    sync_directory(authority.issue("host", "host", host=1, days=_CERTIFICATE_DAYS))
    sync_directory(authority.issue("admin", "admin", days=_CERTIFICATE_DAYS))
    sync_directory(temporary)
    rename_file(temporary, folder)


def _run_command(arguments: list[str]) -> int | str | None:
    """Run ``python -m shardraft`` in this process, and return its exit status."""
    own_arguments, sys.argv = sys.argv, ["shardraft", *arguments]
    try:
        runpy.run_module("shardraft", run_name="__main__")
    except SystemExit as stopped:
        return stopped.code
    finally:
        sys.argv = own_arguments
    return 0


def main() -> None:
    path, _alive, kind, *arguments = sys.argv[1:]
    directory = Directory(Path(path))
    with suppress(BrokenPipeError):
        os.write(2, log_line("info", f"starting version={__version__}\n").encode())
    if kind == "local" and not directory.certificates.exists():
        _create_certificates(directory.certificates)
    code = _run_command(["learner" if kind == "learner" else "host", *arguments, "--exit-with-parent"])
    if code == 0 and select.select([0], [], [], 0)[0]:
        # Standard input has ended, so the supervisor was killed. Application processes may still need the host, so exec
        # a new supervisor.
        os.execv(sys.executable, [sys.executable, "-m", SUPERVISOR_MODULE, *sys.argv[1:]])
    sys.exit(code)


if __name__ == "__main__":
    main()
