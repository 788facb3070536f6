"""Transactions: transfers between accounts, and audits of all accounts."""

from functools import partial

from tests.system import keyspace

BUSY_ACCOUNTS = 8
"""Half of the transfers use only these, so that they conflict in a bank of any size."""


async def transfer(caller):
    """Move money, and count in a *receipt* how often this transfer was applied."""
    random = caller.random
    numbers = random.sample(range(random.choice([BUSY_ACCOUNTS, caller.program.settings.accounts])), 2)
    keys, amount = list(map(keyspace.account_key, numbers)), random.randint(1, 100)
    receipt = f"{keyspace.RECEIPTS}{{{numbers[0]}}}/{caller.recorder.unique()}"

    async def function(transaction):
        found, versions = await transaction.get_many([*keys, receipt]), {}
        for key, gain in zip(keys, (-amount, amount), strict=True):
            balance, versions[key] = keyspace.parse_account(found[key.encode()])
            transaction.put(key, keyspace.account_value(balance + gain, versions[key] + 1))
        transaction.put(receipt, b"%d" % (int(found.get(receipt.encode(), 0)) + 1))
        return {"versions": versions}

    await caller.call("transfer", partial(caller.router.transact, function), receipt=receipt)


async def transfer_during_backup(caller):
    """A backup takes its snapshots within milliseconds, so at the usual rate it would seldom meet a transfer."""
    while caller.program.is_backup_running:
        await transfer(caller)
        await caller.pause_up_to(0.08)


async def audit(caller, **fields):
    keys = list(map(keyspace.account_key, range(caller.program.settings.accounts)))
    scans = caller.random.random() < 0.5

    async def function(transaction):
        found = dict(await (transaction.scan(prefix=keyspace.ACCOUNTS) if scans else transaction.get_many(keys)))
        accounts = {key.decode(): keyspace.parse_account(value) for key, value in found.items()}
        return {
            "accounts": len(accounts),
            "total": sum(balance for balance, _ in accounts.values()),
            "versions": {key: accounts[key][1] for key in keys[:BUSY_ACCOUNTS]},
        }

    await caller.call("audit", partial(caller.router.transact, function), **fields)
