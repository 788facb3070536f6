"""The storage in the real limits, Flask-Limiter and slowapi."""

import time
from collections import Counter
from types import SimpleNamespace

import httpx
import pytest
from limits import parse
from limits.errors import StorageError
from limits.storage import storage_from_string
from limits.strategies import STRATEGIES

from shardraft import testing
from shardraft_router import Transaction
from shardraft_router.adapters import limits as adapter
from tests.eventually import eventually
from tests.stages.adapters.conftest import AWKWARD_KEYS, gunicorn, run_while_leader_is_killed

# A year, so that no window ends during a test.
FLASK = """
from flask import Flask
from flask_limiter import Limiter
from flask_limiter.util import get_remote_address

app = Flask(__name__)
app.config.from_object("settings")
limiter = Limiter(get_remote_address, app=app, headers_enabled=True)

@app.get("/")
@limiter.limit("100/year")
def index():
    return "ok"
"""
SLOWAPI = """
from fastapi import FastAPI, Request, Response
from slowapi import Limiter, _rate_limit_exceeded_handler
from slowapi.errors import RateLimitExceeded
from settings import RATELIMIT_STORAGE_URI

app = FastAPI()
app.state.limiter = limiter = Limiter(lambda: "all", storage_uri=RATELIMIT_STORAGE_URI, headers_enabled=True)
app.add_exception_handler(RateLimitExceeded, _rate_limit_exceeded_handler)

@app.get("/")
@limiter.limit("100/year")
def index(request: Request):
    return Response("ok")
"""


@pytest.mark.parametrize(("framework", "strategy"), [*(("flask", name) for name in STRATEGIES), ("slowapi", None)])
def test_an_app_moves_from_redis_and_its_limit_is_exact_despite_a_killed_leader(
    cluster, router, url, redis_url, tmp_path, framework, strategy
):
    (tmp_path / "app.py").write_text(FLASK if framework == "flask" else SLOWAPI)
    worker = "--worker-class=" + ("gthread" if framework == "flask" else "uvicorn.workers.UvicornWorker")
    for imports, uri in (("", redis_url), ("import shardraft_router.adapters.limits", url)):
        settings = f"{imports}\nRATELIMIT_STORAGE_URI = {uri!r}\nRATELIMIT_STRATEGY = {strategy!r}\n"
        (tmp_path / "settings.py").write_text(settings)
        with (
            gunicorn(tmp_path, "app:app", worker) as site,
            httpx.Client(base_url=site, headers={"Connection": "close"}, timeout=60, trust_env=False) as http,
        ):
            headers = http.get("/").headers
            assert headers["X-RateLimit-Remaining"] == "99"
            if uri == url:
                # With Redis, limits reports a sliding window as ending now during its first millisecond.
                assert float(headers["X-RateLimit-Reset"]) > time.time() + 60
                ((key, _),) = router.scan(prefix=f"limits/{tmp_path.name}/")
                codes = run_while_leader_is_killed(cluster, key, lambda: http.get("/").status_code, 149)
            else:
                codes = [http.get("/").status_code for _ in range(149)]
            assert Counter(codes) == {200: 99, 429: 50}


@pytest.mark.parametrize("strategy", STRATEGIES.values())
def test_any_key_works_and_reset_spares_other_namespaces(url, strategy):
    limiter, other, limit = (
        strategy(storage_from_string(url)),
        strategy(storage_from_string(url + "/b")),
        parse("1/year"),
    )
    assert other.hit(limit, "a")
    for key in AWKWARD_KEYS:
        assert [limiter.hit(limit, key), limiter.hit(limit, key)] == [True, False]
    limiter.clear(limit, "a")
    assert [key for key in AWKWARD_KEYS if limiter.test(limit, key)] == ["a"]
    assert limiter.storage.reset() == len(AWKWARD_KEYS) - 1
    assert not other.test(limit, "a")


def test_a_moving_window_stays_small_and_drops_no_hit_early(router, url, tmp_path, monkeypatch):
    storage, clock = storage_from_string(url), SimpleNamespace(time=lambda: now)
    monkeypatch.setattr(adapter, "time", clock)
    monkeypatch.setattr(adapter, "MOVING_WINDOW_STEPS", 10)
    for now in range(0, 2000, 20):
        assert storage.acquire_entry("key", 1000, 1000)
        exact = min(50, now // 20 + 1)
        assert exact <= storage.get_moving_window("key", 1000, 1000)[1] < exact + 5
    ((_, entries),) = router.bucket(f"limits/{tmp_path.name}/").scan()
    assert len(entries) <= 11


def test_a_moving_window_refuses_without_a_second_read(url, monkeypatch):
    storage = storage_from_string(url)
    assert storage.acquire_entry("key", 1, 1000)
    monkeypatch.setattr(Transaction, "_allow_time_to_confirm", lambda _: pytest.fail("the refusal is validated"))
    assert not storage.acquire_entry("key", 1, 1000)


def test_an_outage_fails_the_check_and_raises_the_frameworks_error():
    with testing.cluster(hosts=1) as cluster:
        storage = storage_from_string(f"shardraft://{cluster.endpoints[0]}", wrap_exceptions=True, timeout_seconds=0.1)
        eventually(storage.check)
        cluster.kill(1)
        assert not storage.check()
        with pytest.raises(StorageError):
            storage.incr("key", 60)


def test_a_rejected_hit_does_not_revive_a_cleared_window(router, url, tmp_path, monkeypatch):
    storage = storage_from_string(url)
    add = type(storage._bucket).add

    def add_among_others(bucket, name, amount, **options):
        if amount < 0:
            storage.reset()
        return add(bucket, name, amount if amount < 0 else amount + 10, **options)

    monkeypatch.setattr(type(storage._bucket), "add", add_among_others)
    assert not storage.acquire_sliding_window_entry("key", 5, 3600)
    assert list(router.scan(prefix=f"limits/{tmp_path.name}/")) == []
