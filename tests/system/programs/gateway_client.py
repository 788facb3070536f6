"""The calls of a blocking router, made over HTTP as the manual describes."""

import json
import ssl
import threading
import uuid
from contextlib import contextmanager, suppress
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from types import SimpleNamespace
from urllib.parse import quote, urlencode

from shardraft_router import AtLeast, Bounded, Stale
from tests.system.clock import now
from tests.system.history import NOT_APPLIED, UNKNOWN
from tests.system.programs.gateway_watch import GatewayError, GatewayWatch

TIMEOUT_SECONDS_MIN = 0.1

_thread = threading.local()


@contextmanager
def giving_up_after(seconds):
    """Make this thread disconnect from requests that take longer."""
    _thread.patience_seconds = seconds
    try:
        yield
    finally:
        del _thread.patience_seconds


def _policy_query(policy):
    if isinstance(policy, AtLeast):
        return {"at_least": policy.token}
    if isinstance(policy, Bounded):
        return {"max_age": policy.age_seconds_max}
    return {"policy": "stale"} if isinstance(policy, Stale) else {}


def _age_in(headers):
    return float(headers["Shardraft-Age"]) if "Shardraft-Age" in headers else None


class GatewayClient:
    def __init__(self, address, certificates):
        self._address, self._tls, self._idle = address, None, []
        if certificates:
            self._tls = ssl.create_default_context(cafile=f"{certificates}/ca.crt")
            self._tls.load_cert_chain(f"{certificates}/tls.crt", f"{certificates}/tls.key")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        with suppress(IndexError):
            while True:
                self._idle.pop().close()

    def connect(self):
        kind, options = (HTTPSConnection, {"context": self._tls}) if self._tls else (HTTPConnection, {})
        connection = kind(self._address, timeout=2, **options)
        try:
            connection.connect()
        except OSError as error:
            raise GatewayError("disconnected", NOT_APPLIED, repr(error)) from None
        return connection

    def _request(self, method, path, body=None, *, timeout_seconds=5, **query):
        """Return the headers and the body of a successful response."""
        query = {name: value for name, value in query.items() if value is not None}
        query["timeout"] = max(timeout_seconds, TIMEOUT_SECONDS_MIN)
        try:
            connection = self._idle.pop()
        except IndexError:
            connection = self.connect()
        try:
            # Far beyond the request's timeout, so that the checks notice a gateway that does not answer.
            connection.sock.settimeout(getattr(_thread, "patience_seconds", timeout_seconds + 15))
            connection.request(
                method, f"/v1/{quote(path)}?{urlencode(query)}", body, {"Content-Type": "application/json"}
            )
            response = connection.getresponse()
            content = response.read()
        except (OSError, HTTPException) as error:
            connection.close()
            raise GatewayError("disconnected", UNKNOWN, repr(error)) from None
        if connection.sock:
            self._idle.append(connection)
        if response.status != 200:
            error = GatewayError.of(json.loads(content), response)
            error.headers = response.headers
            if response.status == 503 and "id" not in query:  # Callers may rely on the status alone.
                error.applied = NOT_APPLIED
            raise error
        return response.headers, content

    def send(self, *arguments, **query):
        return json.loads(self._request(*arguments, **query)[1])

    def _write(self, *arguments, **query):
        headers, body = self._request(*arguments, **query)
        _thread.token = headers["Shardraft-Token"]
        return headers, json.loads(body)

    def causal(self):
        """Return the policy that sees this thread's last write."""
        return AtLeast(_thread.token)

    def read(self, key, policy=None, **options):
        try:
            headers, value = self._request("GET", f"kv/{key}", **_policy_query(policy), **options)
        except GatewayError as error:
            if error.code != "not_found":
                raise
            headers, value = error.headers, None
        return SimpleNamespace(
            value=value,
            revision=0 if value is None else int(headers["Shardraft-Revision"]),
            etag=headers["ETag"],
            age_seconds=_age_in(headers),
            applied_index=int(headers["Shardraft-Index"]),
            tier=int(headers["Shardraft-Tier"]),
        )

    def get(self, key, **options):
        return self.read(key, **options).value

    def put(self, key, value, ttl_seconds=None, **options):
        headers, done = self._write("PUT", f"kv/{key}", value, ttl=ttl_seconds, **options)
        revision = done["revision"]
        assert (headers["ETag"], headers["Shardraft-Revision"]) == (f'"{revision}"', str(revision)), dict(headers)
        return revision

    def delete(self, key, **options):
        _, done = self._write("DELETE", f"kv/{key}", **options)
        assert done["deleted"] == (done["revision"] is not None), done
        return done["revision"]

    def keep(self, key, ttl_seconds, **options):
        done = self.send("POST", f"keep/{key}", ttl=ttl_seconds, **options)
        assert done["ttl_seconds"] == ttl_seconds, done

    def add(self, key, **options):
        return self._write("POST", f"add/{key}", **options)[1]["value"]

    def batch(self, puts, **options):
        operations = [{"op": "put", "key": put.key.decode(), "value": put.value.decode()} for put in puts]
        return self._write("POST", "batch", json.dumps({"operations": operations}), **options)[1]["revisions"]

    def count(self, **options):
        return self.send("GET", "count", **options)["count"]

    def children(self, prefix, separator, **options):
        """Supports only lists that need exactly two pages."""
        first = self.send("GET", "children", prefix=prefix, separator=separator, limit=5, **options)
        last = self.send("GET", "children", prefix=prefix, separator=separator, cursor=first["cursor"], **options)
        assert last["cursor"] is None, last["cursor"]
        return [each["key"].encode() for each in first["items"] + last["items"]]

    def scan_page(self, policy, reverse=False, **options):
        headers, body = self._request("GET", "kv", reverse=str(reverse).lower(), **_policy_query(policy), **options)
        page = json.loads(body)
        items = [
            SimpleNamespace(
                key=item["key"].encode(),
                value=item["value"].encode(),
                revision=item["revision"],
                ttl_seconds=item.get("ttl_seconds"),
            )
            for item in page["items"]
        ]
        return SimpleNamespace(items=items, cursor=page["cursor"], age_seconds=_age_in(headers))

    def transact(self, function, timeout_seconds):
        """Make one attempt, with the revisions of its reads as the conditions of a batch."""
        transaction = _Transaction(self, timeout_seconds / 4)
        result = function(transaction)
        self.send("POST", "batch", json.dumps({"operations": transaction.puts}), timeout_seconds=timeout_seconds / 4)
        return result

    def lock(self, lock, **options):
        return _Lease(self, lock, **options)

    def holder(self, lock, **options):
        try:
            return self.send("GET", f"locks/{lock}", **options)
        except GatewayError as error:
            if error.code != "not_found":
                raise
            return None

    def watch(self, prefix, token=None, is_quiet=False, **_):
        return GatewayWatch(self.connect, {"prefix": prefix}, token, is_quiet)

    def follow(self, prefix, policy=None, **_):
        return GatewayWatch(self.connect, {"prefix": prefix, "follow": "true", **_policy_query(policy)}, None)


