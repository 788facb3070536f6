"""Calls on keys, counters, keys that expire and a state machine. Every written value is unique."""

from shardraft_router import BYTES, Bounded, Linearizable, Put, Reading, ScanPage, Stale, command
from tests.system import keyspace
from tests.system.clock import now
from tests.system.history import UNKNOWN
from tests.system.keyspace import text_of
from tests.system.programs.caller import ERRORS, describe
from tests.system.programs.runtimes import Http

LARGE_VALUE_BYTES = 40_000
"""Too large for the fast path, and for one TLS record."""
PAGE_LIMITS = (20, 20, 20, 200, 200, 1000)
"""Only a router whose recent pages were short reads a first page from one voter."""


def _some_keys(caller, count):
    return [keyspace.current_key(tag, caller.random) for tag in caller.random.sample(keyspace.TAGS, count)]


def _condition(caller, key):
    revision = caller.program.revisions.get(key)
    return {"if_revision": revision} if revision and caller.random.random() < 0.25 else {}


def _policy(caller):
    """Return a read policy, and the age that it allows; None for any age."""
    return caller.random.choice([(Linearizable(), 0)] * 3 + [(Bounded(0), 0), (Bounded(0.2), 0.2), (Stale(), None)])


def _found(keys, items):
    """Return the value and the revision of each key. ``items`` may lack the absent keys."""
    return {key: (text_of(items[key].value), items[key].revision or 0) if key in items else (None, 0) for key in keys}


def _fields_of(caller, key, reading):
    """Return the fields that record a permanent key's reading, and check those that need no other event."""
    if isinstance(reading, Reading):
        server = caller.program.settings.servers.get(reading.served_by, reading.served_by)
        caller.expect_fields(f"a reading of {key}", (reading.key, reading.ttl_seconds), (key.encode(), None))
    else:
        server = "gateway"
        caller.expect_fields(f"the ETag of {key}", reading.etag, f'"{reading.revision}"' if reading.revision else None)
    origin = {"server": server, "tier": reading.tier, "index": reading.applied_index}
    return {"found": _found([key], {key: reading}), "ages": {key: reading.age_seconds}, **origin}


def _fields_of_list(caller, keys, items, age_seconds):
    """Return the fields that record a list of permanent keys. ``items`` maps each listed key to its item."""
    expiring = [key for key, item in items.items() if item.ttl_seconds is not None]
    caller.expect_fields("the permanent keys with a TTL", expiring, [])
    return {"found": _found(keys, items), "ages": dict.fromkeys(keys, age_seconds)}


def _raw_items(caller, prefix, items):
    """Compare a bucket's items with their raw items, and return those."""
    found = [((prefix + each.key).encode(), each.value, each.revision, each.ttl_seconds) for each in items]
    raw = tuple(each.raw for each in items)
    expected = [(each.key, each.value, each.revision, each.ttl_seconds) for each in raw]
    caller.expect_fields("a bucket's items", found, expected)
    return raw


async def _scan_page(caller, prefix, **options):
    if (bucket := caller.bucket_or_none(prefix)) is None:
        return await caller.router.scan_page(prefix=prefix, **options)
    page = await bucket.scan_page(**options)
    return ScanPage(_raw_items(caller, prefix, page.items), page.cursor, page.age_seconds)


async def _read_with_token(caller, write):
    """After some writes over HTTP, read a written key with the token of the response."""
    variants = caller.program.variants
    if not (write.is_ok and isinstance(caller.runtime, Http) and variants.random() < 0.3):
        return
    key = write.counter or variants.choice(list(write.written))

    async def call(**options):
        reading = await caller.router.read(key, caller.router.causal(), **options)
        if write.counter:
            return caller.expect_fields(f"the token covers {write.id}", int(reading.value or 0) >= write.total, True)
        return _fields_of(caller, key, reading) | {"at_least": {key: write.revisions[key] or 0}}

    await caller.call("read", call, timeout=2, may_cancel=False)


async def _write(caller, kind, function, **fields):
    event = await caller.call(kind, function, **fields)
    await _read_with_token(caller, event)
    return event


async def put(caller, key=None):
    key, value = key or _some_keys(caller, 1)[0], caller.recorder.unique()
    condition, size = _condition(caller, key), LARGE_VALUE_BYTES * (caller.random.random() < 0.01)

    async def call(**options):
        revision = await caller.router.put(key, value.encode().ljust(size), **condition, **options)
        caller.program.revisions[key] = revision
        return {"revisions": {key: revision}}

    return await _write(caller, "write", call, written={key: value}, **condition)


async def delete(caller, key=None):
    key = key or _some_keys(caller, 1)[0]
    condition = _condition(caller, key)

    async def call(**options):
        return {"revisions": {key: await caller.router.delete(key, **condition, **options)}}

    await _write(caller, "write", call, written={key: None}, **condition)


