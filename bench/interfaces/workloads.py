"""The timed calls. Each function stores the data of one workload, and returns its call for each interface."""

from __future__ import annotations

import itertools
import json
import time
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Any, Final

import attrs

from bench.interfaces.etcd_client import EtcdCalls
from bench.interfaces.site import TIMEOUT_SECONDS, Site
from bench.interfaces.twins import everything, first, result_of, run_blocking, within
from shardraft_router import Put, Stale, command

VALUE: Final = b"v" * 256
DIRECTORY_KEYS: Final = 50
TTL_SECONDS: Final = 86_400
"""Longer than a run, so that no expiry adds to the cost of a later workload."""


@attrs.frozen(kw_only=True)
class Workload:
    """The same work through each interface that offers it."""

    units: int = 1
    """The keys or changes of one call, by which its cost is divided."""
    result: int | None = None
    """The number, or the length, that each call must return. Commands must only succeed."""
    python: Callable[[Any, bool], Any] | None = None
    """Gets a router, and whether that is a blocking one."""
    target: Callable[[Any], Any] | None = None
    """Returns a context manager for a router. ``python`` then gets its object instead of the router."""
    http: Callable[[], Any] | None = None
    command: Sequence[str] | None = None
    etcd: Callable[[], Any] | None = None
    etcdctl: Sequence[str] | None = None
    before: Callable[[Any], object] | None = None
    """Runs untimed before each call, with a blocking router or with ``EtcdCalls``."""
    beside: Callable[[bool], Callable[[], object]] | None = None
    """Gets whether etcd is measured, and returns a call to repeat during the round. Its CPU time is included."""
    site: Site | None = None
    """The servers to use instead of the usual ones."""


class Rows:
    """A state machine with a dictionary."""

    def __init__(self) -> None:
        self.rows: dict[int, str] = {}

    @command
    def fill(self, count: int) -> None:
        self.rows.update(dict.fromkeys(range(count), "value"))


def keys_of(prefix: str, count: int) -> list[bytes]:
    return [f"{prefix}{number:06}".encode() for number in range(count)]


def stored_prefix(site: Site, count: int, name: str = "plain", value: bytes = VALUE) -> str:
    prefix = f"{name}{count}/"
    site.store(dict.fromkeys(keys_of(prefix, count), value))
    return prefix


# Single keys.


def get(size: int, site: Site) -> Workload:
    key = f"read{size}"
    site.store({key.encode(): b"v" * size})
    return Workload(
        result=size,
        python=lambda router, _: router.get(key),
        http=lambda: site.http.send("GET", f"kv/{key}"),
        command=["get", key],
        etcd=lambda: site.etcd.get(key.encode()),
        etcdctl=["get", key],
    )


def stale_get(site: Site) -> Workload:
    site.store({b"stale": VALUE})
    policy = Stale()
    return Workload(
        python=lambda router, _: router.read("stale", policy),
        http=lambda: site.http.send("GET", "kv/stale?policy=stale"),
        etcd=lambda: site.etcd.get(b"stale", is_stale=True),
    )


def put(size: int, site: Site) -> Workload:
    value = b"v" * size
    return Workload(
        python=lambda router, _: router.put("written", value),
        http=lambda: site.http.send("PUT", "kv/written", value),
        command=["put", "written", value.decode()],
        etcd=lambda: site.etcd.put(b"written", value),
        etcdctl=["put", "written", value.decode()],
    )


def lock(site: Site) -> Workload:
    def over_http() -> None:
        site.http.send("DELETE", f"locks/lock?fencing={site.http.json('POST', 'locks/lock')['fencing']}")

    return Workload(
        python=lambda router, is_blocking: within(is_blocking, router.lock("lock")),
        http=over_http,
        command=["lock", "lock", "true"],
        etcdctl=["lock", "lock", "true"],
    )


def register(_site: Site) -> Workload:
    return Workload(python=lambda router, is_blocking: within(is_blocking, router.register("worker", VALUE)))


# Several keys.


def get_many(count: int, site: Site) -> Workload:
    keys = keys_of(stored_prefix(site, count), count)
    return Workload(
        units=count, result=count, python=lambda router, _: router.get_many(keys), etcd=lambda: site.etcd.get_many(keys)
    )


def put_many(count: int, site: Site) -> Workload:
    items = dict.fromkeys(keys_of("many/", count), VALUE)
    return Workload(
        units=count, python=lambda router, _: router.put_many(items), etcd=lambda: site.etcd.put_many(items)
    )


