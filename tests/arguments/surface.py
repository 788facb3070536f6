"""Finds the public calls by introspection, and makes each with usual arguments, on either client.

A new method is covered automatically. A new parameter name needs an entry in ``usual_arguments``, and a new class one
in ``_OPENERS``; the tests fail until they have one.
"""

from __future__ import annotations

import inspect
from contextlib import AsyncExitStack

import shardraft
import shardraft_router
from shardraft.admin.procedure import known_founding_id
from shardraft.storage.backup_file import BackupFile
from shardraft_router import JSON, UNCONDITIONAL, Linearizable, Put, blocking, command

OPERATIONS = ("Put", "Delete", "Keep")
POLICIES = ("Bounded", "AtLeast")
FUNCTIONS = ("open_router", "open_local", "open_host")


class Tally:
    def __init__(self):
        self.count = 0

    @command
    def increment(self):
        self.count += 1


_OPENERS = {
    "Router": lambda router: router,
    "Admin": lambda router: router.admin,
    "Causal": lambda router: router.causal(),
    "Bucket": lambda router: router.bucket("bucket/"),
    "Lease": lambda router: router.lock("own", ttl_seconds=600),
    "Machine": lambda router: router.machine("own", Tally),
    "Registration": lambda router: router.register("registered", b"", ttl_seconds=600),
    "Replica": lambda router: router.open_replica("k"),
    "BucketReplica": lambda router: router.bucket("bucket/").open_replica(),
    # These watches have a change ready, so that they never wait.
    "Watch": lambda router: router.follow(key="fixed/k"),
    "BucketWatch": lambda router: router.bucket("fixed/").follow(),
    "Transaction": lambda router: router,
    "BucketTransaction": lambda router: router.bucket("bucket/"),
}


def public_calls():
    """Return the parameters of each public call that has any, by a name such as "Router.put"."""
    calls = {name: _parameters(getattr(shardraft_router, name)) for name in OPERATIONS + POLICIES}
    calls |= {name: _parameters(getattr(shardraft, name)) for name in FUNCTIONS}
    for owner in shardraft_router.__all__:
        cls = getattr(shardraft_router, owner)
        if inspect.isclass(cls) and cls.__module__.startswith("shardraft_router") and not issubclass(cls, Exception):
            for name, method in inspect.getmembers(cls, inspect.isfunction):
                if not name.startswith("_") and name == method.__name__ and (parameters := _parameters(method)):
                    calls[f"{owner}.{name}"] = parameters
    return calls


def _parameters(function):
    parameters = inspect.signature(function).parameters.values()
    # The arguments of a machine's command belong to the program. tests/machines covers their encoding.
    return [each for each in parameters if each.name not in ("self", "arguments", "keywords")]


async def resolved(result):
    return await result if inspect.isawaitable(result) else result