async def batch(caller, key=None):
    keys, value = [key] if key else _some_keys(caller, caller.random.randint(1, 3)), caller.recorder.unique()

    async def call(**options):
        revisions = await caller.router.batch([Put(key.encode(), value.encode()) for key in keys], **options)
        return {"revisions": dict(zip(keys, revisions, strict=True))}

    await _write(caller, "write", call, written=dict.fromkeys(keys, value), is_atomic=True)


async def put_many(caller, keys=None, **fields):
    keys, value = keys or _some_keys(caller, 3), caller.recorder.unique()

    async def call(**options):
        revisions = await caller.router.put_many(dict.fromkeys(keys, value.encode()), **options)
        return {"revisions": {key.decode(): revision for key, revision in revisions.items()}}

    await caller.call("write", call, written=dict.fromkeys(keys, value), **fields)


async def read(caller, key=None):
    key, (policy, age) = key or _some_keys(caller, 1)[0], _policy(caller)

    async def call(**options):
        reading = await caller.router.read(key, policy, **options)
        caller.program.revisions[key] = reading.revision
        return _fields_of(caller, key, reading)

    await caller.call("read", call, age=age, needs_leader=isinstance(policy, Linearizable))


async def read_in_bucket(caller):
    (key,), (policy, age) = _some_keys(caller, 1), _policy(caller)
    name = key.removeprefix(keyspace.KEYS)

    async def read_key(**options):
        reading = await caller.router.bucket(keyspace.KEYS, BYTES).read(name, policy, **options)
        found, expected = ((each.value, each.revision, each.ttl_seconds) for each in (reading, reading.raw))
        caller.expect_fields(f"a bucket's reading of {key}", found, expected)
        return _fields_of(caller, key, reading.raw)

    async def read_page(**options):
        page = await caller.router.bucket(keyspace.KEYS, BYTES).scan_page(prefix=name, policy=policy, **options)
        caller.expect_fields(f"the cursor of the only page of {key}", page.cursor, None)
        return _fields_of_list(caller, [key], {keyspace.KEYS + item.key: item for item in page.items}, page.age_seconds)

    await caller.call("read", caller.random.choice([read_key, read_page]), age=age, has_many_requests=True)


async def read_own_write(caller):
    (key,) = _some_keys(caller, 1)

    async def call(**options):
        return _fields_of(caller, key, await caller.router.read(key, caller.router.causal(), **options))

    if (write := await put(caller, key)).is_ok:
        await caller.call("read", call, at_least=write.revisions)


async def get_many(caller):
    keys, (policy, age) = _some_keys(caller, 3), _policy(caller)

    async def call(**options):
        items = await caller.router.get_many(keys, policy, revisions=True, **options)
        caller.expect_fields("the keys of the items", [item.key for item in items.values()], list(items))
        items = {key.decode(): item for key, item in items.items()}
        return {"found": _found(keys, items), "ages": {key: item.age_seconds for key, item in items.items()}}

    await caller.call("read", call, age=age)


async def scan(caller):
    keys, (policy, age) = _some_keys(caller, len(keyspace.TAGS)), _policy(caller)
    reverse = caller.random.random() < 0.5
    query = {"prefix": keyspace.KEYS, "policy": policy, "reverse": reverse, "limit": caller.random.choice(PAGE_LIMITS)}

    async def call(**options):
        pages = [await _scan_page(caller, **query, **options)]
        while pages[-1].cursor:
            pages.append(await _scan_page(caller, cursor=pages[-1].cursor, **query, **options))
        items = [item for page in pages for item in page.items]
        listed = [item.key for item in items]
        caller.recorder.expect("scans_list_each_key_once", "a scan", listed, sorted(set(listed), reverse=reverse))
        ages = [page.age_seconds for page in pages]
        oldest = None if None in ages else max(ages)
        return _fields_of_list(caller, keys, {item.key.decode(): item for item in items}, oldest)

    await caller.call("read", call, age=age, has_many_requests=True)


async def iterate(caller):
    """Read all keys with an iterator, which only the runtimes with an event loop support."""
    keys, (policy, age) = _some_keys(caller, len(keyspace.TAGS)), _policy(caller)
    query = {"policy": policy, "ordered": caller.random.random() < 0.5}
    bucket = caller.bucket_or_none(keyspace.KEYS)

    async def call(**options):
        async with (bucket or caller.router).scan(
            prefix="" if bucket else keyspace.KEYS, **query, **options
        ) as iterator:
            items = [item async for item in iterator.items()]
            items = _raw_items(caller, keyspace.KEYS, items) if bucket else items
            return _fields_of_list(caller, keys, {item.key.decode(): item for item in items}, iterator.age_seconds)

    await caller.call("read", call, age=age, may_cancel=False, has_many_requests=True)


