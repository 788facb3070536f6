"""Builds the lab's images with buildah. A Debian tree from debootstrap replaces the Dockerfile's two base images."""

import json
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from tests.containers.lab import CACHE, IMAGES, ROOT, image_config
from tests.upgrade.released import COMMITS, unpack

DOCKERFILE = ROOT / "examples/deploy/Dockerfile"
BASE, WHEELS = CACHE / "base", CACHE / "wheels"


def _buildah(*arguments):
    storage = [f"--root={CACHE}/storage", f"--runroot={CACHE}/storage-run", "--storage-driver=vfs"]
    command = ["unshare", "--net", "--mount", "buildah", *storage, *arguments]
    return subprocess.check_output(command, text=True, env={"PATH": "/usr/sbin:/usr/bin"}).strip()


def _create_base_images():
    if not (BASE / "usr/bin/python3").exists():
        subprocess.run(["debootstrap", "--variant=minbase", "--include=python3-venv", "bookworm", BASE], check=True)
    for downloads in ("var/cache/apt", "var/lib/apt/lists"):
        shutil.rmtree(BASE / downloads, ignore_errors=True)
    container = _buildah("from", "scratch")
    _buildah("copy", container, BASE, "/")
    _buildah("config", "--env=PATH=/usr/local/bin:/usr/sbin:/usr/bin", "--env=LANG=C.UTF-8", container)
    _buildah("commit", "--quiet", container, "docker.io/library/python:3.11-slim-bookworm")
    _buildah("config", "--env=PIP_NO_INDEX=1", "--env=PIP_FIND_LINKS=/wheels", container)
    _buildah("commit", "--quiet", "--rm", container, "docker.io/library/python:3.11-bookworm")


def _save(tag, config):
    IMAGES.mkdir(exist_ok=True)
    (IMAGES / f"shardraft:{tag}.json").write_text(json.dumps(config))


def build():
    """Build the unchanged Dockerfile as shardraft:built. It is plain Python, because the base has no compiler."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    wanted = project["project"]["dependencies"] + project["build-system"]["requires"]
    download = [sys.executable, "-m", "pip", "download", "--quiet", "--python-version=3.11", "--only-binary=:all:"]
    subprocess.run([*download, f"--constraint={ROOT}/constraints.txt", f"--dest={WHEELS}", *wanted], check=True)
    if "3.11-bookworm" not in _buildah("images"):
        _create_base_images()
    _buildah("rm", "--all")
    _buildah(
        *("build", "--isolation=chroot", "--pull-never", f"--volume={WHEELS}:/wheels:ro", "--build-arg=COMPILED=0"),
        *(f"--ignorefile={DOCKERFILE}.dockerignore", f"--file={DOCKERFILE}", "--tag=shardraft:built", ROOT),
    )
    _buildah("rmi", "--prune")
    config = json.loads(_buildah("inspect", "--type=image", "shardraft:built"))["OCIv1"]["config"]
    _save("built", config | {"Layers": [_buildah("mount", _buildah("from", "--pull-never", "shardraft:built"))]})


def _with_tree(name, tree):
    """Return shardraft:built with one more layer, in which a source tree or a compiled tree replaces the package."""
    layer = IMAGES / name
    shutil.rmtree(layer, ignore_errors=True)
    target = layer / "opt/tree"
    target.mkdir(parents=True)
    parts = [path for pattern in ("shardraft*", "router", "schema") for path in tree.glob(pattern)]
    subprocess.run(["cp", "-rL", "--preserve=timestamps", *parts, target], check=True)
    subprocess.run([sys.executable, "-m", "compileall", "-q", target], check=True)
    built = image_config("shardraft:built")
    variables = [*built["Env"], "PYTHONPATH=/opt/tree:/opt/tree/router"]
    return built | {"Layers": [str(layer), *built["Layers"]], "Env": variables}


def tag(tree):
    """Create the tags that the stories use: local and next are this version, with the code of ``tree`` if given."""
    config = _with_tree("local", tree) if tree else image_config("shardraft:built")
    _save("local", config)
    _save("next", config)
    for version in ("0.8.0", "0.11.0"):
        with tempfile.TemporaryDirectory() as folder:
            assert not (reason := unpack(Path(folder), COMMITS[version])), reason
            _save(version, _with_tree(version, Path(folder)))
