"""A program for routers of any version from 0.3.0: a transaction that scans and writes, beside a stream of puts."""

import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count

from shardraft_router.blocking import DeadlineExceeded, open_router


def main(prefix, *endpoints):
    numbers = count()

    def summarize(transaction):
        rows = transaction.scan(prefix=prefix)
        # Each attempt conflicts until its reservation blocks this put.
        with suppress(DeadlineExceeded):
            pool.submit(rival.put, f"{prefix}{next(numbers)}", b"", timeout_seconds=0.05).result()
        for number in range(16):  # The participants must recognize these writes as those of the reservation's holder.
            transaction.put(f"{prefix}summary{number}", b"%d" % len(rows))

    with (
        open_router(list(endpoints), timeout_seconds=60) as router,
        open_router(list(endpoints), timeout_seconds=60) as rival,
        ThreadPoolExecutor(1) as pool,
    ):
        rival.put_many({f"{prefix}first{number}": b"" for number in range(16)})
        router.transact(summarize)
    print(f"committed in attempt {next(numbers)}")


if __name__ == "__main__":
    main(*sys.argv[1:])
