"""Each public call of the async client, with the type of its result."""

from collections.abc import AsyncIterator
from datetime import timedelta
from typing import Any, assert_type

import shardraft
from shardraft.admin.health.verdict import Health
from shardraft.admin.members import ShardChange
from shardraft.admin.procedure import known_founding_id
from shardraft.admin.recover import RecoveryPlan
from shardraft.admin.splits import Reshaping, ShardSplit
from shardraft.admin.view import ClusterView
from shardraft.requests.clients import ClientsReply
from shardraft.requests.placement import HostReport
from shardraft.storage.backup_file import Backup, BackupFile
from shardraft_router import (
    TEXT,
    Admin,
    Bounded,
    Bucket,
    BucketChange,
    BucketItem,
    BucketPage,
    BucketReading,
    BucketReplica,
    BucketScan,
    BucketTransaction,
    BucketWatch,
    Causal,
    Change,
    ChangeMembersReply,
    Codec,
    CompactReply,
    Conflict,
    Contender,
    Delete,
    HostUnreachable,
    Item,
    Keep,
    LearnerAddress,
    Lease,
    Machine,
    Put,
    Reading,
    Registration,
    Replica,
    Router,
    Scan,
    ScanItem,
    ScanPage,
    Stale,
    StatusReply,
    Transaction,
    TransferReply,
    Watch,
    command,
    open_router,
    prepare_exit,
)


class Stock:
    count = 0

    @command
    def add(self, amount: int) -> int:
        self.count += amount
        return self.count


async def opening() -> None:
    assert_type(prepare_exit(), None)
    async with open_router("localhost:7400", timeout_seconds=5) as router:
        assert_type(await router.get("key"), bytes | None)
    async with shardraft.open_local("store") as local:
        assert_type(await local.get("key"), bytes | None)
    try:
        await router.put("key", b"value", if_absent=True)
    except shardraft.Conflict as error:
        assert_type(error, Conflict)


async def keys(router: Router) -> None:
    assert_type(await router.get("key"), bytes | None)
    assert_type(await router.get("key", default=b""), bytes)
    assert_type(await router.get("key", default=0.5), bytes | float)
    assert_type(await router.read("key", Bounded(1)), Reading)
    assert_type(await router.put("key", b"value", if_unchanged=await router.read("key"), ttl_seconds=1), int)
    assert_type(await router.put("key", b"value", if_unchanged=await router.read("key"), keep_ttl=True), int)
    assert_type(await router.delete("key", if_revision=7), int | None)
    assert_type(await router.keep("key", 10), None)
    assert_type(await router.add("key", 2), int)
    assert_type(await router.get_many(["key"]), dict[bytes, bytes])
    assert_type(await router.get_many(["key"], Stale(), revisions=True), dict[bytes, Item])
    assert_type(await router.put_many({"key": b"value"}), dict[bytes, int])
    assert_type(await router.delete_many(["key"]), int)
    assert_type(await router.delete_prefix("prefix/"), int)
    assert_type(await router.delete_prefix("prefix", partial=True), int)
    assert_type(await router.batch([Put("a", b""), Delete(b"b"), Keep(b"c", if_absent=True)]), tuple[int, ...])
    assert_type(await router.scan_page(prefix="prefix/", reverse=True, keys_only=True), ScanPage)
    assert_type(await router.count(prefix="prefix/"), int)
    assert_type(await router.children("prefix/"), list[bytes])
    assert_type(await router.transact(count), int)
    await router.put("key", "text")  # type: ignore[arg-type]
    await router.put("key", b"", ttl_seconds=timedelta(days=1), timeout_seconds=timedelta(seconds=1))
    await router.get("key", timeout=1)  # type: ignore[call-overload]


async def objects(router: Router) -> None:
    assert_type(router.scan(prefix="prefix/"), Scan)
    assert_type(router.scan(reverse=True, keys_only=True), Scan)
    assert_type(router.watch(prefix="prefix/"), Watch)
    assert_type(router.follow(key="key"), Watch)
    assert_type(router.bucket("prefix/"), Bucket[Any])
    assert_type(router.bucket("prefix/", TEXT), Bucket[str])
    assert_type(router.bucket("prefix/", Codec[int](str, int)), Bucket[int])
    assert_type(router.open_replica("prefix/"), Replica)
    assert_type(router.machine("stock", Stock), Machine[Stock])
    assert_type(router.lock("lock"), Lease)
    assert_type(router.election("election", name="me"), Lease)
    assert_type(await router.contenders("lock"), list[Contender])
    assert_type(router.register("key", b"value"), Registration)
    assert_type(router.causal(), Causal)
    assert_type(router.admin, Admin)


async def cluster(router: Router, causal: Causal) -> None:
    assert_type(router.prefer("localhost:7400"), None)
    assert_type(await router.status(), tuple[StatusReply | HostUnreachable, ...])
    assert_type(await router.status_of("localhost:7400"), StatusReply | HostUnreachable)
    assert_type(await router.learners(), tuple[LearnerAddress, ...])
    assert_type(await router.value_bytes_max(), int)
    assert_type(router.writes_retried, int)
    assert_type(causal.token, str)
    assert_type(causal.token_for("key"), str)


