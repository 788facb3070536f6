"""``make test-compiled`` adds this file to its runs, because their other tests would also pass as plain Python."""

import shardraft


def test_this_run_imports_the_compiled_build():
    assert shardraft.build() == "compiled"
