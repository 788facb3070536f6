"""A client that writes until it is killed, and prints the key of each acknowledged write. It runs with any version.

Each write stores a receipt with the amounts that it adds to some accounts. The first argument says how: ``transfer``
changes accounts in several shards in the same transaction, and ``put`` changes none. The others are the endpoints.
"""

import json
import sys
from itertools import count
from random import Random

import trio

from shardraft_router import open_router

WORKERS = 4
ACCOUNTS = [f"account/{number:02}" for number in range(40)]


async def work(router, kind, worker):
    async def transfer(transaction):
        transaction.put(receipt, json.dumps(amounts).encode())
        for account, amount in amounts.items():
            balance = int(await transaction.get(account.encode()) or 0)
            transaction.put(account.encode(), b"%d" % (balance + amount))

    random = Random(worker)
    for number in count():
        receipt = b"receipt/%d/%d" % (worker, number)
        if kind == "transfer":
            amounts = dict(zip(random.sample(ACCOUNTS, 3), (-3, 1, 2), strict=True))
            await router.transact(transfer)
        else:
            await router.put(receipt, b"{}")
        print(receipt.decode(), flush=True)


async def main(kind, *endpoints):
    async with open_router(list(endpoints), timeout_seconds=60.0) as router, trio.open_nursery() as nursery:
        for worker in range(WORKERS):
            nursery.start_soon(work, router, kind, worker)


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
