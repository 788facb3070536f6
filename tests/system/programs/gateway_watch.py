"""A watch over HTTP. Like an EventSource, it reconnects with the last id. It also cuts its stream at random lines."""

import json
import queue
import random
import threading
from contextlib import closing
from http.client import HTTPException
from types import SimpleNamespace
from urllib.parse import urlencode

from tests.system.history import NOT_APPLIED

SILENCE_SECONDS_MAX = 10
LINES_MAX = 1500


class GatewayError(Exception):
    def __init__(self, code, applied, detail, found_revision=None):
        super().__init__(detail)
        self.code, self.applied, self.found_revision = code, applied, found_revision

    @classmethod
    def of(cls, problem):
        return cls(problem["code"], problem["applied"], problem["detail"], problem.get("found_revision"))


class GatewayWatch:
    def __init__(self, connect, query, token):
        self.token = token
        """Resumes after the last change that the consumer has taken."""
        self._connect, self._query, self._last_id = connect, query, token
        self._arrivals = queue.SimpleQueue()
        """Errors, and pairs of a list of changes and the id after them."""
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
        self._ready, self.token = arrival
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
        connection.sock.settimeout(SILENCE_SECONDS_MAX)
        headers = {"Last-Event-ID": self._last_id} if self._last_id else {}
        connection.request("GET", f"/v1/watch?{urlencode(self._query)}", headers=headers)
        with connection.getresponse() as response:
            if response.status != 200:
                raise GatewayError.of(json.load(response))
            fields = {}
            for _ in range(random.randrange(LINES_MAX)):
                line = response.readline().decode()
                if self._is_closed.is_set() or not line.endswith("\n"):
                    return
                if line.strip():
                    name, _, fields[name] = line.rstrip("\n").partition(": ")
                else:
                    self._last_id = fields.get("id", self._last_id)
                    self._dispatch(fields.get("event"), json.loads(fields.get("data", "{}")))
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
        self._arrivals.put((changes, self._last_id))
