"""Blocks of locks, elections and registrations. Each has a unique ``name``, by which the probe finds what it leaves."""

from contextlib import contextmanager
from functools import partial

from tests.system import keyspace
from tests.system.clock import now
from tests.system.programs.runtimes import Asyncio, Http

TTL_SECONDS = 10
"""The default, which the manual says is enough to survive a failover."""
HOLD_SECONDS_MAX = 60
ABANDONED_TTL_SECONDS = 30
"""Long enough to tell a withdrawal from an expiry."""


async def _call_block(caller, function, name, **fields):
    defaults = {"timeout": 5, "may_cancel": caller.runtime.can_cancel_blocks, "closes_early": caller.closes_early}
    await caller.call("block", function, name=name, has_many_requests=True, **defaults | fields)


@contextmanager
def _recorded_lease(caller, lease, lock, name):
    """Record a block's body. ``valid_until`` is the latest time for which the router has promised the lock."""
    key = lease.key and lease.key.decode()
    with caller.recorder.during("lease", lock=lock, name=name, fencing=lease.fencing, key=key, valid_until=0) as event:
        _is_valid(caller, lease, event)
        yield event


def _is_valid(caller, lease, event):
    moment, seconds_left = now(), lease.seconds_left
    if seconds_left and moment + seconds_left > event.valid_until + 0.1:
        caller.recorder.update(event, valid_until=moment + seconds_left)
    return seconds_left > 0


async def _increment(caller, lease, lock, **fields):
    """Read a number, and write the next. Two holders at once would read the same number."""
    key = f"{{{lock}}}/number"

    async def call(**options):
        number = int(await caller.router.get(key, **options) or 0) + 1
        return {"number": number, "revision": await lease.put(key, b"%d" % number, **options)}

    await caller.call("guarded write", call, lock=lock, fencing=lease.fencing, has_many_requests=True, **fields)


async def _write_in_background(caller, held):
    async def call(**options):
        return {"revision": await caller.router.put(f"{{{held.lock}}}/late", b"", **options)}

    if held.ended is None:
        await caller.call("covered write", call, lock=held.lock, fencing=held.fencing, valid_until=held.valid_until)


async def contend(caller, lock=None, wait_seconds=None, **fields):
    random, name = caller.random, caller.recorder.unique()
    ttl_seconds = TTL_SECONDS if lock else random.choice([1, 3, TTL_SECONDS])
    lock, wait_seconds = lock or random.choice(keyspace.CONTENDED_LOCKS), wait_seconds or random.choice([0, 0.05, 1])

    async def block(**options):
        claim = caller.router.lock(lock, ttl_seconds=ttl_seconds, wait_seconds=wait_seconds, name=name, **options)
        async with claim as lease:
            with _recorded_lease(caller, lease, lock, name) as held:
                await _increment(caller, lease, lock, **fields)
                await caller.pause_up_to(0.1)
                # Only asyncio guarantees that these tasks begin their writes before this task continues.
                if isinstance(caller.runtime, Asyncio):
                    for _ in range(random.randrange(4)):
                        caller.spawn(_write_in_background, held)
                    await caller.runtime.pause(0)

    await _call_block(caller, block, name, lock=lock, **fields)


async def challenge(caller):
    """Try the lock that another program holds for long."""
    await contend(caller, caller.random.choice(keyspace.HELD_LOCKS))


async def list_contenders(caller, lock=None):
    lock = lock or caller.random.choice([*keyspace.LISTED_LOCKS, *keyspace.HELD_LOCKS])

    async def ask_router(**options):
        queue = [
            {"name": each.name.decode(), "fencing": each.fencing, "key": each.key.decode(), "client": each.client_name}
            for each in await caller.router.contenders(lock, **options)
        ]
        return {"queue": queue, "length": len(queue)}

    async def ask_gateway(**options):
        if (reply := await caller.router.holder(lock, **options)) is None:
            return {"queue": [], "length": 0}
        return {"queue": [{"name": reply["holder"], "fencing": reply["fencing"]}], "length": 1 + reply["waiting"]}

    call = ask_gateway if isinstance(caller.runtime, Http) else ask_router
    await caller.call("contenders", call, lock=lock, has_many_requests=True)


