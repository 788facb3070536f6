"""Simulates a slow disk for shardraft by adding a fixed delay to every sync and synchronous write.

A preloaded library (``slow_sync.c``) adds the delay inside the C library's calls, where a slow disk would cause it. The
hosts therefore run unmodified, and the product needs no setting for it.
"""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from bench.harness.launching import StartError

SOURCE = Path(__file__).with_suffix(".c")


def slower_disk(directory: Path, delay_ms: float) -> dict[str, str]:
    """Return the environment for processes whose syncs take ``delay_ms`` longer.

    The library is compiled into ``directory``, which must exist as long as those processes run. Raises ``StartError``
    if there is no C compiler.
    """
    directory.mkdir(parents=True, exist_ok=True)
    library = directory / "slow_sync.so"
    command = ["cc", "-O2", "-shared", "-fPIC", "-o", str(library), str(SOURCE), "-ldl"]
    try:
        subprocess.run(command, check=True, capture_output=True, text=True)
    except (OSError, subprocess.CalledProcessError) as error:
        raise StartError(f"a slower disk needs a C compiler: {getattr(error, 'stderr', None) or error}") from error
    return {**os.environ, "LD_PRELOAD": str(library), "SLOW_SYNC_NS": str(int(delay_ms * 1e6))}
