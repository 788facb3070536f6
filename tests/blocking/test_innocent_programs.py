"""Correct programs that resemble a refused mistake are not refused. Other tests check the refusals themselves."""

import asyncio
import functools
import json
import logging
import os
import shlex
import string
import subprocess
import textwrap
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import UTC, timedelta
from decimal import Decimal
from enum import Flag
from fractions import Fraction
from ipaddress import ip_network
from pathlib import Path
from typing import ClassVar, Generic, TypeVar
from uuid import UUID

import pytest

import shardraft_router
from shardraft.local.layout import SHARDRAFT
from shardraft_router.adapters.common import parse_url
from shardraft_router.blocking import LockHeld, Put, command

pytestmark = pytest.mark.slow

Item = TypeVar("Item")


class Counter:
    def __init__(self):
        self.count = 0

    @command
    def increment(self):
        self.count += 1
        return self.count


def run_async(cluster, program):
    async def main():
        async with shardraft_router.open_router(cluster.endpoints, timeout_seconds=60) as router:
            return await program(router)

    return asyncio.run(main())


def test_a_transaction_writes_beside_keys_that_expire(router):
    def function(transaction):
        transaction.put("ttl/owner", transaction.get("ttl/session"))
        transaction.put("ttl/session", b"renewed", ttl_seconds=600)
        transaction.add("ttl/hits")
        transaction.delete("ttl/hold")
        transaction.put("ttl/hold", b"sold")
        transaction.delete_prefix("ttl/routes/")
        transaction.put("ttl/routes/eu", b"new")
        transaction.put("ttl/cleared", b"second")

    keys = ["ttl/session", "ttl/hits", "ttl/hold", "ttl/routes/eu", "ttl/cleared"]
    router.put_many(dict.fromkeys(keys, b"1"), ttl_seconds=600)
    router.put("ttl/cleared", b"first")
    router.transact(function)
    assert [router.read(key).ttl_seconds is not None for key in keys] == [True, True, False, False, False]


def test_a_revision_is_passed_on_only_if_the_key_exists(router):
    for _ in range(2):
        revision = router.read("optional").revision
        condition = {"if_absent": True} if revision is None else {"if_revision": revision}
        router.batch([Put("optional", b"x", **condition)])
    assert router.read("optional").revision > revision


@pytest.mark.parametrize("prefix", ["users:", "{users}", "tenant-7/", "v1.", "cache_", "größe/", UUID(int=65).bytes])
def test_a_bucket_has_a_usual_prefix(router, prefix):
    router.bucket(prefix).put("ada", 1)
    assert router.bucket(prefix).get("ada") == 1


def test_another_thread_writes_during_a_transaction(router):
    def function(transaction):
        transaction.put("threads/own", b"1")
        pool.submit(router.put, "threads/other", b"2").result()

    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()  # The thread exists before the transaction, as in a web server.
        router.transact(function)
    assert router.count(prefix="threads/") == 2


def test_another_task_writes_during_a_transaction(cluster):
    async def program(router):
        async def function(transaction):
            transaction.put("tasks/own", b"1")
            is_open.set()
            await other

        async def write():
            await is_open.wait()
            await router.put("tasks/other", b"2")

        is_open, other = asyncio.Event(), asyncio.create_task(write())
        await router.transact(function)
        return await router.count(prefix="tasks/")

    assert run_async(cluster, program) == 2


def test_a_function_opens_what_it_reads_on_first_use(router):
    def function(transaction):
        with router.machine("lazy", Counter) as machine, router.bucket("lazy-flags/").open_replica() as flags:
            transaction.put("lazy-copy", b"%d %d" % (machine.query(lambda state: state.count), flags.get("a")))

    router.put("lazy-flags/a", b"7")
    router.transact(function)
    assert router.get("lazy-copy") == b"0 7"


def test_a_write_follows_a_transaction_that_has_aborted(router):
    def function(_):
        raise LookupError

    try:
        router.transact(function)
    except LookupError:
        router.put("aborts", b"1")
    assert router.get("aborts") == b"1"


async def gathered(transaction):
    await asyncio.gather(transaction.get("async/a"), transaction.add("async/b"), transaction.count(prefix="async/c/"))


async def in_a_task_group(transaction):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(transaction.add("async/b"))
        tasks.create_task(asyncio.wait_for(transaction.get("async/a"), 60))


async def with_an_unneeded_prefetch(transaction):
    prefetch = asyncio.create_task(transaction.get("async/a"))
    await transaction.add("async/b")
    prefetch.cancel()


async def with_a_prefetch_that_never_starts(transaction):
    await transaction.add("async/b")
    asyncio.create_task(transaction.get("async/a")).cancel()


def with_a_returned_coroutine(transaction):
    return transaction.add("async/b")


@pytest.mark.parametrize(
    "function",
    [
        gathered,
        in_a_task_group,
        with_an_unneeded_prefetch,
        with_a_prefetch_that_never_starts,
        with_a_returned_coroutine,
    ],
)
def test_a_function_awaits_its_calls_indirectly(cluster, router, function):
    router.delete("async/b")
    run_async(cluster, lambda client: client.transact(function))
    assert router.get("async/b") == b"1"


def test_locks_are_nested_repeated_and_tried(router):
    for _ in range(2):
        with router.lock("report"), router.lock("report/2027"), router.lock("report2") as lease:
            lease.put("report2/last", b"done")
            with pytest.raises(LockHeld), router.lock("report", wait_seconds=0):
                pass