async def list_own_claim(caller):
    """List a lock that nobody else uses, so that the checks know the exact length of its queue."""
    name = caller.recorder.unique()

    async def block(**options):
        async with caller.router.lock(name, ttl_seconds=TTL_SECONDS, wait_seconds=1, name=name, **options) as lease:
            with _recorded_lease(caller, lease, name, name):
                await list_contenders(caller, name)

    await _call_block(caller, block, name, lock=name)


async def abandon_a_wait(caller):
    """An HTTP waiter disconnects, and the holder releases the lock while the gateway still waits for a repeat."""
    lock, holder, waiter = keyspace.ABANDONED_LOCK, caller.recorder.unique(), caller.recorder.unique()
    claim = partial(caller.router.lock, lock, wait_seconds=5)

    async def wait(**options):
        repeats = caller.random.random() < 0.5
        async with claim(name=waiter, ttl_seconds=ABANDONED_TTL_SECONDS, repeats=repeats, **options):
            pass

    async def leave(**options):
        await caller.runtime.cancel_after(10 ** caller.random.uniform(-2.5, 0), partial(wait, **options))

    async def hold(**options):
        async with claim(name=holder, ttl_seconds=TTL_SECONDS, **options) as lease:
            with _recorded_lease(caller, lease, lock, holder) as held:
                await _call_block(caller, leave, waiter, lock=lock)
                await caller.runtime.pause(caller.random.uniform(2, 4))
                _is_valid(caller, lease, held)

    await _call_block(caller, hold, holder, lock=lock)


async def _hold(caller, is_held, **fields):
    """Stay in a block for a random time. The event ``hold`` lacks ``is_kept`` if the lease or key was lost before."""
    deadline = now() + caller.random.uniform(0, HOLD_SECONDS_MAX)
    with caller.recorder.during("hold", ttl=TTL_SECONDS, **fields) as event:
        while is_held():
            if now() >= deadline or not caller.program.is_running:
                caller.recorder.update(event, is_kept=True)
                return
            await caller.runtime.pause(0.25)


async def hold_lock(caller, lock, is_election):
    router, name = caller.router, caller.recorder.unique()
    claim = router.election if is_election else partial(router.lock, wait_seconds=1)

    async def block(**options):
        async with claim(lock, name=name, ttl_seconds=TTL_SECONDS, **options) as lease:
            with _recorded_lease(caller, lease, lock, name) as held:
                await _increment(caller, lease, lock)
                await _hold(caller, partial(_is_valid, caller, lease, held), lock=lock, fencing=lease.fencing)

    await _call_block(caller, block, name, lock=lock, may_cancel=False)


async def hold_registration(caller):
    key = keyspace.SERVICES + caller.recorder.unique()

    async def block(**options):
        async with caller.router.register(key, b"up", ttl_seconds=TTL_SECONDS, **options) as registration:
            await _hold(caller, lambda: registration.is_registered, key=key)

    await _call_block(caller, block, key, may_cancel=False)


async def register(caller):
    key = keyspace.SERVICES + caller.recorder.unique()

    async def block(**options):
        began, possible = now(), {b"0"}
        async with caller.router.register(key, b"0", ttl_seconds=TTL_SECONDS, **options) as registration:
            for value in [b"1", b"2"][: caller.random.randrange(3)]:
                update = await caller.call("update", partial(registration.update, value), key=key)
                if update.may_have_applied:
                    possible = {value} if update.is_ok else possible | {value}
            found = await caller.router.get(key, **options)
            if now() - began < 0.9 * TTL_SECONDS and not caller.is_closed:
                subject = f"the value {found} of {key} is one of {possible}"
                caller.recorder.expect("registrations_have_their_value", subject, found in possible, True)

    await _call_block(caller, block, key)
