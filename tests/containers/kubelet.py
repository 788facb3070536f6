"""Imitates all kubelets: starts, probes, restarts and stops pods of one container, and serves their logs."""

import http.client
import http.server
import os
import signal
import ssl
import subprocess
import time
import traceback
from contextlib import ExitStack, closing, suppress

from tests.containers import network, runtime
from tests.containers.api import OBJECTS, SERVER_CERTIFICATE, call, in_background, key_of, log, pause
from tests.containers.lab import image_config
from tests.containers.volumes import Volumes

RESTART_SECONDS = 10
_PROBE_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
_PROBE_TLS.check_hostname, _PROBE_TLS.verify_mode = False, ssl.CERT_NONE  # As in the real kubelet.


def _now():
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())


class Pod:
    def __init__(self, pod):
        self.pod, self.key, self.uid = pod, key_of(pod), pod["metadata"]["uid"]
        self.container = pod["spec"]["containers"][0]
        self.path = "/api/v1/namespaces/{}/pods/{}".format(*self.key)
        self.restarts, self.address = 0, ""

    @property
    def grace_seconds(self):
        """None until the pod is deleted."""
        metadata = OBJECTS["pods"].get(self.key, {}).get("metadata", {})
        return metadata.get("deletionGracePeriodSeconds") if metadata.get("uid") == self.uid else 0

    def wait(self, is_done):
        """Wait until ``is_done()``. Returns False if the pod is deleted first."""
        while self.grace_seconds is None and not is_done():
            pause()
        return self.grace_seconds is None

    def report(self, phase, is_ready=False, **state):
        container = {name: self.container[name] for name in ("name", "image")}
        container |= {"imageID": "", "ready": is_ready, "restartCount": self.restarts, "state": state}
        condition = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": _now()}
        status = {"phase": phase, "podIP": self.address, "conditions": [condition], "containerStatuses": [container]}
        call("PATCH", f"{self.path}/status", {"metadata": {"uid": self.uid}, "status": status})

    def run(self):
        link = runtime.folder_of(*self.key)
        folder = link.with_name(f"{link.name}.{time.strftime('%H%M%S')}.{self.uid[:4]}")
        folder.mkdir(parents=True)
        link.unlink(missing_ok=True)
        link.symlink_to(folder)
        try:
            image_config(self.container["image"])
        except FileNotFoundError:
            self.report("Pending", waiting={"reason": "ErrImagePull"})
            return
        volumes, code = Volumes(self.pod, folder), 1
        with ExitStack() as stack:
            namespace, self.address = stack.enter_context(network.pod_network())
            for port in self.container.get("ports", []):
                if "hostPort" in port:
                    stack.enter_context(network.published(port["hostPort"], (self.address, port["containerPort"])))
            self.report("Pending", waiting={"reason": "ContainerCreating"})
            while self.wait(volumes.refresh):
                code = self._supervise(*runtime.start(self.pod, namespace, self.address, volumes.paths), volumes)
                if self.pod["spec"]["restartPolicy"] == "Never" or self.grace_seconds is not None:
                    break
                self._back_off()
        phase, reason = ("Failed", "Error") if code else ("Succeeded", "Completed")
        self.report(phase, terminated={"exitCode": code, "reason": reason})

    def _back_off(self):
        self.restarts += 1
        self.report("Running", waiting={"reason": "CrashLoopBackOff"})
        until = time.monotonic() + RESTART_SECONDS
        self.wait(lambda: time.monotonic() > until)

    def _supervise(self, process, pid, volumes):
        """Report the container's readiness until it exits or must stop. Returns its exit code."""
        log(*self.key, "started", self.address, self.pod["spec"]["nodeName"])
        passes = {"readinessProbe": "readinessProbe" not in self.container, "livenessProbe": True}
        for kind in passes.keys() & self.container.keys():
            in_background(self._keep_probing, kind, process, passes)
        reported, started = None, _now()
        while process.poll() is None and self.grace_seconds is None and passes["livenessProbe"]:
            if reported != passes["readinessProbe"]:
                reported = passes["readinessProbe"]
                self.report("Running", reported, running={"startedAt": started})
            volumes.refresh()
            pause()
        if process.poll() is None:
            log(*self.key, "stopping")
            grace = self.grace_seconds
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)
                try:
                    process.wait(self.pod["spec"]["terminationGracePeriodSeconds"] if grace is None else grace)
                except subprocess.TimeoutExpired:
                    log(*self.key, "killed after the grace period")
                    os.kill(pid, signal.SIGKILL)
        log(*self.key, "exited", process.wait())
        return abs(process.returncode)

    def _keep_probing(self, kind, process, passes):
        probe, failures, logged = self.container[kind], 0, None
        while process.poll() is None:
            try:
                problem = self._problem_of(probe)
            except (OSError, http.client.HTTPException, subprocess.SubprocessError) as error:
                problem = type(error).__name__
            failures = failures + 1 if problem else 0
            if not problem or failures >= probe["failureThreshold"]:
                passes[kind] = not problem
            if problem != logged:
                log(*self.key, kind, (logged := problem) or "passes")
            pause(probe["periodSeconds"])

    def _problem_of(self, probe):
        timeout = probe["timeoutSeconds"]
        if "exec" in probe:
            command = runtime.exec_prefix(*self.key) + probe["exec"]["command"]
            subprocess.run(command, input=b"", check=True, capture_output=True, timeout=timeout)
            return ""
        get = probe["httpGet"]
        if get["scheme"] == "HTTPS":
            connection = http.client.HTTPSConnection(self.address, get["port"], timeout=timeout, context=_PROBE_TLS)
        else:
            connection = http.client.HTTPConnection(self.address, get["port"], timeout=timeout)
        with closing(connection):
            connection.request("GET", get["path"])
            response = connection.getresponse()
            return "" if response.status < 400 else f"{response.status} {response.read()[:300]}"


def run_pod(item):
    pod = Pod(item)
    try:
        pod.run()
    except Exception:
        traceback.print_exc()
    pod.wait(lambda: False)
    call("DELETE", pod.path, {"gracePeriodSeconds": 0, "preconditions": {"uid": pod.uid}})


class _LogHandler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        """Answer /containerLogs/NAMESPACE/POD/CONTAINER with the whole log, whatever the options."""
        self.send_response_only(200)
        self.end_headers()
        with suppress(OSError):
            self.wfile.write((runtime.folder_of(*self.path.split("/")[2:4]) / "log").read_bytes())


def serve_logs():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(SERVER_CERTIFICATE, SERVER_CERTIFICATE.with_suffix(".key"))
    server = http.server.ThreadingHTTPServer((network.NODE, 10250), _LogHandler)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    server.serve_forever()
