"""The supervisor's child, which runs the host of a local store, ``shardraft host`` or ``shardraft learner``.

It takes the same arguments as the supervisor. They must stay as they are: after an upgrade in place, a running
supervisor starts this module of another version.
"""

from __future__ import annotations

import os
import runpy
import select
import sys
from importlib import import_module
from pathlib import Path

from shardraft import __version__
from shardraft.embedding.directory import SUPERVISOR_MODULE, Directory
from shardraft.embedding.supervisor import announce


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
    path, alive, kind, *arguments = sys.argv[1:]
    announce("info", f"starting version={__version__}")
    code: int | str | None
    if kind == "local":
        from shardraft.embedding.local_host import serve

        code = serve(Directory.open_locked(Path(path), int(alive)), arguments)
    else:
        # The command opens its data directory by path. So do the slow imports first, and check the path after them.
        for module in ("shardraft.cli.serve", "shardraft.server.app"):
            import_module(module)
        Directory.open_locked(Path(path), int(alive)).close()
        code = _run_command(["learner" if kind == "learner" else "host", *arguments, "--exit-with-parent"])
    if code == 0 and select.select([0], [], [], 0)[0]:
        # Standard input has ended, so the supervisor was killed. Application processes may still need the host, so exec
        # a new supervisor.
        os.execv(sys.executable, [sys.executable, "-m", SUPERVISOR_MODULE, *sys.argv[1:]])
    sys.exit(code)


if __name__ == "__main__":
    main()