def put_expiring(count: int, site: Site) -> Workload:
    items = dict.fromkeys(keys_of("expiring/", count), VALUE)
    return Workload(
        units=count,
        python=lambda router, _: router.put_many(items, ttl_seconds=TTL_SECONDS),
        etcd=lambda: site.etcd.put_expiring(items, TTL_SECONDS),
    )


def batch(count: int, site: Site) -> Workload:
    items = dict.fromkeys(keys_of("batch/", count), VALUE)
    body = json.dumps({"operations": [{"op": "put", "key": key.decode(), "value": VALUE.decode()} for key in items]})
    return Workload(
        units=count,
        python=lambda router, _: router.batch([Put(key, VALUE) for key in items]),
        http=lambda: site.http.send("POST", "batch", body.encode()),
        etcd=lambda: site.etcd.put_many(items),
    )


def in_transaction(router: Any, is_blocking: bool, function: Callable[[Any], Any]) -> Any:
    """Run the async ``function`` as a transaction of either kind of router."""
    return router.transact((lambda transaction: run_blocking(function(transaction))) if is_blocking else function)


async def rewrite(keys: Sequence[bytes], written: int, transaction: Any) -> None:
    """Read ``keys``, and write the values of the first ``written`` again."""
    values = await result_of(transaction.get_many(keys))
    for key in keys[:written]:
        transaction.put(key, values[key])


def transact(count: int, site: Site, written: int | None = None) -> Workload:
    keys = keys_of(stored_prefix(site, count, "rewritten"), count)
    function = partial(rewrite, keys, written or count)
    return Workload(
        units=count,
        python=lambda router, is_blocking: in_transaction(router, is_blocking, function),
        etcd=lambda: site.etcd.rewrite(keys, written or count),
    )


def read_only_gets(count: int, site: Site) -> Workload:
    keys = keys_of(stored_prefix(site, count), count)
    return attrs.evolve(
        get_many(count, site), python=lambda router, _: router.transact(lambda each: each.get_many(keys))
    )


def read_only_list(count: int, site: Site) -> Workload:
    prefix = stored_prefix(site, count)

    def run(router: Any, is_blocking: bool) -> Any:
        return in_transaction(router, is_blocking, lambda each: everything(is_blocking, each.scan(prefix=prefix)))

    return Workload(units=count, result=count, python=run, etcd=lambda: site.etcd.scan(prefix.encode()))


# Ranges.


def repeated_list(count: int, site: Site, name: str = "plain", value: bytes = VALUE) -> Workload:
    prefix = stored_prefix(site, count, name, value)
    return Workload(
        units=count,
        result=count,
        python=lambda router, is_blocking: everything(is_blocking, router.scan(prefix=prefix)),
        http=lambda: site.http.count_items(f"kv?prefix={prefix}"),
        command=["scan", prefix],
        etcd=lambda: site.etcd.scan(prefix.encode()),
        etcdctl=["get", "--prefix", prefix],
    )


def first_list(count: int, site: Site) -> Workload:
    """Each list has a new end beyond the last key, so no host has cached any of its pages."""
    prefix = stored_prefix(site, count)
    ends = (f"{prefix}z{number}" for number in itertools.count())
    return Workload(
        units=count,
        result=count,
        python=lambda router, is_blocking: everything(is_blocking, router.scan(prefix=prefix, end=next(ends))),
        http=lambda: site.http.count_items(f"kv?prefix={prefix}&end={next(ends)}"),
        etcd=lambda: site.etcd.scan(prefix.encode(), next(ends).encode()),
    )


def list_beside_writes(count: int, site: Site) -> Workload:
    """Before each list, one of its keys is overwritten, and another moves to a random place."""
    workload, random = repeated_list(count - 1, site, "changing"), Random(1)
    keys, moving = keys_of(f"changing{count - 1}/", count - 1), dict[Any, bytes]()

    def write(client: Any) -> None:
        if client in moving:
            client.delete(moving[client])
        moving[client] = random.choice(keys) + b"+"
        client.put_many({moving[client]: VALUE, random.choice(keys): VALUE})

    return attrs.evolve(workload, units=count, result=count, before=write, command=None, etcdctl=None)


