"""Checks of transactions and batches, also in backups and archives."""

from shardraft.sim.checks.serializable import Transaction, find_cycle
from tests.system import keyspace
from tests.system.checks.conditions import serving_node
from tests.system.checks.judgment import Judgment
from tests.system.checks.keys import position, sightings


def transactions_are_atomic(history, world):
    for audit in history.of("audit"):
        if audit.is_ok:
            yield _judge_total(audit, audit.accounts, audit.total, world)
    if any(stream.mode == "archive" for stream in history.of("stream")):  # Only then has every change been seen.
        seen = {(key, value) for key, value, _, _ in sightings(history)}
        for write in history.of("write"):
            if write.is_atomic:
                applied = {item in seen for item in write.written.items()}
                yield Judgment(len(applied) == 1, "only a part of the batch was applied", [write])


def plain_reads_are_whole(history, world):
    for audit in history.of("plain audit"):
        if audit.is_ok and not (audit.is_stale and _is_exempt(audit, world)):
            yield _judge_total(audit, audit.accounts, audit.total, world)


def long_scans_are_whole(history, world):
    """Each transfer changes two accounts, which the scan returns first, and writes a receipt, which it returns last."""
    for audit in history.of("long audit"):
        if audit.is_ok and not _is_exempt(audit, world):
            yield _judge_total(audit, audit.accounts, audit.total, world)
            problem = f"{audit.transfers} transfers have made {audit.changes} changes to accounts"
            yield Judgment(audit.changes == 2 * audit.transfers, problem, [audit])


def mirrors_are_whole(history, world):
    for audit in history.of("mirror audit"):
        if not _is_exempt(audit, world):
            yield _judge_total(audit, audit.accounts, audit.total, world)


def _is_exempt(audit, world):
    """Return whether the read had no cut, or may have preceded the plain puts that created the accounts."""
    is_early = audit.is_stale and audit.accounts < world.accounts and not audit.changes
    return bool(world.held_level or serving_node(audit.node) in world.released or is_early)


def _judge_total(event, accounts, total, world):
    holds = (accounts, total) == (world.accounts, world.accounts * keyspace.BALANCE)
    return Judgment(holds, f"{accounts} of {world.accounts} accounts have a total of {total}", [event])


def transactions_are_serializable(history, world):
    committed = [event for event in history.of("transfer", "audit") if event.is_ok]
    transactions, writers = [], {}
    for event in committed:
        reads = {key.encode(): [version] for key, version in event.versions.items()}
        writes = {key: version + 1 for key, (version,) in reads.items() if event.kind == "transfer"}
        transactions.append(Transaction(event.id, position(event.began), position(event.ended), reads, writes))
        rivals = [first for item in writes.items() if (first := writers.setdefault(item, event)) is not event]
        yield Judgment(not rivals, "two transfers replaced the same version", [event, *rivals])
    if cycle := find_cycle(transactions):
        yield Judgment(False, cycle, [event for event in committed if event.id in cycle.split()])


def restores_are_whole(history, world):
    """A snapshot has each transfer entirely or not at all, at most once, and certainly if it was acknowledged."""
    for snapshot in history.of("snapshot"):
        contents = snapshot.contents
        accounts = [keyspace.parse_account(contents[key]) for key in contents if key.startswith(keyspace.ACCOUNTS)]
        yield _judge_total(snapshot, len(accounts), sum(balance for balance, _ in accounts), world)
        transfers = 0
        for transfer in history.of("transfer"):
            times = int(contents.get(transfer.receipt, 0))
            transfers += times
            is_due = transfer.is_ok and transfer.ended < snapshot.as_of
            if not is_due <= times <= (transfer.may_have_applied and transfer.began < snapshot.until):
                yield Judgment(False, f"{snapshot.source} has the transfer {times} times", [transfer, snapshot])
        if (changes := sum(version for _, version in accounts)) != 2 * transfers:
            yield Judgment(False, f"{transfers} transfers have made {changes} changes to accounts", [snapshot])
