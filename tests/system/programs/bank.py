"""Transactions: transfers between accounts, audits of all accounts, and the deletion of a prefix."""

from functools import partial

from shardraft_router import Bounded, Linearizable, Put, Stale
from tests.system import keyspace
from tests.system.programs.runtimes import Http, Threads

BUSY_ACCOUNTS = 8
"""Half of the transfers use only these, so that they conflict in a bank of any size."""
PLAIN_AUDITS_MAX = 6
LOOP_SECONDS_MAX = 3
"""How long a long audit spends on its first row, while transfers change the rows that it has not received."""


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


async def _list_page(caller, **options):
    limit = caller.program.settings.accounts
    page = await caller.router.scan_page(prefix=keyspace.ACCOUNTS, limit=limit, **options)
    return [item.value for item in page.items]


async def _scan(caller, **options):
    scan = caller.router.scan(prefix=keyspace.ACCOUNTS, **options)
    if isinstance(caller.runtime, Threads):
        return [value for _, value in await scan]
    async with scan:
        return [value async for _, value in scan]


async def _get_many(caller, **options):
    keys = list(map(keyspace.account_key, range(caller.program.settings.accounts)))
    return (await caller.router.get_many(keys, **options)).values()


async def audit_with_plain_reads(caller):
    """Read all accounts without a transaction, repeatedly while a transfer runs. Otherwise they would seldom meet."""
    read = _list_page if isinstance(caller.runtime, Http) else caller.random.choice([_list_page, _scan, _get_many])
    policy, finished = caller.program.variants.choice([Linearizable(), Linearizable(), Stale()]), []

    async def transfer_once(caller):
        finished.append(await transfer(caller))

    async def call(**options):
        return _sums_of(await read(caller, policy=policy, **options))

    caller.spawn(transfer_once)
    for _ in range(PLAIN_AUDITS_MAX):
        if not finished:
            fields = {"has_many_requests": read is _scan, "is_stale": isinstance(policy, Stale)}
            await caller.call("plain audit", call, may_cancel=read is not _scan, **fields)


def _sums_of(values):
    accounts = list(map(keyspace.parse_account, values))
    total, changes = sum(balance for balance, _ in accounts), sum(version for _, version in accounts)
    return {"accounts": len(accounts), "total": total, "changes": changes}


async def audit_with_long_scan(caller):
    """Read the accounts, the receipts and all keys between them in one slow scan."""
    policy = caller.random.choice([Linearizable(), Bounded(1), Stale()])
    accounts, receipts = keyspace.ACCOUNTS.encode(), keyspace.RECEIPTS.encode()

    async def call(**options):
        values, transfers = [], 0
        async with caller.router.scan(start=accounts, end=receipts + b"\xff", policy=policy, **options) as scan:
            async for key, value in scan:
                if key.startswith(receipts):
                    transfers += int(value)
                elif key.startswith(accounts):
                    values.append(value)
                    if len(values) == 1:
                        await caller.pause_up_to(LOOP_SECONDS_MAX)
        return _sums_of(values) | {"transfers": transfers}

    is_stale = not isinstance(policy, Linearizable)
    await caller.call("long audit", call, timeout=20, may_cancel=False, has_many_requests=True, is_stale=is_stale)
    await caller.pause_up_to(8)


async def delete_folder(caller):
    """Write a few keys under a new prefix, and delete them in a transaction that first reads one."""
    router, folder = caller.router, f"{keyspace.FOLDERS}{caller.recorder.unique()}/"
    keys = [f"{folder}{number}" for number in range(3)]

    async def function(transaction):
        return (await transaction.read(keys[0])).revision, await transaction.delete_prefix(folder)

    async def call(**options):
        revisions = await router.batch([Put(key, b"") for key in keys], **options)
        result = *await router.transact(function, **options), await router.count(prefix=folder, **options)
        caller.expect_fields(f"the deletion of {folder}", result, (revisions[0], len(keys), 0))

    await caller.call("folder", call, has_many_requests=True)
