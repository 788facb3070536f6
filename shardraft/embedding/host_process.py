"""The supervisor's child, which runs the host of a local store, ``shardraft host`` or ``shardraft learner``.

It takes the same arguments as the supervisor. They must stay as they are: after an upgrade in place, a running
supervisor starts this module of another version.
"""

from __future__ import annotations

import gc
import os
import select
import sys
from importlib import import_module
from pathlib import Path

from shardraft import __version__
from shardraft.embedding.config_copy import save_copy
from shardraft.embedding.directory import SUPERVISOR_MODULE, Directory
from shardraft.embedding.supervisor import announce


def main() -> None:
    path, alive, kind, *arguments = sys.argv[1:]
    announce("info", f"starting version={__version__}")
    directory = Directory.open_locked(Path(path), int(alive))
    save_copy(directory, arguments)
    if kind == "local":
        # Imports create many objects and little garbage, so collections would only delay the opening of the store.
        gc.disable()
        from shardraft.embedding.local_host import serve

        gc.freeze()
        gc.enable()
        code = serve(directory, arguments)
    else:
        # This process stands in for the command, which is a layer above this package.
        command = ["learner" if kind == "learner" else "host", *arguments, "--exit-with-parent"]
        code = import_module("shardraft.cli.main").run(command, directory.data)
    if code == 0 and select.select([0], [], [], 0)[0]:
        # Standard input has ended, so the supervisor was killed. Application processes may still need the host, so exec
        # a new supervisor.
        os.execv(sys.executable, [sys.executable, "-m", SUPERVISOR_MODULE, *sys.argv[1:]])
    sys.exit(code)


if __name__ == "__main__":
    main()