def test_a_registered_program_writes_related_keys(router):
    for _ in range(2):
        with router.register("api/7", b"up", ttl_seconds=600):
            router.put_many({"api/7/load": b"1", "api/70": b"up"})
            router.keep("api/7", 600)
            router.transact(lambda transaction: transaction.put("api/last", transaction.get("api/7")))
        router.put("api/7", b"retired")
        router.delete("api/7")
    assert router.get("api/last") == b"up"


def test_an_adapter_has_several_hosts_and_a_namespace_with_punctuation():
    endpoints, _ = parse_url("shardraft://a.example:7400,b.example:7400/my-site.v2/cache_1/", "django")
    assert endpoints == "a.example:7400,b.example:7400"


Rights = Flag("Rights", "READ WRITE")


@dataclass
class Shop(Generic[Item]):
    """Its commands use each class attribute, and several of those fill a cache when they are used."""

    sold: list = field(default_factory=list)
    currency: str = "EUR"
    DEFAULTS: ClassVar = {"tea": [1, 2]}
    RATES: ClassVar = (Decimal("0.19"), Fraction(1, 3), timedelta(days=1), UTC, frozenset("ab"), range(3))
    RIGHTS: ClassVar = Rights.READ | Rights.WRITE
    FOLDER: ClassVar = Path("/srv/shop")
    OFFICE: ClassVar = ip_network("192.0.2.0/24")
    RECEIPT: ClassVar = string.Template("sold $item")
    ENCODER: ClassVar = json.JSONEncoder(sort_keys=True)
    WRAPPER: ClassVar = textwrap.TextWrapper(20)
    ROUND: ClassVar = functools.partial(round, ndigits=2)
    log: ClassVar = logging.LoggerAdapter(logging.getLogger("shop"), {"part": "shop"})

    @staticmethod
    @functools.cache
    def price(item):
        return len(item)

    @command
    def sell(self, item):
        self.log.debug("%s", [hash(each) for each in (*self.RATES, self.FOLDER, ~self.RIGHTS)])
        line = self.WRAPPER.fill(self.RECEIPT.substitute(item=item)) + self.ENCODER.encode(self.DEFAULTS)
        self.sold.append([line, str(self.FOLDER / item), self.OFFICE.num_addresses, Shop.ROUND(self.price(item))])
        return len(self.sold)


def test_a_machine_uses_constants_of_its_class(router):
    for count in 1, 2:
        with router.machine("shop", Shop) as shop:
            assert shop.do(Shop.sell, "tea") == count
            shop.snapshot()


class Calls:
    def __init__(self):
        self.calls = []

    @command
    def log(self, call_id, timeout_seconds=30):
        self.calls.append([call_id, timeout_seconds])

    @command
    def annotate(self, **fields):
        self.calls.append(fields)


def test_the_options_of_do_are_used_beside_similar_parameters(router):
    with router.machine("calls", Calls) as calls, router.machine("counter", Counter) as counter:
        calls.do(Calls.log, "phone-1", 5, call_id="order-1", timeout_seconds=60)
        calls.do(Calls.log, "phone-2")
        calls.do(Calls.annotate, color="red", call_id="order-2", timeout_seconds=60)
        assert calls.query(lambda state: state.calls) == [["phone-1", 5], ["phone-2", 30], {"color": "red"}]
        assert [counter.do(Counter.increment, call_id="order-1") for _ in range(2)] == [1, 1]


def test_a_prefix_is_deleted_near_a_machine_and_with_keys_that_resemble_one(router):
    with router.machine("stock", Counter):
        keys = ["stock/items/.machine-id", "stock/items/a/.machines/b", "stock/items/.machine", "stock/items/{a}/b"]
        router.put_many(dict.fromkeys(keys, b"x"))
        assert router.delete_prefix("stock/items/") == len(keys)


@pytest.mark.parametrize(
    "script",
    [
        "echo 'a -1' | while read key value; do shardraft put $key -- $value; done",
        "shardraft put placeholder - </dev/null >/dev/null",
        "shardraft put k v; shardraft get k --json >k.json; shardraft get k --file k; shardraft put k --file k >>log",
        r"printf '\357\273\277key,value\r\ncaf\303\251,\342\202\254\r\n' | shardraft import -",
        r"""printf '%s\n' '{"key": "nul", "value": "a\u0000b"}' | shardraft import -""",
        r"mkdir site; printf '\377\376a\0' >site/a; printf 'caf\351' >site/b; shardraft import site --failed bad >log",
        """echo '{"header": {}, "kvs": [{"key": "YQ==", "value": "Yg==", "lease": 0}]}' | shardraft import -""",
        "shardraft put p/a b; for to in a.properties.jsonl a.properties/; do shardraft export $to --prefix p/; done",
    ],
)
def test_a_script_works(cluster, tmp_path, script):
    program = f'shardraft() {{ {shlex.join(SHARDRAFT)} "$@"; }}; {script}'
    environment = os.environ | {"SHARDRAFT_ENDPOINT": cluster.endpoints[0]}
    ran = subprocess.run(["sh", "-ec", program], cwd=tmp_path, env=environment, capture_output=True, check=False)
    assert ran.returncode == 0, ran.stderr
