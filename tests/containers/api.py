"""The lab's client of the Kubernetes API server, with a watched copy of the objects that the imitations need."""

import http.client
import json
import secrets
import ssl
import subprocess
import sys
import threading
import time
from contextlib import closing, suppress

from tests.containers.lab import RUN

TOKEN = secrets.token_hex()
SERVER_CERTIFICATE = RUN / "certs/apiserver.crt"
WATCHED = {
    **dict.fromkeys(("pods", "services", "secrets", "configmaps", "persistentvolumeclaims"), "/api/v1"),
    "endpointslices": "/apis/discovery.k8s.io/v1",
}
OBJECTS = {kind: {} for kind in WATCHED}
"""By kind, and then by namespace and name. An event replaces the inner dictionary, so readers need no lock."""


def log(*words):
    print(time.strftime("%T"), *words, file=sys.stderr, flush=True)


def pause(seconds=0.2):
    time.sleep(seconds)


def in_background(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()


def sh(script, stdin=""):
    subprocess.run(["sh", "-ec", script], input=stdin, text=True, check=True)


def key_of(item):
    return item["metadata"]["namespace"], item["metadata"]["name"]


def _request(method, path, body=None):
    context = ssl.create_default_context(cafile=SERVER_CERTIFICATE)
    connection = http.client.HTTPSConnection("127.0.0.1", 6443, context=context)
    kind = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": kind}
    connection.request(method, path, body and json.dumps(body), headers)
    return closing(connection.getresponse())


def call(method, path, body=None):
    """Send a request, and return whether it succeeded."""
    with _request(method, path, body) as response:
        if response.status >= 400 and method in ("POST", "PATCH"):
            log(method, path, response.read()[:400])
        return response.status < 400


def watch(kind):
    path = f"{WATCHED[kind]}/{kind}"
    while True:
        with suppress(OSError, KeyError, http.client.HTTPException):
            with _request("GET", path) as response:
                listed = json.load(response)
            OBJECTS[kind] = {key_of(item): item for item in listed["items"]}
            with _request("GET", f"{path}?watch=1&resourceVersion={listed['metadata']['resourceVersion']}") as lines:
                for event in map(json.loads, lines):
                    items = OBJECTS[kind] | {key_of(event["object"]): event["object"]}
                    if event["type"] == "DELETED":
                        del items[key_of(event["object"])]
                    OBJECTS[kind] = items
        pause(1)