async def count(transaction: Transaction) -> int:
    assert_type(await transaction.get("key"), bytes | None)
    assert_type(await transaction.get("key", default=b""), bytes)
    assert_type(await transaction.get("key", default=0.5), bytes | float)
    assert_type(await transaction.get_many(["key"]), dict[bytes, bytes])
    assert_type(await transaction.read("key"), Reading)
    assert_type(await transaction.delete_prefix("prefix/"), int)
    assert_type(await transaction.delete_prefix("prefix", partial=True), int)
    assert_type(transaction.put("key", b"value", keep_ttl=True), None)
    assert_type(transaction.delete("key"), None)
    return 1


async def ranges(transaction: Transaction, names: BucketTransaction[str], numbers: Bucket[int]) -> None:
    assert_type(await transaction.add("key", 2), int)
    assert_type(await transaction.count(prefix="prefix/"), int)
    assert_type(await names.add("key", 2), int)
    assert_type(await names.count(prefix="prefix/"), int)
    assert_type(await transaction.scan(prefix="prefix/", limit=1, reverse=True), list[tuple[bytes, bytes]])
    assert_type([pair async for pair in transaction.scan(start="a", end="b")], list[tuple[bytes, bytes]])
    assert_type(transaction.bucket(numbers), BucketTransaction[int])
    assert_type(await names.scan(limit=1), list[tuple[str, str]])
    assert_type([pair async for pair in names.scan(prefix="a")], list[tuple[str, str]])
    assert_type(names.bucket(numbers), BucketTransaction[int])


async def scanning(scan: Scan) -> None:
    async with scan as entered:
        async for pair in entered:
            assert_type(pair, tuple[bytes, bytes])
    async for item in scan.items():
        assert_type(item, ScanItem)
    assert_type(scan.age_seconds, float | None)
    assert_type(await scan.aclose(), None)


async def watching(watch: Watch) -> None:
    async with watch as entered:
        async for change in entered:
            assert_type(change, Change)
    assert_type(await watch.next(1), Change | None)
    assert_type(watch.take(), list[Change])
    assert_type(watch.token, str)
    assert_type(watch.age_seconds, float | None)
    assert_type(await watch.aclose(), None)


async def locking(lease: Lease, registration: Registration) -> None:
    async with lease as held, registration as registered:
        assert_type(held, Lease)
        assert_type(registered, Registration)
    assert_type(await lease.acquire(), Lease)
    assert_type(await lease.put("key", b"value"), int)
    assert_type(await lease.put("key", b"value", keep_ttl=True), int)
    assert_type(await lease.batch([Put("key", b"value")]), tuple[int, ...])
    assert_type(await lease.transact(count), int)
    assert_type(lease.check(), None)
    assert_type((lease.fencing, lease.key, lease.seconds_left), tuple[int, bytes, float])
    assert_type(await lease.release(), None)
    assert_type(await lease.acquire_detached(), tuple[bytes, int])
    assert_type(await lease.find_detached(7), bytes | None)
    assert_type(await registration.start(), Registration)
    assert_type(registration.is_registered, bool)
    assert_type(await registration.update(b"ready", timeout_seconds=1), None)
    assert_type(await registration.aclose(), None)


async def replicas(replica: Replica, names: BucketReplica[str]) -> None:
    async with replica as opened, names as opened_names:
        assert_type(opened, Replica)
        assert_type(opened_names, BucketReplica[str])
    assert_type(await replica.open(), Replica)
    assert_type(await replica.get("key"), bytes | None)
    assert_type(await replica.get("key", default=b""), bytes)
    assert_type(await replica.get("key", default=0.5), bytes | float)
    assert_type(await replica.read("key"), Reading)
    assert_type(await replica.get_many(["key"]), dict[bytes, bytes])
    assert_type(await replica.get_all(), dict[bytes, bytes])
    assert_type(await replica.scan(prefix="prefix/", limit=1, reverse=True), list[tuple[bytes, bytes]])
    assert_type(await replica.wait_for_change(replica.version), bool)
    assert_type((replica.age_seconds, replica.size_bytes), tuple[float | None, int])
    assert_type(await replica.aclose(), None)
    assert_type(await names.open(), BucketReplica[str])
    assert_type(await names.get("key"), str | None)
    assert_type(await names.get("key", default=""), str)
    assert_type(await names.get("key", default=0.5), str | float)
    assert_type(await names.read("key"), BucketReading[str])
    assert_type(await names.get_many(["key"]), dict[str, str])
    assert_type(await names.get_all(), dict[str, str])
    assert_type(await names.scan(start="a"), list[tuple[str, str]])
    assert_type(await names.wait_for_change(names.version), bool)
    assert_type((names.age_seconds, names.size_bytes), tuple[float | None, int])
    assert_type(await names.aclose(), None)


