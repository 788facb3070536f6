"""Watches with ``follow=true``: listings, the ids that start one, and the limits that they keep."""

from __future__ import annotations

import json
import subprocess
from contextlib import ExitStack
from http.client import HTTPResponse
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from shardraft import testing
from shardraft.errors import NotWhole
from shardraft.gateway import Gateway, GatewayLimits, events
from shardraft.gateway.following import FIRST_LISTING, LATER_LISTING
from shardraft.testing import BlockingCluster
from shardraft_router.blocking import Delete, Put, open_router
from shardraft_router.runtime.paged_listing import PAGES_AT_ONCE_MAX, PagedListing
from shardraft_router.runtime.whole_listing import WholeListing
from tests.dev_cluster import SHARDRAFT, dev_cluster
from tests.eventually import eventually
from tests.gateway.access import add_token, bearer, revoke
from tests.gateway.calling import Caller, head, served
from tests.gateway.test_streams import next_event

MIB = 1 << 20


def following(prefix: str) -> str:
    return f"/v1/watch?prefix={prefix}&follow=true"


def fill(cluster: BlockingCluster, items: dict[str, str]) -> dict[str, str]:
    with open_router(cluster.endpoints, timeout_seconds=60) as router:
        router.put_many({key: value.encode() for key, value in items.items()})
    return items


def read_listing(stream: HTTPResponse, expected_id: str = FIRST_LISTING) -> tuple[dict[str, str], str]:
    """Return the keys and values of the next listing, and the id of its end."""
    event = next_event(stream)
    if event["event"] == "ready":  # The gateway learns only from its first poll that a position is lost.
        event = next_event(stream)
    assert (event["event"], event["id"]) == ("reset", expected_id), event
    copy: dict[str, str] = {}
    while (event := next_event(stream))["event"] != "listed":
        assert (event["event"], event["id"], event["key"] in copy) == ("put", expected_id, False)
        copy[event["key"]] = event["value"]
    return copy, event["id"]


def listing_of(call: Caller, path: str, expected_id: str = FIRST_LISTING, **headers: str) -> tuple[dict[str, str], str]:
    with call.open("GET", path, **headers) as stream:
        return read_listing(stream, expected_id)


def test_the_keys_precede_the_changes_and_the_end_of_the_listing_resumes(
    cluster: BlockingCluster, call: Caller
) -> None:
    items = fill(cluster, {f"first/{number}": str(number) for number in range(10)})
    with call.open("GET", following("first/")) as stream:
        copy, position = read_listing(stream)
        call("DELETE", "/v1/kv/first/0")
        assert (copy, next_event(stream)["event"]) == (items, "delete")
    with call.open("GET", following("first/"), last_event_id=position) as stream:
        assert [next_event(stream)["event"] for _ in range(2)] == ["ready", "delete"]
    assert listing_of(call, "/v1/watch/first/1?follow")[0] == {"first/1": "1"}
    assert listing_of(call, following("first/nothing"))[0] == {}
    assert call("HEAD", following("first/")).status == 200


def test_the_id_is_the_last_line_of_every_event(call: Caller) -> None:
    call("PUT", "/v1/kv/last-line", b"1")
    with call.open("GET", "/v1/watch/last-line?follow") as stream:
        seen = [next_event(stream) for _ in range(3)]
        call("DELETE", "/v1/kv/last-line")
        seen.append(next_event(stream))
    assert [list(event)[:3] for event in seen] == [["event", "data", "id"]] * 4


@pytest.mark.parametrize("event_id", [FIRST_LISTING, LATER_LISTING])
def test_an_id_from_the_middle_of_a_listing_starts_a_new_one(call: Caller, event_id: str) -> None:
    call("PUT", "/v1/kv/middle/a", b"1")
    assert listing_of(call, following("middle/"), event_id, last_event_id=event_id)[0] == {"middle/a": "1"}


