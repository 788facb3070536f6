"""A mock of Kubernetes' API server on loopback. It has only what Helm needs to render the chart with its lookups."""

import json
import re
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

KINDS = {
    "v1": ("ConfigMap", "PersistentVolumeClaim", "Pod", "Secret", "Service"),
    "apps/v1": ("Deployment", "StatefulSet"),
    "batch/v1": ("Job",),
    "policy/v1": ("PodDisruptionBudget",),
    "cert-manager.io/v1": ("Certificate",),
}


def plural(kind):
    return f"{kind.lower()}s"


def discovery():
    """Return the documents that describe the server, by their path."""
    groups = [{"groupVersion": each, "version": "v1"} for each in KINDS if "/" in each]
    documents = {
        "/version": {"major": "1", "minor": "31", "gitVersion": "v1.31.0"},
        "/api": {"kind": "APIVersions", "versions": ["v1"]},
        "/apis": {
            "kind": "APIGroupList",
            "groups": [{"name": each["groupVersion"].split("/")[0], "versions": [each]} for each in groups],
        },
    }
    for version, kinds in KINDS.items():
        resources = [{"name": plural(kind), "kind": kind, "namespaced": True, "verbs": ["get"]} for kind in kinds]
        path = f"/apis/{version}" if "/" in version else f"/api/{version}"
        documents[path] = {"kind": "APIResourceList", "groupVersion": version, "resources": resources}
    return documents


def answer(path, objects):
    """Return the document at ``path``, or None."""
    match = re.fullmatch(r"/apis?/(.+)/namespaces/[^/]+/([^/]+)(?:/([^/]+))?", path)
    if match is None:
        return discovery().get(path)
    version, resource, name = match.groups()
    (kind,) = (each for each in KINDS[version] if plural(each) == resource)
    items = [each for each in objects if each["kind"] == kind]
    if name is None:
        return {"apiVersion": version, "kind": f"{kind}List", "items": items}
    return next((each for each in items if each["metadata"]["name"] == name), None)


@contextmanager
def mock_api(objects):
    """Serve ``objects`` in every namespace, and yield the server's URL."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            document = answer(self.path.partition("?")[0], objects)
            self.send_response(404 if document is None else 200)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            missing = {"apiVersion": "v1", "kind": "Status", "status": "Failure", "reason": "NotFound", "code": 404}
            self.wfile.write(json.dumps(document or missing).encode())

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