async def machines(machine: Machine[Stock]) -> None:
    async with machine as opened:
        assert_type(opened, Machine[Stock])
    assert_type(await machine.open(), Machine[Stock])
    assert_type(await machine.do(Stock.add, 1), int)
    assert_type(await machine.do(Stock.add, 1, call_id="order-7"), int)
    assert_type(await machine.do(Stock.add, amount=1), int)
    assert_type(await machine.query(lambda stock: stock.count), int)
    assert_type(await machine.wait_for(lambda stock: stock.count > 1), bool)
    assert_type(await machine.snapshot(), None)
    assert_type(await machine.aclose(), None)


async def buckets(bucket: Bucket[str]) -> None:
    assert_type(await bucket.get("key"), str | None)
    assert_type(await bucket.get("key", default=""), str)
    assert_type(await bucket.get("key", default=0.5), str | float)
    assert_type(await bucket.read("key"), BucketReading[str])
    assert_type(await bucket.get_many(["key"]), dict[str, str])
    assert_type(await bucket.put("key", "value", if_unchanged=await bucket.read("key")), int)
    assert_type(await bucket.put("key", "value", if_unchanged=await bucket.read("key"), keep_ttl=False), int)
    assert_type(await bucket.put_many({"key": "value"}), dict[str, int])
    assert_type(await bucket.delete("key"), int | None)
    assert_type(await bucket.delete_many(["key"]), int)
    assert_type(await bucket.delete_prefix(""), int)
    assert_type(await bucket.delete_prefix("prefix", partial=True), int)
    assert_type(await bucket.keep("key", 10), None)
    assert_type(await bucket.add("key"), int)
    assert_type(await bucket.scan_page(reverse=True), BucketPage[str])
    assert_type(await bucket.count(), int)
    assert_type(await bucket.children(), list[str])
    assert_type(await bucket.transact(rename), int)
    assert_type(bucket.scan(), BucketScan[str])
    assert_type(bucket.scan(reverse=True, keys_only=True), BucketScan[str])
    assert_type(bucket.watch(), BucketWatch[str])
    assert_type(bucket.follow(), BucketWatch[str])
    assert_type(bucket.open_replica(), BucketReplica[str])
    assert_type(bucket.raw_key("key"), bytes)
    await bucket.put("key", 7)  # type: ignore[arg-type]


async def rename(transaction: BucketTransaction[str]) -> int:
    assert_type(await transaction.get("key"), str | None)
    assert_type(await transaction.get("key", default=""), str)
    assert_type(await transaction.get("key", default=0.5), str | float)
    assert_type(await transaction.get_many(["key"]), dict[str, str])
    assert_type(await transaction.read("key"), BucketReading[str])
    assert_type(await transaction.delete_prefix("prefix/"), int)
    assert_type(await transaction.delete_prefix("prefix", partial=True), int)
    assert_type(transaction.put("key", "value", keep_ttl=False), None)
    assert_type(transaction.delete("key"), None)
    return 1


async def bucket_streams(scan: BucketScan[str], watch: BucketWatch[str]) -> None:
    async with scan as pairs, watch as changes:
        async for pair in pairs:
            assert_type(pair, tuple[str, str])
        async for change in changes:
            assert_type(change.value, str | None)
    assert_type(scan.items(), AsyncIterator[BucketItem[str]])
    assert_type(scan.age_seconds, float | None)
    assert_type(await scan.aclose(), None)
    assert_type(await watch.next(), BucketChange[str] | None)
    assert_type(watch.take(), list[BucketChange[str]])
    assert_type(watch.token, str)
    assert_type(watch.age_seconds, float | None)
    assert_type(await watch.aclose(), None)


async def administering(admin: Admin, file: BackupFile) -> None:
    assert_type(await admin.view(), ClusterView)
    assert_type(await admin.health(can_stop=1), Health)
    assert_type(await admin.clients(limit=5), tuple[ClientsReply | HostUnreachable, ...])
    assert_type(await admin.survey(), tuple[HostReport, ...])
    assert_type(await admin.shard_of("key"), int)
    assert_type(await admin.transfer(1, 2), TransferReply)
    assert_type(await admin.compact(1, 2), CompactReply)
    assert_type(await admin.addresses(), dict[int, str])
    assert_type(await admin.set_address(1, "localhost:7400"), tuple[HostUnreachable, ...])
    assert_type(await admin.hold_level(None), tuple[HostUnreachable, ...])
    assert_type(await admin.change_members(1, add=4), ChangeMembersReply)
    assert_type(await admin.add_host(4), tuple[ShardChange, ...])
    assert_type(await admin.remove_host(4), tuple[ShardChange, ...])
    assert_type(await admin.replace_host(3, by=4), tuple[ShardChange, ...])
    assert_type(await admin.drain(1), None)
    assert_type(await admin.away(1, 60), None)
    assert_type(await admin.expect_learners([101]), None)
    assert_type(await admin.expect_archive(300), None)
    assert_type(await admin.switch_planner(on=True), None)
    assert_type(await admin.split(1), ShardSplit)
    assert_type(await admin.reshape(), Reshaping)
    assert_type(await admin.backup(file), Backup)
    assert_type(await admin.run(known_founding_id), bytes)
    assert_type(await admin.recover([3]), RecoveryPlan)