def test_a_token_from_the_middle_of_a_routers_listing_counts_as_compacted(
    cluster: BlockingCluster, call: Caller
) -> None:
    items = fill(cluster, {"midway/a": "1", "midway/b": "2"})
    with open_router(cluster.endpoints, timeout_seconds=60) as router, router.follow(prefix="midway/") as changes:
        token = changes.take()[0].token
    assert listing_of(call, following("midway/"), LATER_LISTING, last_event_id=token)[0] == items
    with call.open("GET", f"/v1/watch?prefix=midway/&token={token}") as stream:
        assert (stream.status, next_event(stream)["code"]) == (200, "compacted")


def test_a_mistaken_request_gets_400_and_no_listing(call: Caller) -> None:
    position = listing_of(call, following("mistaken/"))[1]
    for path, said in (
        (following("other/") + f"&token={position}", "other keys"),
        (following("mistaken/") + f"&token={position[:-3]}", "not the token"),
        (following("k" * 481), "at most 480"),
        ("/v1/watch?prefix=mistaken/&policy=stale", "follow=true"),
    ):
        assert said in call("GET", path).problem(400)["detail"]


def test_a_follower_needs_the_grant_and_ends_with_its_access_token(cluster: BlockingCluster, tmp_path: Path) -> None:
    file = tmp_path / "tokens.json"
    headers = bearer(add_token(file, "reader", "read:granted/"))
    fill(cluster, {"granted/a": "1", "granted-not": "2"})
    with served(Gateway(cluster.endpoints, tokens=file)) as call:
        call("GET", following("granted/")).problem(401)
        call("GET", following("granted"), **headers).problem(403)
        with call.open("GET", following("granted/"), **headers) as stream:
            assert read_listing(stream)[0] == {"granted/a": "1"}
            revoke(file, "reader")
            assert stream.read() == b""


def test_followers_share_the_event_of_a_change(call: Caller, monkeypatch: pytest.MonkeyPatch) -> None:
    encoded, encode = [], events.encode_key_event
    monkeypatch.setattr(events, "encode_key_event", lambda *fields: encoded.append(fields) or encode(*fields))
    with ExitStack() as stack:
        streams = [stack.enter_context(call.open("GET", following("followed-together/"))) for _ in range(4)]
        assert [read_listing(stream)[0] for stream in streams] == [{}] * 4

        def is_encoded_once() -> bool:
            encoded.clear()
            revision = call("PUT", "/v1/kv/followed-together/a", b"1").json["revision"]
            assert [next_event(stream)["revision"] for stream in streams] == [revision] * 4
            return len(encoded) == 1

        eventually(is_encoded_once)


