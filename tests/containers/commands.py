"""The lab's ``docker`` and ``kubectl``. They imitate the commands of the manual that need an engine or a kubelet.

A Docker container is a pod in the namespace "docker". All other commands of kubectl go to the real program.
"""

import argparse
import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from tests.containers.lab import RUN, TOOLS, image_config
from tests.containers.network import published
from tests.containers.runtime import exec_prefix, folder_of

KUBECTL = str(TOOLS / "kubectl")
CONTAINERS, VOLUMES = RUN / "docker/containers", RUN / "docker/volumes"


def _kubectl(*arguments, namespace="docker"):
    result = subprocess.run([KUBECTL, f"--namespace={namespace}", *arguments], stdout=subprocess.PIPE, check=False)
    return result.stdout.decode() if result.returncode == 0 else sys.exit(result.returncode)


def _get(*arguments, namespace="docker"):
    return json.loads(_kubectl("get", "--output=json", *arguments, namespace=namespace))


def _pod_of(target, namespace):
    """Return a pod by its name, or the first pod of a Service or a workload."""
    item = _get(target if "/" in target else f"pod/{target}", namespace=namespace)
    if item["kind"] == "Pod":
        return item
    labels = item["spec"]["selector"].get("matchLabels", item["spec"]["selector"])
    return _get("pods", "-l", ",".join(map("=".join, labels.items())), namespace=namespace)["items"][0]


def _execute(pod, command, has_input):
    if pod["status"]["phase"] != "Running":
        sys.exit(f"error: {pod['metadata']['name']} is not running")
    prefix = exec_prefix(pod["metadata"]["namespace"], pod["metadata"]["name"])
    sys.exit(subprocess.call(prefix + command, stdin=None if has_input else subprocess.DEVNULL))


def kubectl(arguments):
    end = arguments.index("--") if "--" in arguments else len(arguments)
    parser = argparse.ArgumentParser(prog="the lab's kubectl")
    parser.add_argument("-n", "--namespace", default="")
    parser.add_argument("-i", "--stdin", action="store_true")
    parser.add_argument("-t", "--tty", action="store_true")
    parser.add_argument("words", nargs="+")
    options = parser.parse_intermixed_args(arguments[:end])
    action, target, *ports = options.words
    pod = _pod_of(target, options.namespace)
    if action == "exec":
        _execute(pod, arguments[end + 1 :], options.stdin)
    with ExitStack() as forwards:
        for port in ports:
            numbers = [int(each) for each in port.split(":")]
            forwards.enter_context(published(numbers[0], (pod["status"]["podIP"], numbers[-1])))
            print(f"Forwarding from 127.0.0.1:{numbers[0]} -> {numbers[-1]}", flush=True)
        signal.pause()


def _volume_path(source, target, image):
    """Like Docker, give a new volume the owner and mode of its directory in the image."""
    path, original = VOLUMES / source, Path(image["Layers"][-1] + target)
    if not path.exists():
        path.mkdir(parents=True)
        if original.exists():
            subprocess.run(["cp", "-aT", original, path], check=True)
    return str(path)


def _create(name, service):
    """Store the pod and the DNS name of a container. ``service`` has the normalized form of a Compose service."""
    image = image_config(service["image"])
    sources = {target: secrets.token_hex(8) for target in (*image["Volumes"], *service.get("tmpfs", []))}
    sources |= {each["target"]: each["source"] for each in service.get("volumes", [])}
    user = zip(("runAsUser", "runAsGroup"), service.get("user", "").split(":"), strict=False)
    security = {field: int(number) for field, number in user if number}
    ports = service.get("ports", [])
    container = {
        "name": "main",
        "image": service["image"],
        "args": service.get("command"),
        "env": [{"name": key, "value": value} for key, value in service.get("environment", {}).items()],
        "ports": [{"hostPort": int(each["published"]), "containerPort": int(each["target"])} for each in ports],
        "securityContext": security | {"readOnlyRootFilesystem": service.get("read_only", False)},
        "volumeMounts": [{"name": f"v{index}", "mountPath": target} for index, target in enumerate(sources)],
    }
    if check := service.get("healthcheck"):
        container["readinessProbe"] = {"exec": {"command": check["test"][1:]}, "periodSeconds": 5, "timeoutSeconds": 30}
    paths = [_volume_path(source, target, image) for target, source in sources.items()]
    pod = {"nodeName": "node-1", "restartPolicy": "Never", "containers": [container]}
    pod["volumes"] = [{"name": f"v{index}", "hostPath": {"path": path}} for index, path in enumerate(paths)]
    metadata = {"name": name, "labels": {"container": name}}
    dns = {"clusterIP": "None", "publishNotReadyAddresses": True, "selector": metadata["labels"]}
    specs = {"Pod": pod, "Service": dns}
    items = [{"apiVersion": "v1", "kind": kind, "metadata": metadata, "spec": spec} for kind, spec in specs.items()]
    CONTAINERS.mkdir(parents=True, exist_ok=True)
    (CONTAINERS / name).write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": items}))


