"""The async router in uvloop, which only ``make test-dependencies`` installs."""

import subprocess
import sys
import textwrap

import pytest

from shardraft.testing import BlockingCluster
from shardraft_router.blocking import Router
from tests.blocking.test_never_closed import sessions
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
