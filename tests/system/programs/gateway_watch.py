"""A watch over HTTP. Like an EventSource, it reconnects with the last id. It also cuts its stream at random lines."""

import json
import queue
import random
import threading
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPException
from types import SimpleNamespace
from urllib.parse import urlencode

from tests.system.clock import now
from tests.system.history import NOT_APPLIED

SILENCE_SECONDS_MAX = 10
HEARTBEAT_SECONDS = 25
LINES_MAX = 1500


class GatewayError(Exception):
    def __init__(self, code, applied, detail, found_revision=None, key=None, age_seconds=None):
        super().__init__(detail)
        self.code, self.applied, self.found_revision = code, applied, found_revision
        self.key, self.age_seconds, self.headers = key and key.encode(), age_seconds, None

    @classmethod
    def of(cls, problem, response=None):
        """The problem in an event has no ``response``."""
        assert problem["title"] == HTTPStatus(problem["status"]).phrase, problem
        if response:
            expected = problem["status"], "1" if problem["status"] == 503 else None
            assert (response.status, response.headers.get("Retry-After")) == expected, (problem, dict(response.headers))
        optional = map(problem.get, ("found_revision", "key", "age_seconds"))
        return cls(problem["code"], problem["applied"], problem["detail"], *optional)


class GatewayWatch:
    def __init__(self, connect, query, token, is_quiet=False):
        """A watch that ``is_quiet`` waits long enough for heartbeats."""
        self._is_quiet = is_quiet
        self.heartbeats = []
        """The earliest possible send time and the age of each heartbeat that the consumer has reached."""
        self.token = token
        """Resumes after the last change that the consumer has taken."""
        self._connect, self._query, self._last_id = connect, query, token
        self._arrivals = queue.SimpleQueue()
        """Errors, and tuples of a list of changes, the id after them, and a list of heartbeats."""
        self._ready = []
        self._is_closed = threading.Event()
        self._present, self._listing = {}, None

    def __enter__(self):
        threading.Thread(target=self._keep_reading, daemon=True).start()
        if not self._receive(SILENCE_SECONDS_MAX):
            self._is_closed.set()
            raise GatewayError("disconnected", NOT_APPLIED, "the stream did not start")
        return self

    def __exit__(self, *_):
        self._is_closed.set()

    def next(self, timeout_seconds):
        if not self._ready:
            self._receive(timeout_seconds)
        return self._ready.pop(0) if self._ready else None

    def take(self):
        taken, self._ready = self._ready, []
        return taken

    def _receive(self, timeout_seconds):
        try:
            arrival = self._arrivals.get(timeout=timeout_seconds)
        except queue.Empty:
            return False
        if isinstance(arrival, GatewayError):
            raise arrival
        self._ready, self.token, heartbeats = arrival
        self.heartbeats += heartbeats
        return True

    def _keep_reading(self):
        while not self._is_closed.wait(0.2):
            try:
                with closing(self._connect()) as connection:
                    self._read(connection)
            except (OSError, HTTPException):
                continue
            except GatewayError as error:
                if error.code in ("compacted", "invalid_argument"):
                    self._arrivals.put(error)
                    return

    def _read(self, connection):
        connection.sock.settimeout(SILENCE_SECONDS_MAX + HEARTBEAT_SECONDS * self._is_quiet)
        query = self._query | (random.choice([{}, {"heartbeat": "event"}]) if self._is_quiet else {})
        # A heartbeat can be delayed on its way, so its age must count from the earliest time at which it was due.
        due = now() + HEARTBEAT_SECONDS
        headers = {"Last-Event-ID": self._last_id} if self._last_id else {}
        connection.request("GET", f"/v1/watch?{urlencode(query)}", headers=headers)
        with connection.getresponse() as response:
            if response.status != 200:
                raise GatewayError.of(json.load(response), response)
            fields = {}
            for _ in range(random.randrange(LINES_MAX)):
                line = response.readline().decode()
                if self._is_closed.is_set() or not line.endswith("\n"):
                    return
                if line.strip():
                    name, _, fields[name] = line.rstrip("\n").partition(": ")
                    continue
                self._last_id, event = fields.get("id", self._last_id), fields.get("event")
                if self._is_quiet and "id" in fields and event in (None, "heartbeat"):
                    age = json.loads(fields["data" if event else ""])["age_seconds"]  # A comment has no field name.
                    self._arrivals.put(([], self._last_id, [(due, age)]))
                    due += HEARTBEAT_SECONDS
                self._dispatch(event, json.loads(fields.get("data", "{}")))
                if self._is_quiet and event == "put":
                    return  # A change postpones the next heartbeat, so only a new request keeps ``due`` accurate.
                fields = {}

    def _dispatch(self, event, data):
        if event == "error":
            raise GatewayError.of(data)
        if event == "reset":
            self._listing = {}
        elif event == "listed":  # Deliver the differences, as a router's ``follow`` does.
            listing, self._listing = self._listing, None
            deleted = [{"key": key, "revision": 0} for key in self._present if key not in listing]
            self._deliver(
                deleted + [each for key, each in listing.items() if self._present.get(key) != each["revision"]]
            )
        elif event == "put" and self._listing is not None:
            self._listing[data["key"]] = data
        elif event in ("put", "delete", "ready"):
            self._deliver([] if event == "ready" else [data])

    def _deliver(self, records):
        changes = []
        for record in records:
            key, revision, value = record["key"], record["revision"], record.get("value")
            self._present[key] = revision
            if value is None:
                del self._present[key]
            changes.append(SimpleNamespace(key=key.encode(), value=value and value.encode(), revision=revision))
        self._arrivals.put((changes, self._last_id, []))
