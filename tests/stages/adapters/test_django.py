"""The cache backend in the real Django."""

import asyncio
import json
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import anyio
import httpx
import pytest
from django.core.exceptions import ImproperlyConfigured

from shardraft import testing
from shardraft.errors import Overloaded
from shardraft.kv.commands import DELETE, KEEP
from shardraft_router import TooLarge
from shardraft_router.adapters.django import TIMEOUT_SECONDS_MAX, ShardraftCache
from tests.eventually import eventually
from tests.router.server import serving
from tests.rules import ROOT
from tests.stages.adapters.conftest import AWKWARD_KEYS, gunicorn, run_while_leader_is_killed

URLS = """
import uuid
from django.contrib import auth
from django.core.cache import cache
from django.http import JsonResponse
from django.urls import path
from django.views.decorators.cache import cache_page

def login(request):
    auth.login(request, auth.get_user_model().objects.get_or_create(username="ada")[0])
    return JsonResponse({})

def logout(request):
    auth.logout(request)
    return JsonResponse({})

def visit(request):
    cache.add("visits", 0, 600)
    request.session["last"] = visits = cache.incr("visits")
    return JsonResponse([visits, request.user.username], safe=False)

@cache_page(600)
def report(request):
    return JsonResponse({"id": uuid.uuid4()})

urlpatterns = [path(view.__name__, view) for view in (login, logout, visit, report)]
"""


def test_the_manuals_first_program_prints_what_it_shows(cluster, monkeypatch):
    program, shown, *_ = re.findall(r"(?ms)^```\w*\n(.*?)^```", (ROOT / "docs/integrations/adapters.md").read_text())
    monkeypatch.setenv("SHARDRAFT_ENDPOINT", cluster.endpoint)
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60) == shown


def test_a_project_moves_from_redis_by_its_settings_and_survives_a_killed_leader(
    cluster, router, url, redis_url, tmp_path
):
    subprocess.run([sys.executable, "-m", "django", "startproject", "shop", tmp_path], check=True)
    (tmp_path / "shop/urls.py").write_text(URLS)
    subprocess.run([sys.executable, "manage.py", "migrate", "-v0"], cwd=tmp_path, check=True)
    settings = tmp_path / "shop/settings.py"
    common = settings.read_text() + "SESSION_ENGINE = 'django.contrib.sessions.backends.cache'\n"
    for backend, location in (
        ("django.core.cache.backends.redis.RedisCache", redis_url),
        ("shardraft_router.adapters.django.ShardraftCache", url),
    ):
        settings.write_text(common + "CACHES = " + repr({"default": {"BACKEND": backend, "LOCATION": location}}))
        with gunicorn(tmp_path, "shop.wsgi") as site, httpx.Client(base_url=site, timeout=60, trust_env=False) as http:
            assert http.get("/visit").json() == [1, ""]
            http.get("/login").raise_for_status()
            assert http.get("/visit").json() == [2, "ada"]
            report = http.get("/report").json()
            if location == url:
                key = f"django/{tmp_path.name}//:1:visits".encode()
                visits = run_while_leader_is_killed(cluster, key, lambda: http.get("/visit").json(), 200)
                assert sorted(visits) == [[number, "ada"] for number in range(3, 203)]
                assert router.get(key) == b"202"
            assert http.get("/report").json() == report
            http.get("/logout").raise_for_status()
            assert http.get("/visit").json()[1] == ""


@pytest.mark.filterwarnings("ignore:Cache key")
def test_any_key_works_and_clear_spares_all_other_data(router, url):
    cache = ShardraftCache(url, {"KEY_PREFIX": "{a}"})
    others = [ShardraftCache(url, {"KEY_PREFIX": "{a}/b"}), ShardraftCache([url + "2"], {"KEY_PREFIX": "{a}"})]
    data = {key: [number] for number, key in enumerate(AWKWARD_KEYS)}
    router.put("django/mine", b"kept")
    for each in (cache, *others):
        each.set_many(data)
    assert cache.get_many(data) == data
    cache.clear()
    assert [each.get_many(data) for each in (cache, *others)] == [{}, data, data]
    assert router.get("django/mine") == b"kept"


def test_timeouts(router, url, tmp_path):
    def ttl():
        (item,) = router.scan(prefix=f"django/{tmp_path.name}/").items()
        return item.ttl_seconds

    cache = ShardraftCache(url, {})
    cache.set("n", 1)
    assert cache.decr("n", 3) == cache.get("n") == -2
    assert 0 < ttl() <= 300
    assert cache.touch("n", TIMEOUT_SECONDS_MAX)
    assert ttl() > 300
    assert cache.touch("n", TIMEOUT_SECONDS_MAX + 1)
    assert ttl() is None
    assert not cache.add("n", 5, 0)
    assert cache.touch("n", 0.01)
    eventually(lambda: "n" not in cache)
    assert not any(cache.touch("n", timeout) for timeout in (None, 0, 5))
    with pytest.raises(ValueError, match="not found"):
        cache.incr("n")


def test_async_increments_are_atomic(url):
    async def count(cache):
        await cache.aset_many({"n": 0})
        await asyncio.gather(*(cache.aincr("n") for _ in range(20)))
        return await cache.aget_many(["n"])

    assert asyncio.run(count(ShardraftCache(url, {}))) == {"n": 20}