@pytest.mark.slow
@pytest.mark.parametrize("head_bytes_max", [32 << 10, 512])
def test_writes_during_a_listing_without_a_cut_are_neither_repeated_nor_skipped(
    cluster: BlockingCluster, monkeypatch: pytest.MonkeyPatch, head_bytes_max: int
) -> None:
    """With the small limit, the position after the listing is too long for a request's header."""
    prefix = f"busy{head_bytes_max}/".ljust(150, "-")
    keys = list(fill(cluster, {f"{prefix}{number}": "0" for number in range(5000)}))
    read, rounds = PagedListing.read, []

    async def write_and_read(listing: PagedListing) -> Any:
        rounds.append(str(len(rounds) + 1))
        await gateway.router.put_many(dict.fromkeys(keys[::50], rounds[-1].encode()))
        return await read(listing)

    monkeypatch.setattr(PagedListing, "read", write_and_read)
    gateway = Gateway(cluster.endpoints, limits=GatewayLimits(head_bytes_max=head_bytes_max), takes_plain=True)
    with served(gateway) as call, call.open("GET", following(prefix) + "&whole=false") as stream:
        copy, position = read_listing(stream)
        ids, expected = [position], dict.fromkeys(keys, "0") | dict.fromkeys(keys[::50], rounds[-1])
        while copy != expected:
            event = next_event(stream)
            assert int(event["value"]) == int(copy[event["key"]]) + 1
            copy[event["key"]] = event["value"]
            ids.append(event["id"])
    assert len(ids) > 1
    assert (position == LATER_LISTING) == (head_bytes_max == 512)
    assert max(map(len, ids)) <= head_bytes_max * 3 // 4


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["cut/", "{cut}/"])
def test_a_listing_is_of_one_moment_and_the_writes_during_it_follow(
    cluster: BlockingCluster, monkeypatch: pytest.MonkeyPatch, prefix: str
) -> None:
    items = fill(cluster, {f"{prefix}{number:04}": "0" * 200 for number in range(5000)})
    keys, read, reads = list(items), WholeListing.read, []

    async def read_and_write(listing: WholeListing) -> Any:
        reads.append(await read(listing))
        if len(reads) == 1:
            await gateway.router.batch([Put(keys[0], b"1"), Delete(keys[-1]), Put(f"{prefix}new", b"1")])
            await gateway.router.put_many(dict.fromkeys(keys[2000:-1], b"1"))
        return reads[-1]

    monkeypatch.setattr(WholeListing, "read", read_and_write)
    gateway = Gateway(cluster.endpoints, timeout_seconds=60, takes_plain=True)
    with served(gateway) as call, call.open("GET", following(prefix)) as stream:
        assert read_listing(stream)[0] == items
        changed = [keys[0], *keys[2000:], f"{prefix}new"]
        assert sorted(next_event(stream)["key"] for _ in changed) == changed
    assert len(reads) > 1