async def _list_children(caller, **options):
    """With a digit as the separator, the accounts form both keys and subtrees."""
    prefix, accounts = keyspace.ACCOUNTS, map(keyspace.account_key, range(caller.program.settings.accounts))
    if bucket := caller.bucket_or_none(prefix):
        found = [prefix + each for each in await bucket.children("", "1", **options)]
    else:
        found = [each.decode() for each in await caller.router.children(prefix, "1", **options)]
    expected = sorted({"".join(key.partition("1")[:2]) for key in accounts})
    caller.recorder.expect("scans_list_each_key_once", "the children of the accounts", found, expected)


async def count(caller):
    async def call(**options):
        found, expected = (
            await caller.router.count(prefix=keyspace.ACCOUNTS, **options),
            caller.program.settings.accounts,
        )
        caller.recorder.expect("scans_list_each_key_once", "the number of accounts", found, expected)
        await _list_children(caller, **options)

    await caller.call("count", call, has_many_requests=True)


async def burst(caller):
    """Make calls in one shard at once, so that they meet in the router's queues."""
    tag = caller.random.choice(keyspace.TAGS)
    for workload in caller.random.choices([put, batch, delete, read], [4, 3, 1, 1], k=caller.random.randint(3, 14)):
        caller.spawn(workload, keyspace.current_key(tag, caller.random))


async def add(caller):
    counter = keyspace.current_counter()

    async def call(**options):
        return {"total": await caller.router.add(counter, **options)}

    await _write(caller, "add", call, counter=counter)


async def expire(caller):
    """Write a key with a TTL, perhaps renew it, and read it at about the time when it is due."""
    router, key, ttl = caller.router, keyspace.EXPIRING + caller.recorder.unique(), caller.random.uniform(0.1, 0.6)

    async def call(**options):
        due = now() + ttl
        await router.put(key, b"soon gone", ttl_seconds=ttl, **options)
        if caller.random.random() < 0.5:
            renewed = now()
            try:
                await router.keep(key, 2 * ttl, **options)
            except ERRORS as error:
                if describe(error)["error"] in ("Conflict", "NotFound"):  # From a router, and from a gateway.
                    return {"due": due, "is_present": False}
                raise
            due = renewed + 2 * ttl
        await caller.pause_up_to(1.2 * max(due - now(), 0))
        return {"due": due, "is_present": await router.get(key, **options) is not None}

    await caller.call("expiry", call, key=key, has_many_requests=True)


async def list_ttl(caller):
    """List a key with a TTL a few times, between two reads at its leader. A read over HTTP reports no TTL."""
    router, key, ttl = caller.router, keyspace.EXPIRING + caller.recorder.unique(), caller.random.uniform(2, 5)

    async def read_at_leader(**options):
        readings = [] if isinstance(caller.runtime, Http) else [await router.read(key, **options)]
        return [(each.served_by, each.ttl_seconds) for each in readings if each.value]

    async def call(**options):
        due = now() + ttl
        await router.put(key, b"listed", ttl_seconds=ttl, **options)
        for _ in range(3):
            await caller.pause_up_to(0.3)
            began, (policy, _) = now(), _policy(caller)
            reads = await read_at_leader(**options)
            page = await _scan_page(caller, keyspace.EXPIRING, policy=policy, limit=200, **options)
            reads += await read_at_leader(**options)
            listed = [item.ttl_seconds for item in page.items if item.key == key.encode()]
            fields = {"ttl": ttl, "due": due, "reads": reads, "listed": listed}
            caller.recorder.note("ttls", began=began, is_linearizable=isinstance(policy, Linearizable), **fields)

    await caller.call("list", call, key=key, has_many_requests=True)


class Tally:
    """A state machine of counters, so that the check of counters can judge it."""

    def __init__(self):
        self.totals = {}

    @command
    def add(self, counter):
        self.totals[counter] = self.totals.get(counter, 0) + 1
        return self.totals[counter]


async def use_machine(caller):
    try:
        async with caller.router.machine("tally", Tally) as machine:
            for _ in range(caller.random.randint(1, 40)):
                if caller.program.is_running:
                    await _call_machine(caller, machine)
                    await caller.pause_up_to(1)
    except ERRORS as error:
        caller.recorder.note("machine", **describe(error))


async def _call_machine(caller, machine):
    counter, call_id = f"machine/{keyspace.current_counter()}", caller.recorder.unique()

    async def do(**options):
        return {"total": await machine.do(Tally.add, counter, **options)}

    async def do_twice(**options):
        try:
            await do(call_id=call_id, **options)
            return await do(call_id=call_id, **options)
        except ERRORS as error:
            return describe(error) | {"outcome": UNKNOWN}

    async def query(**options):
        return {"total": await machine.query(lambda tally: tally.totals.get(counter, 0), **options)}

    async def snapshot(**options):
        await machine.snapshot(**options)

    calls = [("add", do), ("add", do_twice), ("total", query), ("machine", snapshot)]
    ((kind, function),) = caller.random.choices(calls, [10, 4, 6, 1])
    await caller.call(kind, function, counter=counter, has_many_requests=function is do_twice)
