"""Imitates a container runtime: runs an image's command as process 1 on an overlay root. It enforces no resources."""

import base64
import json
import re
import shlex
import subprocess
import uuid
from contextlib import suppress
from pathlib import Path

from tests.containers.api import OBJECTS, key_of, pause
from tests.containers.lab import RUN, first_child, image_config
from tests.containers.network import NODE


def folder_of(namespace, name):
    """Return the link to the directory of the latest pod with this name. It has the files log, pid and exec."""
    return RUN / "pods" / f"{namespace}.{name}"


def _expanded(text, variables):
    return re.sub(r"\$\$|\$\((\w+)\)", lambda found: variables.get(found[1], found[0]) if found[1] else "$", text)


def _variables(pod, container, image, address):
    metadata = pod["metadata"]
    fields = {"status.podIP": address, "spec.nodeName": pod["spec"]["nodeName"]}
    fields |= {f"metadata.{field}": metadata[field] for field in ("name", "namespace")}
    fields |= {f"metadata.labels['{name}']": value for name, value in metadata.get("labels", {}).items()}
    variables = {"HOSTNAME": metadata["name"]} | dict(each.split("=", 1) for each in image["Env"])
    for each in container.get("env", []):
        source = each.get("valueFrom", {})
        if reference := source.get("secretKeyRef"):
            secret = OBJECTS["secrets"][metadata["namespace"], reference["name"]]
            variables[each["name"]] = base64.b64decode(secret["data"][reference["key"]]).decode()
        elif source:
            variables[each["name"]] = fields[source["fieldRef"]["fieldPath"]]
        else:
            variables[each["name"]] = _expanded(each.get("value", ""), variables)
    return variables


def _root_script(pod, container, image, address, volumes):
    """Return the commands that build the container's root file system, and enter it."""
    namespace, name = key_of(pod)
    mounts = "\n".join(
        f"mount --bind --mkdir {'-r' * each.get('readOnly', False)} {volumes[each['name']]} .{each['mountPath']}"
        for each in container.get("volumeMounts", [])
    )
    search = f"{namespace}.svc.cluster.local svc.cluster.local cluster.local"
    return f"""
        hostname {name}; mount --mkdir -t tmpfs none overlay; cd overlay; mkdir upper work root
        echo {uuid.uuid5(uuid.NAMESPACE_DNS, pod["spec"]["nodeName"])} > boot_id
        mount -t overlay -o lowerdir={":".join(image["Layers"])},upperdir=upper,workdir=work none root; cd root
        mount -t proc none proc; mount --bind ../boot_id proc/sys/kernel/random/boot_id
        mount -t tmpfs -o mode=755 none dev; cp -a /dev/null /dev/zero /dev/urandom dev; mkdir -m 1777 dev/shm
        printf 'nameserver {NODE}\\nsearch {search}\\noptions ndots:5\\n' > etc/resolv.conf
        printf '127.0.0.1 localhost\\n{address} {name}\\n' > etc/hosts
        {mounts}
        pivot_root . mnt; umount -l /mnt
    """


def start(pod, network, address, volumes):
    """Start the pod's only container. Returns a process that ends with it, and the id of its process 1."""
    (container,) = pod["spec"]["containers"]
    image, folder = image_config(container["image"]), folder_of(*key_of(pod))
    variables = _variables(pod, container, image, address)
    arguments = container.get("args", [] if "command" in container else image["Cmd"])
    command = [_expanded(word, variables) for word in container.get("command", image["Entrypoint"]) + arguments]
    security = pod["spec"]["securityContext"] | container.get("securityContext", {})
    user, group = image["User"].split(":")
    if "runAsUser" in security:
        user, group = security["runAsUser"], security.get("runAsGroup", 0)
    as_user = [
        *("/usr/bin/setpriv", f"--reuid={user}", f"--regid={group}", f"--groups={security.get('fsGroup', group)}"),
        *("--no-new-privs", "--bounding-set=-all", "/usr/bin/env", "-i", "--default-signal"),
        *(f"-C{image['WorkingDir']}", *map("=".join, variables.items())),
    ]
    script = _root_script(pod, container, image, address, volumes)
    if security.get("readOnlyRootFilesystem"):
        script += "mount -o remount,bind,ro /\n"
    script += f"exec {shlex.join(as_user + command)}"
    isolated = ["nsenter", f"--net=/run/netns/{network}", "unshare", "-mpui", "--kill-child", "sh", "-ec", script]
    with open(folder / "log", "a") as log:
        process = subprocess.Popen(
            isolated, cwd=folder, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
        )
    pid = None
    while process.poll() is None:  # A container has started once its own command runs.
        pid = first_child(process.pid)
        with suppress(OSError):
            if Path(f"/proc/{pid}/environ").read_bytes().startswith(b"HOSTNAME="):
                break
        pause(0.02)
    (folder / "pid").write_text(str(pid))
    (folder / "exec").write_text(json.dumps(["nsenter", f"--target={pid}", "-m", "-n", "-p", "-u", "-i", *as_user]))
    return process, pid


def exec_prefix(namespace, name):
    """Return the command line that runs its further arguments in a pod's container."""
    return json.loads((folder_of(namespace, name) / "exec").read_text())
