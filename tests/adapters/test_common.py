"""The adapters' keys, URLs and outages. The other files here need the frameworks: ``make test-adapters``."""

import threading

import pytest

from shardraft_router import InvalidArgument, Unavailable
from shardraft_router.adapters import outages
from shardraft_router.adapters.common import SEGMENT_BYTES_MAX, parse_url, segment, shared_router
from shardraft_router.core.limits import RouterLimits
from tests.eventually import eventually
from tests.stages.adapters.conftest import AWKWARD_KEYS


def test_segments_are_distinct_short_and_free_of_tags_and_separators():
    names = {*AWKWARD_KEYS, *map(segment, AWKWARD_KEYS), "\ud800"}
    segments = set(map(segment, names))
    assert len(segments) == len(names)
    assert max(len(each.encode()) for each in segments) == SEGMENT_BYTES_MAX
    assert not set("".join(segments)) & set("{}/")
    assert len("key-value") + 3 * (1 + SEGMENT_BYTES_MAX) <= RouterLimits().key_bytes_max


def test_a_url_gives_endpoints_and_a_prefix():
    assert parse_url("shardraft://a:1,[::1]:2/0", "x") == ("a:1,[::1]:2", "x/0/")
    assert parse_url("a:1/", "x") == ("a:1", "x/default/")
    assert parse_url("shardraft:///a/b/", "x") == (None, "x/a%2Fb/")
    assert parse_url(None, "x") == (None, "x/default/")


@pytest.mark.parametrize("url", ["redis://a:1/0", "shardraft://:secret@a:1", "shardraft://a:1/0?password=secret"])
def test_settings_left_over_from_redis_are_refused_without_showing_a_password(url):
    with pytest.raises(InvalidArgument, match="must look like shardraft://") as caught:
        parse_url(url, "x")
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize("url", ["shardraft://a/cache,b/cache", "a:1/cache;b:1/cache", "shardraft://a/,b:secret"])
def test_hosts_after_the_namespace_are_refused(url):
    with pytest.raises(InvalidArgument, match="list all hosts first, as in shardraft://HOST:PORT,HOST") as caught:
        parse_url(url, "x")
    assert "secret" not in str(caught.value)
    assert parse_url("shardraft://a,b/cache", "x")[1] == parse_url("shardraft://b,a/cache", "x")[1] == "x/cache/"


def test_every_option_of_a_router_is_accepted_and_equal_options_share_one():
    def router(name):
        return shared_router("127.0.0.1:1", {"client_name": name, "tunnel_headers": {"Authorization": "secret"}})

    assert router("shop") is router("shop") is not router("blog")
    assert "secret" not in repr(router("shop")) + repr(router("shop").bucket("x/"))


def test_an_unknown_option_is_named():
    with pytest.raises(InvalidArgument, match="pool_class"):
        shared_router(None, {"pool_class": []})


def test_a_later_outage_is_logged_although_the_call_that_failed_first_was_never_repeated(caplog, monkeypatch):
    def fail(call):
        outage.failed(call, Unavailable(f"{call} failed"), lambda: None)
        eventually(lambda: not outage.is_active)
        return f"{call} failed" in caplog.text

    outage = outages.Outage()
    assert fail("clear")
    outage.succeeded("get")
    assert not fail("set"), "this is the same outage, in which only reads succeed"
    monkeypatch.setattr(outages, "SEPARATE_OUTAGE_SECONDS", 0)
    assert fail("get")


def test_no_recovery_is_logged_while_calls_are_still_skipped(caplog):
    caplog.set_level("INFO", "shardraft_router")
    outage, answered = outages.Outage(), threading.Event()
    outage.failed("set", Unavailable("set failed"), answered.wait)
    outage.succeeded("set")
    answered.set()
    assert "works again" not in caplog.text
    eventually(lambda: not outage.is_active)
    outage.succeeded("set")
    assert "works again" in caplog.text
