"""Steady, patient calls in many shards. They are never cancelled, so a slow or failed one shows an outage."""

from functools import partial

from tests.system import keyspace
from tests.system.clock import now
from tests.system.programs import bank, keys, locks

_PATIENT = {"timeout": 60, "may_cancel": False}
QUIET_SECONDS_MAX = 70


async def beat(caller):
    await keys.put_many(caller, list(map(keyspace.beat_key, keyspace.TAGS)), probe="puts", **_PATIENT)


async def beat_rarely(caller):
    deadline = now() + caller.random.uniform(0, QUIET_SECONDS_MAX)
    while now() < deadline and caller.program.is_running:
        await caller.runtime.pause(0.5)
    await keys.put_many(caller, [keyspace.QUIET_KEY], probe="puts", **_PATIENT)


async def transact(caller):
    """Increment one counter per tag. The counters must stay equal."""
    counters = [b"probe/{%d}" % tag for tag in keyspace.TAGS]

    async def function(transaction):
        found = await transaction.get_many(counters)
        totals = [int(found.get(key, 0)) + 1 for key in counters]
        for key, total in zip(counters, totals, strict=True):
            transaction.put(key, b"%d" % total)
        return {"total": totals[0], "totals": totals}

    call = partial(caller.router.transact, function)
    if (event := await caller.call("add", call, counter="probe", probe="transactions", **_PATIENT)).is_ok:
        caller.recorder.expect("transactions_are_atomic", event.id, set(event.totals), {event.total})


async def lock(caller):
    await locks.contend(caller, f"probe-{caller.random.choice(keyspace.TAGS)}", 30, probe="locks", **_PATIENT)


async def audit(caller):
    await bank.audit(caller, probe="audits", **_PATIENT)
    await caller.pause_up_to(8)


async def list_claims(caller):
    """Record the names of all claims on ``LISTED_LOCKS``, and of all registrations."""

    async def call(**options):
        names = [key async for key, _ in caller.router.scan(prefix=keyspace.SERVICES, **options)]
        for each in keyspace.LISTED_LOCKS:
            names += [contender.name for contender in await caller.router.contenders(each, **options)]
        return {"names": [name.decode() for name in names]}

    await caller.call("claims", call, timeout=5, may_cancel=False, has_many_requests=True)


WORKLOADS = (beat, beat_rarely, transact, lock, audit, bank.audit_with_long_scan, list_claims, keys.iterate)
