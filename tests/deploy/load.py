"""A checked load: increments counters until standard input ends. Every call must succeed, and count exactly once.

It runs as a program in a container, with the client's directory as its only setting.
"""

import select
import sys

from shardraft_router.blocking import open_router

COUNTERS = 30

if __name__ == "__main__":
    with open_router(certificates=sys.argv[1], timeout_seconds=60) as router:
        counts = [router.add(f"counter-{number}", 1) for number in range(COUNTERS)]
        print("started", flush=True)
        calls = 0
        while not select.select([sys.stdin], [], [], 0.1)[0]:
            number, calls = calls % COUNTERS, calls + 1
            counts[number] += 1
            assert router.add(f"counter-{number}", 1) == counts[number]
        print(sum(counts))
