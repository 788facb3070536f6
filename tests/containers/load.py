"""An application in a pod. It checks counters, reads, HTTP puts and locks until its input ends, and prints a report.

It runs with the client of its image, which may be an earlier release. Its argument, if any, is the name for HTTP.
"""

import http.client
import json
import os
import socket
import ssl
import sys
import threading
import time
from collections import Counter
from contextlib import closing, suppress

from shardraft_router.blocking import Stale, open_router

KEYS, LOCKS = 16, 9
PAUSE_SECONDS = 0.2


class Load:
    def __init__(self, router):
        self.router, self.prefix, self.done = router, f"load/{time.time_ns()}", threading.Event()
        self.counts, self.calls, self.failures, self.longest = Counter(), Counter(), [], Counter()
        self.locked = threading.Semaphore(0)
        folder = os.environ["SHARDRAFT_CERTIFICATES"]
        self.tls = ssl.create_default_context(cafile=f"{folder}/ca.crt")
        self.tls.load_cert_chain(f"{folder}/tls.crt", f"{folder}/tls.key")

    def add(self, key):
        expected = self.counts[key] + 1
        self.counts[key] = self.router.add(key, 1)
        assert self.counts[key] == expected, f"{key} is {self.counts[key]} instead of {expected}"

    def stale_read(self, key):
        self.router.read(key, Stale())

    def http_put(self, key):
        value = b"%d" % time.time_ns()
        with closing(http.client.HTTPSConnection(sys.argv[1], 7480, context=self.tls, timeout=15)) as connection:
            connection.request("PUT", f"/v1/kv/{key}/http", value)
            response = connection.getresponse()
            assert response.status < 300, response.read()
        assert self.router.get(f"{key}/http") == value

    def lock(self, key):
        with self.router.lock(f"{key}/{threading.get_ident()}"):  # Raises LeaseLost if the lock was lost meanwhile.
            self.locked.release()
            self.done.wait()

    def repeat(self, call):
        name = call.__name__
        while not self.done.wait(PAUSE_SECONDS):
            self.calls[name] += 1
            began = time.monotonic()
            try:
                call(f"{self.prefix}/{self.calls[name] % KEYS}")
            except Exception as error:
                self.failures.append(f"{time.strftime('%T')} {name}: {error!r}")
            self.longest[name] = max(self.longest[name], round(time.monotonic() - began, 1))


def await_service(name):
    """Wait until a Service accepts connections, which is a moment after its first pod has become ready."""
    for _ in range(60):
        with suppress(OSError), socket.create_connection((name, 7480), timeout=5):
            return
        threading.Event().wait(1)  # The pod has no tests.eventually.
    sys.exit(f"{name} accepts no connections")


def main():
    for name in sys.argv[1:]:
        await_service(name)
    with open_router() as router:
        load = Load(router)
        calls = [load.add, load.stale_read, *[load.lock] * LOCKS, *[load.http_put] * len(sys.argv[1:])]
        threads = [threading.Thread(target=load.repeat, args=[call], daemon=True) for call in calls]
        for thread in threads:
            thread.start()
        assert all(load.locked.acquire(timeout=60) for _ in range(LOCKS)), load.failures
        print("running", flush=True)
        sys.stdin.read()
        load.done.set()
        for thread in threads:
            thread.join()
        print(json.dumps({"calls": load.calls, "longest_seconds": load.longest, "failures": load.failures}))


if __name__ == "__main__":
    main()