def _await_end_of(name, *phases):
    _get("pod", name)  # This fails for a missing pod, for which the watch would wait.
    # Given a name instead of a selector, kubectl misses a change between its first read and the start of its watch.
    command = [KUBECTL, "--namespace=docker", "get", "pods", f"--field-selector=metadata.name={name}", "--watch"]
    command.append(r'--output=jsonpath={.status}{"\n"}')
    with subprocess.Popen(command, stdout=subprocess.PIPE) as watch:
        status = next((each for each in map(json.loads, watch.stdout) if each["phase"] not in phases), None)
        watch.kill()
    return status or sys.exit(f"error: no such container: {name}")


def _exit_code(name):
    return _await_end_of(name, "Pending", "Running")["containerStatuses"][0]["state"]["terminated"]["exitCode"]


def _start(name):
    _remove(name)
    _kubectl("create", "-f", CONTAINERS / name)
    _await_end_of(name, "Pending")


def _stop(name):
    os.kill(int((folder_of("docker", name) / "pid").read_text()), signal.SIGTERM)
    _exit_code(name)


def _remove(name):
    _kubectl("delete", "pod,service", name, "--ignore-not-found")


def _run(arguments):
    parser = argparse.ArgumentParser(prog="the lab's docker run")
    for flags in (("-d", "--detach"), ("--rm",), ("--read-only",)):
        parser.add_argument(*flags, action="store_true")
    for flags in (("-e", "--env"), ("-p", "--publish"), ("-v", "--volume"), ("--tmpfs",)):
        parser.add_argument(*flags, action="append", default=[])
    for flag in ("--name", "--user", "--restart", "--stop-timeout", "--network"):
        parser.add_argument(flag, default="")
    parser.add_argument("image")
    parser.add_argument("command", nargs=argparse.REMAINDER)
    options = parser.parse_args(arguments)
    name = options.name or f"c{secrets.token_hex(4)}"
    service = vars(options) | {
        "environment": dict(each.split("=", 1) for each in options.env),
        "ports": [dict(zip(("published", "target"), each.split(":")[-2:], strict=True)) for each in options.publish],
        "volumes": [dict(zip(("source", "target"), each.split(":"), strict=False)) for each in options.volume],
    }
    _create(name, service)
    _start(name)
    if options.detach:
        print(name)
    else:
        code = _exit_code(name)
        print(_kubectl("logs", name), end="")
        sys.exit(code)


def _compose(arguments):
    files = arguments[:2] if arguments[0] == "-f" else []
    action, *rest = arguments[len(files) :]
    project = json.loads(subprocess.check_output([TOOLS / "docker-compose", *files, "config", "--format=json"]))
    if action == "up":
        for name, service in project["services"].items():
            _create(name, service)
            _start(name)
        if "--wait" in rest:
            _kubectl("wait", "--for=condition=Ready", "--timeout=5m", "pod", *project["services"])
    elif action == "down":
        _kubectl("delete", "pod,service", "--ignore-not-found", *project["services"])
        for volume in project.get("volumes", []) if {"-v", "--volumes"} & set(rest) else []:
            shutil.rmtree(VOLUMES / volume, ignore_errors=True)
    else:
        docker([action, *rest])


def docker(arguments):
    action, *rest = arguments
    names = [word for word in rest if not word.startswith("-")]
    match action:
        case "run":
            _run(rest)
        case "compose":
            _compose(rest)
        case "exec":
            _execute(_get("pod", names[0]), rest[rest.index(names[0]) + 1 :], rest[0] in ("-i", "-it", "-T"))
        case "start" | "restart" | "stop" | "rm":
            for name in names:
                {"stop": _stop, "rm": _remove}.get(action, _start)(name)
        case "wait":
            print(_exit_code(*names))
        case "logs":
            print(_kubectl("logs", *names), end="")
        case "ps":
            print(_kubectl("get", "pods"), end="")
        case _:
            sys.exit(f"error: the lab does not imitate docker {action}. It already has the image shardraft:local.")


if __name__ == "__main__":
    {"docker": docker, "kubectl": kubectl}[sys.argv[1]](sys.argv[2:])