def scan_beside_transfers(count: int, site: Site) -> Workload:
    """Meanwhile another client rewrites two random keys of the range in each of its transactions."""
    workload, random = repeated_list(count, site, "accounts"), Random(1)
    keys, rival = keys_of(f"accounts{count}/", count), site.rival

    def transfer(is_etcd: bool) -> None:
        if is_etcd:
            site.etcd.rewrite(random.sample(keys, 2), 2)
        else:
            in_transaction(rival, True, partial(rewrite, random.sample(keys, 2), 2))

    return attrs.evolve(workload, beside=lambda is_etcd: partial(transfer, is_etcd))


def stale_list(count: int, usual: Site) -> Workload:
    site, policy = usual.with_learner, Stale()
    prefix = stored_prefix(site, count)
    last = keys_of(prefix, count)[-1]
    wait_until(lambda: site.router.read(last, policy).tier > 0)
    wait_until(lambda: site.router.count(prefix=prefix, policy=policy) == count)
    at_etcd = None
    if site.etcd_pids:
        at_etcd = partial(EtcdCalls(site.etcd_reader).scan, prefix.encode(), is_stale=True)
        wait_until(lambda: len(at_etcd()) == count)
    return Workload(
        units=count,
        result=count,
        site=site,
        python=lambda router, is_blocking: everything(is_blocking, router.scan(prefix=prefix, policy=policy)),
        http=lambda: site.http.count_items(f"kv?prefix={prefix}&policy=stale"),
        command=["scan", "--stale", prefix],
        etcd=at_etcd,
        etcdctl=["get", "--prefix", "--consistency=s", prefix],
    )


