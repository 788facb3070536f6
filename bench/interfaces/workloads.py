"""The timed calls. Each function stores the data of one workload, and returns its call for each interface."""

from __future__ import annotations

import itertools
import json
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Any, Final

import attrs

from bench.interfaces.site import Site
from bench.interfaces.twins import everything, first, within
from shardraft_router import Put, Stale, command

VALUE: Final = b"v" * 256
DIRECTORY_KEYS: Final = 50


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


def batch(count: int, site: Site) -> Workload:
    items = dict.fromkeys(keys_of("batch/", count), VALUE)
    body = json.dumps({"operations": [{"op": "put", "key": key.decode(), "value": VALUE.decode()} for key in items]})
    return Workload(
        units=count,
        python=lambda router, _: router.batch([Put(key, VALUE) for key in items]),
        http=lambda: site.http.send("POST", "batch", body.encode()),
        etcd=lambda: site.etcd.put_many(items),
    )


def transact(count: int, site: Site) -> Workload:
    keys = keys_of(stored_prefix(site, count, "rewritten"), count)

    def write(transaction: Any, values: dict[bytes, bytes]) -> None:
        for key in keys:
            transaction.put(key, values[key])

    def rewrite(transaction: Any) -> None:
        write(transaction, transaction.get_many(keys))

    async def rewrite_async(transaction: Any) -> None:
        write(transaction, await transaction.get_many(keys))

    return Workload(
        units=count,
        python=lambda router, is_blocking: router.transact(rewrite if is_blocking else rewrite_async),
        etcd=lambda: site.etcd.rewrite(keys),
    )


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


def catch_up(count: int, site: Site) -> Workload:
    prefix = f"watched{count}/"
    with site.router.watch(prefix=prefix) as watch:
        token = watch.token
    items = dict.fromkeys(keys_of(prefix, count), VALUE)
    site.router.put_many(items)
    revision = site.etcd.put_many(items) if site.etcd_pids else 0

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
    **_sized("batch of {} puts", batch, 4, 1_000),
    **_sized("transaction on {} keys", transact, 4, 1_000),
    **_sized("delete_prefix of {} keys", delete_prefix, 3, 3_000),
    "lock, acquired and released": lock,
    "registration, opened and closed": register,
    **_sized("watch that catches up on {} changes", catch_up, 3, 3_000),
    **_sized("opening an in-memory replica of {} keys", open_replica, 3, 20_000),
    **_sized("get from an in-memory replica of {} keys", replica_get, 3, 20_000),
    **_sized("command of a state machine with {} rows", machine_command, 3, 20_000),
    **_sized("export of {} keys", export_keys, 3, 20_000),
    **_sized("import of {} keys", import_keys, 3, 20_000),
    "backup": backup,
    "start of a command": lambda _: Workload(command=["--version"], etcdctl=["version"]),
}