def test_incr_never_revives_a_deleted_key(url):
    cache = ShardraftCache(url, {})
    with ThreadPoolExecutor(1) as pool:
        for _ in range(50):
            cache.set("n", 100)
            increment = pool.submit(cache.incr, "n")
            cache.delete_many(["n"])
            assert isinstance(increment.exception(), ValueError) or increment.result() == 101
            assert "n" not in cache


def test_with_ignore_exceptions_an_outage_misses_logs_once_and_ends(caplog):
    with testing.cluster(hosts=1, shards=2) as cluster:
        url, params = f"shardraft://{cluster.endpoint}", {"OPTIONS": {"IGNORE_EXCEPTIONS": True}}
        cache = ShardraftCache(url, params)
        eventually(lambda: not cache.set_many({"n": 1}))
        with pytest.raises(TooLarge):
            cache.set("large", "x" * (1 << 20))
        caplog.clear()
        cluster.kill(1)
        assert cache.get("n", "missing") == "missing"
        other = ShardraftCache(url, params)
        other._bucket = None  # The backend of another request must not even try.
        assert other.get_or_set("n", 5) == 5
        assert (other.get_many(["n"]), other.set_many({"n": 2}), other.incr("n")) == ({}, ["n"], None)
        assert not any([other.add("n", 2), other.touch("n"), other.delete("n"), "n" in other, other.clear()])
        cluster.restart(1)
        eventually(lambda: cache.get("n") == 1)
        assert [each.levelname for each in caplog.records].count("ERROR") == 1


@pytest.mark.parametrize("takes_deletes", [True, False])
@pytest.mark.parametrize("first_write", ["set", "set_many", "incr"])
def test_with_ignore_exceptions_a_full_cache_drops_writes_and_serves_no_outdated_value(
    first_write, takes_deletes, caplog
):
    def use(server):
        def refuse(machine, request):
            batch = server.cluster.codec.decode_batch(request.payload)
            accepted = (DELETE, KEEP) if takes_deletes else ()
            if keys := [key for kind, key in zip(batch.kinds, batch.keys, strict=True) if kind not in accepted]:
                refused.update(key.rpartition(b":")[2] for key in keys)
                raise Overloaded("the host is at its quota", retry_after_ms=1000)
            return apply(machine, request)

        cache = ShardraftCache(f"shardraft://{server.endpoints[0]}", {"OPTIONS": {"IGNORE_EXCEPTIONS": True}})
        old, refused = dict.fromkeys(["first", "set", "many", "incr", "deleted", "kept"], 1), set()
        eventually(lambda: not cache.set_many(old))
        apply, server.cluster._apply = server.cluster._apply, refuse
        arguments = [{"first": 2}] if first_write == "set_many" else ["first", 2]
        getattr(cache, first_write)(*arguments)
        assert (cache.set("set", 2), cache.set_many({"many": 2}), cache.incr("incr")) == (None, ["many"], None)
        assert (cache.add("kept", 2), cache.touch("kept", None)) == (False, False)
        assert cache.delete("deleted") == cache.touch("kept") == takes_deletes
        assert cache.get_many(old) == ({"kept": 1} if takes_deletes else {})
        assert {key for key in refused if not key.isdigit()} == {b"first"}, "only the first write waits for its timeout"
        server.cluster._apply = apply
        eventually(lambda: not cache.set_many({"set": 3}))
        assert cache.get_many(["first", "set"]) == {"set": 3} | ({} if takes_deletes else {"first": 1})
        if not takes_deletes and first_write != "set_many":  # That method has already succeeded above.
            caplog.clear()
            with caplog.at_level("INFO", "shardraft_router"):
                getattr(cache, first_write)(*arguments)
            assert "works again" in caplog.text, "the recovery must not depend on a delete that the program never calls"

    async def main():
        async with serving(hosts=1, shards=1) as server:
            await anyio.to_thread.run_sync(use, server)

    anyio.run(main)


def test_options_and_limits(url):
    cache = ShardraftCache(url, {"OPTIONS": {"serializer": json, "timeout_seconds": 30}})
    cache.set("pair", (1, 2))
    assert cache.get("pair") == [1, 2]
    with pytest.raises(TypeError, match="not an integer"):
        cache.incr("pair")
    cache.set_many({"large": 1, "small": 1})
    with pytest.raises(TooLarge):
        cache.set("large", "x" * (1 << 20))
    assert cache.get_many(["large", "small"]) == {"small": 1}
    with pytest.raises(TooLarge):
        cache.set_many({"small": 2, "large": "x" * (1 << 20)})
    assert "small" not in cache
    with pytest.raises(ImproperlyConfigured, match="pool_class"):
        ShardraftCache(url, {"OPTIONS": {"pool_class": ""}}).get("key")


def test_a_timeout_may_be_a_timedelta():
    cache = ShardraftCache("", {"TIMEOUT": timedelta(days=1)})
    assert (cache.get_backend_timeout(), cache.get_backend_timeout(timedelta(minutes=1))) == (86_400, 60)