def wait_until(is_ready: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not is_ready():
        if time.monotonic() > deadline:
            raise RuntimeError("the learner does not serve the stored keys")
        time.sleep(0.05)


def children(count: int, keys_each: int, site: Site) -> Workload:
    prefix = f"tree{count}/"
    suffixes = [b"/%02d" % number for number in range(keys_each)] if keys_each else [b""]
    site.store({key + suffix: VALUE for key in keys_of(prefix, count) for suffix in suffixes})
    return Workload(
        units=count,
        result=count,
        python=lambda router, _: router.children(prefix),
        http=lambda: site.http.count_items(f"children?prefix={prefix}"),
        command=["ls", prefix],
        etcd=lambda: site.etcd.children(prefix.encode()),
        etcdctl=["get", "--prefix", "--keys-only", prefix],
    )


def count_keys(count: int, site: Site) -> Workload:
    prefix = stored_prefix(site, count)
    return Workload(
        units=count,
        result=count,
        python=lambda router, _: router.count(prefix=prefix),
        http=lambda: site.http.json("GET", f"count?prefix={prefix}")["count"],
        command=["scan", "--count", prefix],
        etcd=lambda: site.etcd.count(prefix.encode()),
    )


def delete_prefix(count: int, site: Site) -> Workload:
    items = dict.fromkeys(keys_of("deleted/", count), VALUE)
    return Workload(
        units=count,
        result=count,
        before=lambda client: client.put_many(items),
        python=lambda router, _: router.delete_prefix("deleted/"),
        command=["delete", "--prefix", "deleted/"],
        etcd=lambda: site.etcd.delete_prefix(b"deleted/"),
        etcdctl=["del", "--prefix", "deleted/"],
    )


# Watches, in-memory replicas and state machines.


def catch_up(count: int, site: Site, are_transfers: bool = False) -> Workload:
    prefix = f"{'transferred' if are_transfers else 'watched'}{count}/"
    with site.router.watch(prefix=prefix) as watch:
        token = watch.token
    keys = keys_of(prefix, count)
    groups = [keys[start : start + 2] for start in range(0, count, 2)] if are_transfers else [keys]
    for group in groups:
        if are_transfers:
            site.router.batch([Put(key, VALUE) for key in group])
        else:
            site.router.put_many(dict.fromkeys(group, VALUE))
    revision = min(site.etcd.put_many(dict.fromkeys(group, VALUE)) for group in groups) if site.etcd_pids else 0

    def read(router: Any, is_blocking: bool) -> Any:
        return within(
            is_blocking, router.watch(prefix=prefix, token=token), lambda each: first(is_blocking, each, count)
        )

    return Workload(
        units=count,
        result=count,
        python=read,
        http=lambda: site.http.count_puts(f"watch?prefix={prefix}&token={token}", count),
        command=["watch", prefix, f"--token={token}", f"--limit={count}"],
        etcd=lambda: site.etcd.changes(prefix.encode(), revision, count),
    )


def open_replica(count: int, site: Site) -> Workload:
    prefix = stored_prefix(site, count)
    return Workload(units=count, python=lambda router, is_blocking: within(is_blocking, router.open_replica(prefix)))


def replica_get(count: int, site: Site) -> Workload:
    prefix = stored_prefix(site, count)
    key = keys_of(prefix, 1)[0]
    return Workload(
        result=len(VALUE), target=lambda router: router.open_replica(prefix), python=lambda replica, _: replica.get(key)
    )


def machine_command(count: int, site: Site) -> Workload:
    with site.router.machine(f"rows{count}", Rows) as filled:
        filled.do(Rows.fill, count)
    return Workload(
        target=lambda router: router.machine(f"rows{count}", Rows), python=lambda machine, _: machine.do(Rows.fill, 1)
    )


# Commands.


def export_keys(count: int, site: Site) -> Workload:
    prefix = stored_prefix(site, count)
    return Workload(
        units=count,
        command=["export", "--prefix", prefix, str(site.directory / "exported.jsonl")],
        etcdctl=["get", "--prefix", "--write-out=json", prefix],
    )


def import_keys(count: int, site: Site) -> Workload:
    path = str(site.directory / f"imported{count}.jsonl")
    site.run(["export", "--prefix", stored_prefix(site, count, "imported"), path])
    return Workload(units=count, command=["import", path])


def backup(site: Site) -> Workload:
    stored_prefix(site, 20_000)
    return Workload(
        units=site.router.count(),
        command=["backup", str(site.directory / "backup")],
        etcdctl=["snapshot", "save", str(site.directory / "snapshot")],
    )


Prepare = Callable[[Site], Workload]


def _sized(label: str, prepare: Callable[[int, Site], Workload], *sizes: int) -> dict[str, Prepare]:
    return {label.format(f"{size:,}"): partial(prepare, size) for size in sizes}


LISTS: Final = {
    **_sized("first list of {} keys", first_list, 3, 1_000, 20_000),
    **_sized("repeated list of {} keys", repeated_list, 3, 1_000, 20_000),
    **_sized("list of {} keys beside writes", list_beside_writes, 3, 1_000, 20_000),
}
WORKLOADS: Final[dict[str, Prepare]] = {
    **_sized("get of {} bytes", get, 256, 100_000),
    "stale get": stale_get,
    **_sized("get_many of {} keys", get_many, 4, 1_000),
    **LISTS,
    "repeated list of 5,000 binary values": partial(
        repeated_list, 5_000, name="binary", value=Random(1).randbytes(256)
    ),
    **_sized("children, {} keys", lambda count, site: children(count, 0, site), 3, 20_000),
    f"children, 200 directories of {DIRECTORY_KEYS} keys": partial(children, 200, DIRECTORY_KEYS),
    **_sized("count of {} keys", count_keys, 3, 20_000),
    **_sized("put of {} bytes", put, 256, 100_000),
    **_sized("put_many of {} keys", put_many, 4, 1_000),
    **_sized("put_many with a TTL, {} keys", put_expiring, 4, 1_000),
    **_sized("batch of {} puts", batch, 4, 1_000),
    **_sized("transaction on {} keys", transact, 4, 1_000),
    **_sized("transaction that reads {} keys and writes one", partial(transact, written=1), 4, 1_000),
    "read-only transaction of one key": partial(read_only_gets, 1),
    **_sized("read-only transaction that gets {} keys", read_only_gets, 4, 1_000),
    **_sized("read-only transaction that lists {} keys", read_only_list, 3, 1_000),
    **_sized("scan of {} keys beside transfers", scan_beside_transfers, 3, 20_000),
    **_sized("delete_prefix of {} keys", delete_prefix, 3, 3_000),
    "lock, acquired and released": lock,
    "registration, opened and closed": register,
    **_sized("watch that catches up on {} changes", catch_up, 3, 3_000),
    **_sized("watch that catches up on {} changes of transfers", partial(catch_up, are_transfers=True), 4, 3_000),
    **_sized("opening an in-memory replica of {} keys", open_replica, 3, 20_000),
    **_sized("get from an in-memory replica of {} keys", replica_get, 3, 20_000),
    **_sized("command of a state machine with {} rows", machine_command, 3, 20_000),
    **_sized("export of {} keys", export_keys, 3, 20_000),
    **_sized("import of {} keys", import_keys, 3, 20_000),
    "backup": backup,
    "start of a command": lambda _: Workload(command=["--version"], etcdctl=["version"]),
    # These come last, because their servers keep running.
    **_sized("stale list of {} keys at a learner", stale_list, 3, 20_000),
}