class Caller:
    """Makes calls on ``router``. With a blocking router, its coroutines never suspend."""

    def __init__(self, router, endpoint):
        self.router = router
        self.endpoint = endpoint
        self.is_blocking = isinstance(router, blocking.Router)

    async def prepare(self):
        await resolved(
            self.router.put_many({"fixed/k": b"1", "k0": b"1", "k1": b"1", "bucket/k0": b"1", "bucket/k1": b"1"})
        )
        self._causal_token = self.router.causal().token

    def usual_arguments(self, call):
        """Return a valid value for each parameter name. With them, no call changes the cluster's members."""
        is_bucket = call.startswith("Bucket")
        key, value = ("k", 1) if is_bucket else (b"k", b"1")
        # fmt: off
        usual = {
            "key": key, "keys": [key, "k1"], "value": value, "items": {key: value, "k1": value}, "amount": 2,
            "prefix": key, "start": key, "end": "l", "after": key, "separator": "/", "limit": 2, "cursor": None,
            "keep_ttl": False, "partial": True,
            "token": None, "policy": Linearizable(), "default": None, "writes": [Put("k", b"1")], "codec": JSON,
            "if_unchanged": UNCONDITIONAL, "if_revision": 0, "other": self.router.bucket("bucket/"),
            "timeout_seconds": 30, "ttl_seconds": 600, "wait_seconds": 30, "outage_seconds_max": 30,
            "age_seconds_max": 30, "within_seconds": 30, "start_timeout_seconds": 30, "seconds": 0,
            "function": bool if self.is_blocking else resolved, "predicate": bool, "since": -1,
            "bytes_max": 1 << 20, "state_bytes_max": 1 << 20, "cache_file": "cache",
            "lock": b"lock", "election": "lock", "name": b"name", "fencing": 1,
            "cls": Tally, "command": Tally.increment, "call_id": "id",
            "endpoint": self.endpoint, "address": self.endpoint, "shard": 1, "host": 1, "can_stop": 1, "by": 1,
            "add": 1, "remove": 0, "level": None, "at": b"k", "on": False, "on_progress": bool, "lost": [],
            "backup": None, "file": BackupFile("backup"), "procedure": known_founding_id,
            "endpoints": self.endpoint, "in_flight_max": 8, "certificates": None, "tunnel_headers": None,
            "path": "store", "shards": 1, "config": "config.toml", "id": 1, "listen": self.endpoint,
            "peers": {1: self.endpoint}, "join": None, "parents": None, "advertise": self.endpoint, "tls": "allow",
            "partitioning": "hash", "cluster": "a", "domain": "a", "leader_priority": 1,
            "http": None, "http_certificates": None,
            "hold_feature_level": 1, "client_name": "web", "ids": [101],
        }
        # fmt: on
        return usual | {
            "AtLeast": {"token": self._causal_token},
            "Router.causal": {"token": self._causal_token},
            "Causal.token_for": {"keys": b"k"},
            "Admin.replace_host": {"host": 99},
            "Machine.query": {"function": bool},
        }.get(call, {})

    async def call(self, call, parameters, changed):
        """Make ``call`` with the ``changed`` arguments and the required usual ones, and use its result."""
        usual = self.usual_arguments(call)
        named = {each.name: usual[each.name] for each in parameters if each.default is each.empty}
        if call in ("Admin.add_host", "Admin.replace_host"):  # Otherwise they would wait for an unknown host to start.
            named |= {"address": self.endpoint, "shard": 99}
        if call.endswith("wait_for_change"):
            named = {"since": -1, "timeout_seconds": 0}
        named |= {"Keep": {"ttl_seconds": 600}, "open_host": {"peers": usual["peers"]}}.get(call, {}) | changed
        positional = [
            named.pop(each.name) for each in parameters if each.kind in (each.POSITIONAL_ONLY, each.VAR_POSITIONAL)
        ]
        if call in FUNCTIONS:  # The result is not used, so it starts no host and opens no connection.
            named = {"endpoints": self.endpoint} | named if call == "open_router" else named
            getattr(blocking if self.is_blocking and call == "open_router" else shardraft, call)(**named)
        elif call in OPERATIONS:
            await resolved(self.router.batch([getattr(shardraft_router, call)(**named)]))
        elif call in POLICIES:
            await resolved(self.router.read("k", getattr(shardraft_router, call)(**named)))
        else:
            await self._call_method(*call.split("."), positional, named)

    async def _call_method(self, owner, method, positional, named):
        def invoke(target):
            return getattr(target, method)(*positional, **named)

        async with AsyncExitStack() as stack:
            target = await self.enter(stack, _OPENERS[owner](self.router))
            if owner.endswith("Transaction"):
                await resolved(target.transact(invoke if self.is_blocking else lambda each: resolved(invoke(each))))
                return
            result = await self.enter(stack, await resolved(invoke(target)))
            if method == "scan":
                _ = [each async for each in result] if hasattr(result, "__anext__") else list(result)

    async def enter(self, stack, target):
        if target is self.router or not hasattr(target, "__aenter__"):
            return target
        return stack.enter_context(target) if self.is_blocking else await stack.enter_async_context(target)
