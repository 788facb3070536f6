"""Scans and listings that need several pages at one cut, and the error when that is impossible."""

import gc
import json

import attrs
import pytest

from shardraft import testing
from shardraft.cli.main import run
from shardraft.gateway import Gateway
from shardraft_router import Scan, children
from shardraft_router.blocking import Delete, NotWhole, Put, open_router
from shardraft_router.core.cuts.read_cut import ReadCut
from shardraft_router.core.cuts.renewals import PinRenewals
from tests.eventually import eventually
from tests.gateway.calling import served

pytestmark = pytest.mark.slow

KEYS = [b"long/%02d" % number for number in range(40)]
PINS_BYTES_MAX = 1 << 20
TIMEOUTS_SECONDS = (1, 5, 30)
"""A read that cannot be whole lasts until its timeout. On a busy machine, a short one may end before any reply."""


@pytest.fixture(scope="module")
def hosts():
    with testing.cluster(
        hosts=1, config={"limits": {"pins_bytes_max": PINS_BYTES_MAX, "past_bytes_max": PINS_BYTES_MAX}}
    ) as running:
        yield running


@pytest.fixture
def router(hosts):
    """A router whose scans return their first rows long before they have read the last."""
    with open_router(hosts.endpoints, timeout_seconds=60) as opened:
        opened.put_many(dict.fromkeys(KEYS, b"old"))
        core = opened._find()[1]._core
        core.limits = attrs.evolve(core.limits, page_entries_max=3, whole_rows_max=2)
        yield opened


@pytest.mark.parametrize(("whole", "last"), [(True, b"old"), (False, b"new")])
def test_only_a_whole_scan_omits_a_batch_of_its_own_loop(router, whole, last):
    with router.scan(prefix="long/", whole=whole) as scan:
        next(scan)
        router.batch([Put(KEYS[0], b"new"), Put(KEYS[-1], b"new")])
        assert dict(scan)[KEYS[-1]] == last


@pytest.mark.replaces_code
@pytest.mark.parametrize("end", [list, lambda scan: scan.close(), lambda scan: None], ids=["read", "close", "drop"])
def test_pins_are_renewed_between_calls_until_the_scan_ends(router, monkeypatch, end):
    renewals, renew = [], PinRenewals.renew
    monkeypatch.setattr("shardraft_router.core.cuts.renewals.PIN_RENEWAL_US", 10_000)
    monkeypatch.setattr("shardraft_router.scan.PIN_RENEWAL_US", 10_000)
    monkeypatch.setattr(PinRenewals, "renew", lambda *arguments: renewals.append(arguments[0]) or renew(*arguments))
    scan = router.scan(prefix="long/")
    next(scan)
    eventually(lambda: len(renewals) > 3)
    end(scan)
    del scan
    gc.collect()
    eventually(lambda: renewals[0]._is_closed and router._find()[0]._background is None)


def test_each_page_postpones_the_background_thread(router):
    driver = router._find()[0]
    due_times = {due_us for _ in router.scan(prefix="long/") for due_us in driver._needed_us.values()}
    assert len(due_times) > 1


def overflow_pins(router):
    router.batch([Put(key, b"new") for key in KEYS[-8:]])


