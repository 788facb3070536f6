"""The async router in uvloop, which only ``make test-dependencies`` installs."""

import os
import subprocess
import sys
import textwrap

import pytest

from shardraft.testing import BlockingCluster
from shardraft_router.blocking import Router
from tests.blocking.test_never_closed import ENDINGS, UNANSWERED, sessions
from tests.eventually import eventually


@pytest.mark.parametrize("ending", ["uvloop.run(main())", "run(main()).close()", "run(main())"])
def test_a_router_under_uvloop_ends_its_session(cluster: BlockingCluster, router: Router, ending: str) -> None:
    program = f"""
        import shardraft_router, uvloop

        async def main():
            await router.put("uvloop", b"")

        def run(coroutine):
            loop = uvloop.new_event_loop()
            loop.run_until_complete(coroutine)
            return loop

        router = shardraft_router.open_router({cluster.endpoint!r})
        {ending}
    """
    before = sessions(router)
    subprocess.run([sys.executable, "-c", textwrap.dedent(program)], check=True, timeout=60)
    eventually(lambda: sessions(router) <= before)


@pytest.mark.parametrize("is_open", [False, True])
def test_an_unanswered_write_does_not_keep_its_session_open(
    cluster: BlockingCluster, router: Router, is_open: bool
) -> None:
    key, ending = f"unanswered/{is_open}", ENDINGS["closed loop"]
    program = UNANSWERED.format(pid=cluster.pids[1], new_loop="uvloop.new_event_loop()", ending=ending, is_open=is_open)
    environment, before = {**os.environ, "SHARDRAFT_ENDPOINT": cluster.endpoint}, sessions(router)
    program = f"import uvloop\nKEY = {key!r}\n{program}"
    subprocess.run([sys.executable, "-c", program], env=environment, check=True, timeout=60)
    eventually(lambda: router.get(key) == b"1")
    eventually(lambda: sessions(router) <= before)
