"""A learner joins and a host returns behind a long log, while the hosts are short of CPU time.

Random runs excuse harm on throttled hosts. Here a bystander must keep its locks, and no call may fail.
"""

import asyncio
import sys
import tempfile
import time
import timeit
from contextlib import ExitStack
from pathlib import Path

from bench.busy_hosts.clients import Bystander
from bench.busy_hosts.clusters import Shardraft, bring_back, wait_until
from bench.harness.cpu_quota import cpu_quota
from tests.system.cluster import PATIENCE_SECONDS

SHARE, LOOP_SECONDS = 0.09, 0.062
"""Each host gets ``SHARE`` of a core that takes ``LOOP_SECONDS`` for the loop in ``equivalent_share``."""


def equivalent_share():
    """Cores differ twofold, so a fixed share would hide the fault on a fast one, or starve the hosts on a slow one."""
    seconds = min(timeit.repeat('{b"%d" % n: n for n in range(1000)}', timer=time.process_time, number=200, repeat=19))
    return SHARE * seconds / LOOP_SECONDS


def has_passed(directory, share):
    def reaches(endpoint, progress):
        def has_ended():
            return bystander.lost_locks or servers.progress_of(endpoint) >= progress

        return wait_until(has_ended, PATIENCE_SECONDS) and not bystander.lost_locks

    with ExitStack() as stack:
        servers = Shardraft(directory, stack)
        servers.remove(servers.absent)
        asyncio.run(servers.write_log())
        bystander = Bystander(stack, servers.connector())
        stack.enter_context(cpu_quota(servers.pids, share))
        # The learner starts first: while a host is absent, a parent that stalls costs every shard its majority.
        learner = asyncio.run(servers.add_learner())
        if has_caught_up := reaches(learner, 0.25):
            stack.enter_context(cpu_quota([bring_back(servers)], share))
            has_caught_up = reaches(learner, 1) and reaches(servers.endpoints[2], 1)
        servers.check()
    print(f"at {share:.3f} of a core, the bystander's worst call and locks: {bystander}; caught up: {has_caught_up}")
    return has_caught_up and not (bystander.lost_locks or bystander.failed_calls)


def main():
    with tempfile.TemporaryDirectory(prefix="busy-hosts-") as directory:
        if has_passed(Path(directory), equivalent_share()):
            print("passed")
            return 0
        for log in sorted(Path(directory).glob("*.log")):
            print(f"the end of {log.name}:", *log.read_text().splitlines()[-20:], sep="\n")
    print("FAILED")
    return 1


if __name__ == "__main__":
    sys.exit(main())