def test_a_scan_whose_pins_overflow_fails_and_its_advice_works(router):
    def scan_and_overflow(**options):
        router.put_many(dict.fromkeys(KEYS[-8:], bytes(PINS_BYTES_MAX // 2)))
        scan = router.scan(prefix="long/", **options)
        first = next(scan)
        overflow_pins(router)
        return [first, *scan]

    with pytest.raises(NotWhole, match=r"pins_bytes_max.*whole=False$"):
        scan_and_overflow()
    assert [key for key, _ in scan_and_overflow(whole=False)] == KEYS


@pytest.fixture
def between_scans(monkeypatch):
    """A list of actions. ``children`` runs and removes the first one after each of its scans, which are short."""
    actions, close = [], Scan.aclose

    async def close_and_act(scan):
        await close(scan)
        if actions:
            scan._driver.outside(actions.pop(0))

    monkeypatch.setattr(Scan, "aclose", close_and_act)
    monkeypatch.setattr(children, "SCAN_KEYS_MIN", 2)
    monkeypatch.setattr(children, "SCAN_KEYS_MAX", 8)
    return actions


@pytest.mark.parametrize("whole", [True, False])
def test_the_scans_of_children_share_a_cut(router, between_scans, whole):
    between_scans.append(lambda: router.batch([Delete(KEYS[0]), Delete(KEYS[-1])]))
    assert router.children("long/", whole=whole) == (KEYS if whole else KEYS[:-1])


def test_children_starts_again_a_few_times_if_it_loses_its_cut(router, between_scans):
    def lose_cut():
        raise NotWhole("the pin is lost")

    between_scans += [lose_cut] * (2 * children.STARTS_MAX - 1)
    with pytest.raises(NotWhole):
        router.children("long/")
    assert len(between_scans) == children.STARTS_MAX - 1
    assert router.children("long/") == KEYS


@pytest.fixture
def without_agreement(router, monkeypatch):
    monkeypatch.setattr(ReadCut, "add_round", lambda *_: "the replicas disagree")


@pytest.mark.replaces_code
@pytest.mark.parametrize("arguments", [["scan"], ["scan", "--count"], ["ls"], ["watch", "--follow", "--limit=1"]])
def test_a_command_names_its_own_option(hosts, without_agreement, capsys, arguments):
    line = [*arguments, "long/", "--endpoint", hosts.endpoint]
    for seconds in TIMEOUTS_SECONDS:
        assert run([*line, f"--timeout={seconds}"]) == 3
        if "the replicas disagree" in (errors := capsys.readouterr().err):
            break
    option = errors.split()[-1]
    assert (option, run([*line, "--timeout=60", option])) == ("--no-whole", 0)


@pytest.mark.replaces_code
@pytest.mark.parametrize("path", ["/v1/kv", "/v1/count", "/v1/children"])
def test_http_names_its_own_parameter(hosts, without_agreement, path):
    for seconds in TIMEOUTS_SECONDS:
        with served(Gateway(hosts.endpoints, timeout_seconds=seconds, takes_plain=True)) as call:
            problem = call("GET", f"{path}?prefix=long/").problem(503)
            assert call("GET", f"{path}?prefix=long/&timeout=60&whole=false").status == 200
        if "the replicas disagree" in problem["detail"]:
            break
    assert (problem["code"], problem["detail"].split()[-1]) == ("not_whole", "whole=false")


def test_the_watch_command_marks_the_end_of_a_group_and_resumes_inside_one(hosts, router, capsys):
    def records(*arguments):
        assert run(["watch", "long/", "--json", "--endpoint", hosts.endpoint, "--timeout=60", *arguments]) == 0
        output, errors = capsys.readouterr()
        return list(map(json.loads, output.splitlines())), errors.split()[-1]

    listing, token = records("--follow", f"--limit={len(KEYS)}")
    assert [record["more"] for record in listing] == [True] * (len(KEYS) - 1) + [False]
    router.batch([Put(key, b"new") for key in KEYS[:10]])
    first, token = records("--token", token, "--limit=3")
    rest, _ = records("--token", token, "--limit=7")
    assert [record["more"] for record in first + rest] == [True] * 9 + [False]
    assert sorted(record["key"].encode() for record in first + rest) == KEYS[:10]


def test_a_bucket_waits_for_a_whole_group(router):
    bucket = router.bucket("long/")
    with bucket.watch() as changes:
        assert changes.take(timeout_seconds=0) == []
        router.batch([Put(key, b"1") for key in KEYS])
        assert [change.value for change in changes.take(timeout_seconds=60)] == [1] * len(KEYS)
