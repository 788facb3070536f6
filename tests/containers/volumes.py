"""Imitates a provisioner of network volumes, and the kubelet's volumes."""

import base64
import os
import time
from pathlib import Path

from tests.containers.api import OBJECTS, call, sh
from tests.containers.lab import RUN


def _directory_of(claim):
    return RUN / "volumes" / f"pv-{claim['metadata']['uid']}"


def provision(claim):
    path = _directory_of(claim)
    (path / "lost+found").mkdir(0o700, parents=True)
    spec = {
        "capacity": claim["spec"]["resources"]["requests"],
        "accessModes": claim["spec"]["accessModes"],
        "storageClassName": claim["spec"].get("storageClassName", ""),
        "hostPath": {"path": str(path)},
        "claimRef": {field: claim["metadata"][field] for field in ("namespace", "name", "uid")},
    }
    call("POST", "/api/v1/persistentvolumes", {"metadata": {"name": path.name}, "spec": spec})


class Volumes:
    """The volumes of one pod. ``paths`` has the directory of each."""

    def __init__(self, pod, folder):
        self._namespace, self._volumes = pod["metadata"]["namespace"], pod["spec"].get("volumes", [])
        self._group = pod["spec"]["securityContext"].get("fsGroup")
        self._projected = {}
        self.paths = {each["name"]: self._prepare(each, folder / "volumes" / each["name"]) for each in self._volumes}

    def _prepare(self, volume, path):
        if "hostPath" in volume:
            return Path(volume["hostPath"]["path"])
        if claim := volume.get("persistentVolumeClaim"):
            path = _directory_of(OBJECTS["persistentvolumeclaims"][self._namespace, claim["claimName"]])
            if self._group not in (None, path.stat().st_gid):
                sh(f"chgrp -R {self._group} {path}; chmod -R g+rwX {path}; chmod g+s {path}")
        else:
            path.mkdir(parents=True)
            path.chmod(0o777)
        return path

    def refresh(self):
        """Write the files of Secrets and ConfigMaps. Returns False if a required one is missing."""
        for volume in self._volumes:
            if options := volume.get("projected") or volume.get("secret") or volume.get("configMap"):
                try:
                    files = dict(pair for source in options.get("sources", [volume]) for pair in self._files(source))
                except KeyError:
                    return False
                if files != self._projected.get(volume["name"]):
                    self._projected[volume["name"]] = files
                    self._swap(self.paths[volume["name"]], files, options["defaultMode"])
        return True

    def _files(self, source):
        kind, decode = ("secret", base64.b64decode) if "secret" in source else ("configMap", str.encode)
        wanted, objects = source[kind], OBJECTS[f"{kind.lower()}s"]
        key = self._namespace, wanted.get("secretName") or wanted["name"]
        if key in objects or not wanted.get("optional"):
            data = objects[key]["data"]
            for item in wanted.get("items") or [{"key": name, "path": name} for name in data]:
                yield item["path"], decode(data[item["key"]])

    def _swap(self, path, files, mode):
        """Replace all files at once, through the link ``..data``, as the kubelet does."""
        version = path / f"..{time.time_ns()}"
        version.mkdir()
        for name, content in files.items():
            (version / name).write_bytes(content)
            (version / name).chmod(mode | (0o440 if self._group else 0))
            os.chown(version / name, 0, self._group or 0)
        (path / "..new").symlink_to(version.name)
        (path / "..new").rename(path / "..data")
        for name in files:
            if not (path / name).is_symlink():
                (path / name).symlink_to(f"..data/{name}")