@pytest.mark.slow
def test_a_listing_that_has_lost_its_pins_starts_again(
    cluster: BlockingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    items = fill(cluster, {f"lost/{number:04}": "0" * 200 for number in range(5000)})
    read, sent, failures = WholeListing.read, [], [NotWhole("the pins have overflowed")]

    async def read_or_fail(listing: WholeListing) -> Any:
        if sent and failures:
            raise failures.pop()
        sent.append(await read(listing))
        return sent[-1]

    monkeypatch.setattr(WholeListing, "read", read_or_fail)
    with served(Gateway(cluster.endpoints, takes_plain=True)) as call, call.open("GET", following("lost/")) as stream:
        for _ in range(1 + len(sent[0])):  # The first listing's reset and keys.
            next_event(stream)
        assert read_listing(stream)[0] == items
    assert not failures


@pytest.mark.slow
def test_a_caller_that_is_slower_than_plain_writes_gets_a_whole_listing(monkeypatch: pytest.MonkeyPatch) -> None:
    keys, read, has_writer = [f"busy/{number:02}" for number in range(40)], WholeListing.read, True
    accounts, transfers = [f"{key}/account" for key in keys], count(1)

    async def read_slowly(listing: WholeListing) -> Any:
        listed = await read(listing)
        if has_writer and listed:
            balance = b"%d" % next(transfers)
            await gateway.router.batch([Put(key, balance) for key in accounts])
            for _ in range(3):  # Replace far more than the past and the pins can keep.
                await gateway.router.put_many(dict.fromkeys(keys, b"x" * 100_000))
        return listed

    monkeypatch.setattr(WholeListing, "read", read_slowly)
    limits = {"past_bytes_max": 200_000, "pins_bytes_max": 200_000, "page_bytes_max": 500_000}
    with testing.cluster(hosts=1, config={"limits": limits | {"value_bytes_max": 100_000}}) as own:
        fill(own, dict.fromkeys(keys, "x" * 100_000) | dict.fromkeys(accounts, "0"))
        gateway = Gateway(own.endpoints, timeout_seconds=60, takes_plain=True)
        with served(gateway) as call, call.open("GET", following("busy/")) as stream:
            copies: list[dict[str, str]] = []
            while (event := next_event(stream))["event"] != "listed":
                if event["event"] == "reset":
                    copies.append({})
                    assert len(copies) < 5
                else:
                    copies[-1][event["key"]] = event["value"]
            has_writer = False
            assert (event["id"], sorted(copies[-1])) == (LATER_LISTING, sorted(keys + accounts))
            assert len({copies[-1][key] for key in accounts}) == 1
            while (event := next_event(stream))["event"] != "listed" or event["id"] == LATER_LISTING:
                assert event["id"] == LATER_LISTING
            fill(own, {"busy/new": "1"})
            assert next_event(stream)["key"] == "busy/new"


@pytest.mark.slow
@pytest.mark.parametrize("whole", ["true", "false"])
def test_stalled_followers_stay_within_the_limits_and_delay_no_small_listing(
    cluster: BlockingCluster, whole: str
) -> None:
    items = fill(cluster, {f"large/{number}": "x" * 500_000 for number in range(40)})
    small = fill(cluster, {"small/a": "1"})
    gateway = Gateway(cluster.endpoints, limits=GatewayLimits(held_bytes_max=5 * MIB, listings_max=1), takes_plain=True)
    request = head("GET", following("large/") + f"&timeout=60&whole={whole}")
    with served(gateway) as call, call.connect(request) as stalled:
        eventually(lambda: gateway.usage.held_bytes > 0)
        with call.connect(request) as waiting, HTTPResponse(waiting) as stream:
            assert listing_of(call, following("small/") + "&timeout=60")[0] == small
            assert gateway.usage.held_bytes <= 5 * MIB
            stalled.close()
            stream.begin()
            assert read_listing(stream)[0] == items
        eventually(lambda: gateway.usage.held_bytes == 0)


@pytest.mark.slow
def test_the_page_that_a_whole_listing_reads_ahead_counts_against_the_limit(
    cluster: BlockingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    items = fill(cluster, {f"ahead/{number:04}": "x" * 1000 for number in range(5000)})
    gateway, read, held, sent = Gateway(cluster.endpoints, takes_plain=True), WholeListing.read, [], []

    async def read_and_record(listing: WholeListing) -> Any:
        held.append(gateway.usage.held_bytes)
        listed = await read(listing)
        sent.append(sum(len(value) for _, value, _ in listed))
        return listed

    monkeypatch.setattr(WholeListing, "read", read_and_record)
    with served(gateway) as call:
        assert listing_of(call, following("ahead/"))[0] == items
    assert max(held) >= 2 * max(sent[:-1]) > 0


@pytest.mark.slow
def test_a_page_above_the_memory_limit_is_still_sent(cluster: BlockingCluster) -> None:
    items = fill(cluster, {f"above/{number}": "x" * 30_000 for number in range(10)})
    with served(Gateway(cluster.endpoints, limits=GatewayLimits(held_bytes_max=40_000), takes_plain=True)) as call:
        assert listing_of(call, following("above/"))[0] == items


@pytest.mark.slow
@pytest.mark.parametrize("partitioning", ["hash", "range"])
def test_a_listing_covers_many_shards(partitioning: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    advance, widths = PagedListing.advance, []
    monkeypatch.setattr(
        PagedListing, "advance", lambda listing, size: widths.append(len(listing._last_read)) or advance(listing, size)
    )
    with (
        testing.cluster(hosts=1, shards=20, partitioning=partitioning) as own,
        served(Gateway(own.endpoints, takes_plain=True)) as call,
    ):
        items = fill(own, {f"{letter}/{number}": "1" for letter in "0Amz" for number in range(30)})
        assert listing_of(call, following(""))[0] == items
        assert listing_of(call, following("") + "&whole=false")[0] == items
        assert max(widths) == PAGES_AT_ONCE_MAX
        assert listing_of(call, following("m/"))[0] == {key: "1" for key in items if key.startswith("m/")}


@pytest.mark.slow
def test_a_compacted_id_starts_a_new_listing() -> None:
    with testing.cluster(hosts=1, shards=1) as own:
        fill(own, {"config/gone": "1"})
        with served(Gateway(own.endpoints, takes_plain=True)) as call:
            position = listing_of(call, following("config/"))[1]
        own.restart(1)  # The host forgets the watch, for which it would keep the history.
        with open_router(own.endpoints, timeout_seconds=60) as router:
            router.delete("config/gone")
            router.put("config/new", b"2")
            router.admin.compact(router.admin.view().shards[0].shard, 1)
        with served(Gateway(own.endpoints, takes_plain=True)) as call:
            with call.open("GET", f"/v1/watch?prefix=config/&token={position}") as stream:
                assert (next_event(stream)["event"], next_event(stream)["code"]) == ("ready", "compacted")
            copy, _ = listing_of(call, following("config/"), LATER_LISTING, last_event_id=position)
            assert copy == {"config/new": "2"}


@pytest.mark.slow
def test_a_recovery_starts_a_new_listing_in_an_open_stream_and_for_an_earlier_id() -> None:
    with (
        testing.cluster(hosts=3, shards=1) as own,
        served(Gateway(own.endpoints, timeout_seconds=60, takes_plain=True)) as call,
    ):
        with call.open("GET", following("config/")) as stream:
            position = read_listing(stream)[1]
            own.kill(2)
            own.kill(3)
            subprocess.run([*SHARDRAFT, "recover", "--lost", "2,3", "--endpoint", own.endpoint_of(1)], check=True)
            assert read_listing(stream, LATER_LISTING)[0] == {}
            call("PUT", "/v1/kv/config/after", b"1")
            assert next_event(stream)["key"] == "config/after"
        assert listing_of(call, following("config/"), LATER_LISTING, last_event_id=position)[0] == {"config/after": "1"}


@pytest.mark.nightly
@pytest.mark.slow
def test_an_id_from_before_a_restore_starts_a_new_listing(tmp_path: Path) -> None:
    backup, restored = tmp_path / "backup", tmp_path / "restored"
    with testing.cluster(hosts=1, shards=1) as own, served(Gateway(own.endpoints, takes_plain=True)) as call:
        saved = fill(own, {"config/saved": "1"})
        subprocess.run([*SHARDRAFT, "backup", backup, "--endpoint", own.endpoint], check=True)
        fill(own, {"config/lost": "2"})
        position = listing_of(call, following("config/"))[1]
    subprocess.run([*SHARDRAFT, "restore", backup, "--data-dir", restored], check=True)
    with (
        dev_cluster(tmp_path, "--data-dir", str(restored)) as running,
        served(Gateway(running.endpoints, takes_plain=True)) as call,
    ):
        assert listing_of(call, following("config/"), LATER_LISTING, last_event_id=position)[0] == saved


@pytest.mark.slow
def test_only_a_first_listing_may_be_stale_during_an_outage() -> None:
    with testing.cluster(hosts=1, shards=2, learners=1) as own:
        items = fill(own, {"config/a": "1", "config/b": "2"})
        learner, path = own.endpoint_of(max(own.pids)), following("config/") + "&policy=stale"
        with served(Gateway(learner, near=learner, takes_plain=True)) as call:
            assert listing_of(call, following("config/"))[0] == items
        own.kill(1)
        with served(Gateway(learner, near=learner, limits=GatewayLimits(listings_max=1), takes_plain=True)) as call:
            call("GET", following("config/") + "&timeout=0.2").problem(503)
            refusal = call("GET", path + "&timeout=0.2", last_event_id=LATER_LISTING).body.decode().splitlines()
            assert (refusal[0], refusal[-2]) == ("event: error", f"id: {LATER_LISTING}")
            assert json.loads(refusal[2].removeprefix("data: "))["status"] == 503
            # A caller that waits for a current listing must not occupy the only slot.
            with call.connect(head("GET", following("config/") + "&timeout=60")):
                assert listing_of(call, path, last_event_id=FIRST_LISTING)[0] == items
            with call.open("GET", path) as stream:
                assert read_listing(stream)[0] == items
                own.restart(1)
                fill(own, {"config/a": "3"})
                assert next_event(stream)["value"] == "3"
