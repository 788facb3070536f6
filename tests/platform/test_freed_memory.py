"""A process that keeps its freed memory reuses it without page faults, and releases what exceeds the limit."""

import subprocess
import sys

import pytest

from shardraft.platform.memory_maps import KEPT_FREE_BYTES_MAX

BLOCK_BYTES = 1 << 20
PROGRAM = f"""
import resource, sys
from shardraft.platform.memory_maps import keep_freed_memory

keep_freed_memory()
for _ in range(2):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    blocks = [b"x" * {BLOCK_BYTES} for _ in range(int(sys.argv[1]))]
    del blocks
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


@pytest.mark.linux
@pytest.mark.slow
def test_freed_memory_is_reused_up_to_the_limit():
    def page_faults(size_bytes):
        return int(subprocess.check_output([sys.executable, "-c", PROGRAM, str(size_bytes // BLOCK_BYTES)]))

    assert page_faults(KEPT_FREE_BYTES_MAX * 3 // 4) < 10 < page_faults(4 * KEPT_FREE_BYTES_MAX)
