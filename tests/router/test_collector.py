"""The router's callbacks of the garbage collector."""

import subprocess
import sys

PROGRAM = """
import atexit, gc
atexit.register(lambda: print(len(gc.callbacks)))
gc.callbacks.append(lambda phase, details: None)
import shardraft_router.runtime.collector
print(len(gc.callbacks))
"""


def test_only_the_routers_callbacks_are_removed_before_the_last_collection():
    """With gevent, they would print a traceback there."""
    result = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True)
    assert (result.stdout.split(), result.stderr) == (["3", "1"], "")