class _Transaction:
    """Supports only functions that write exactly the keys that they have read."""

    def __init__(self, client, timeout_seconds):
        self._client, self._timeout_seconds, self._revisions = client, timeout_seconds, {}
        self.puts = []

    def get_many(self, keys):
        readings = {key: self._client.read(key, timeout_seconds=self._timeout_seconds) for key in keys}
        self._revisions |= {key: reading.revision for key, reading in readings.items()}
        return {key.encode(): reading.value for key, reading in readings.items() if reading.revision}

    def put(self, key, value):
        self.puts.append({"op": "put", "key": key, "value": value.decode(), "if_revision": self._revisions[key]})


class _Lease:
    """Counts its time from when a request was sent, and renews in a thread."""

    _CLOCK_DRIFT = 0.002
    key = None

    def __init__(self, client, lock, ttl_seconds, wait_seconds, name, timeout_seconds, repeats=True):
        self._client, self._lock, self._path, self._ttl_seconds = client, lock, f"locks/{lock}", ttl_seconds
        self._query = {"wait": wait_seconds, "holder": name, "id": uuid.uuid4().hex, "timeout_seconds": timeout_seconds}
        self._is_released = threading.Event()
        self._valid_until, self._repeats = 0, repeats

    @property
    def seconds_left(self):
        return max(self._valid_until - now(), 0)

    def __enter__(self):
        try:
            self.fencing = self._extend("POST", **self._query)["fencing"]
        except GatewayError as error:
            if error.code in ("lock_held", "lease_lost") or not self._repeats:
                raise
            self.fencing = self._extend("POST", **self._query)["fencing"]  # The id makes a repeat safe.
        threading.Thread(target=self._renew, daemon=True).start()
        return self

    def _extend(self, method, **query):
        sent = now()
        reply = self._client.send(method, self._path, ttl=self._ttl_seconds, **query)
        expected = query.get("fencing", reply["fencing"]), self._ttl_seconds
        assert (reply["fencing"], reply["ttl_seconds"]) == expected, reply
        self._valid_until = sent + self._ttl_seconds * (1 - self._CLOCK_DRIFT)
        return reply

    def _renew(self):
        while not self._is_released.wait(max(self.seconds_left - self._ttl_seconds * 2 / 3, 0.2)) and self.seconds_left:
            with suppress(GatewayError):
                self._extend("PUT", fencing=self.fencing)

    def put(self, key, value, **options):
        return self._client.put(key, value, lock=self._lock, fencing=self.fencing, **options)

    def __exit__(self, *_):
        self._is_released.set()
        reply = self._client.send("DELETE", self._path, fencing=self.fencing)
        assert reply["revision"] > self.fencing if reply["deleted"] else reply["revision"] is None, reply
