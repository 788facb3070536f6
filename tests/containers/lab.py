"""Starts the lab, and runs commands in it as on a laptop: with kubectl, but without the cluster's DNS names."""

import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

ROOT = Path(__file__).parents[2]
CACHE = Path(os.environ.get("LAB_CACHE", ROOT / "build/containers")).absolute()
"""Has the tools and images, which outlast a run."""
RUN = Path(os.environ.get("LAB_RUN", CACHE / "run")).absolute()
"""Has the logs and volumes of one run. Labs with different directories can run side by side."""
HOME = RUN / "home"
TOOLS = CACHE / "tools/bin"
IMAGES = CACHE / "images"
ENVIRONMENT = {
    "PATH": f"{RUN}/bin:{TOOLS}:/usr/sbin:/usr/bin",
    "HOME": str(HOME),
    "KUBECONFIG": str(RUN / "kubeconfig"),
    "GOGC": "300",  # The programs of Kubernetes then collect garbage less often.
    "LANG": "C.UTF-8",
    "LAB_CACHE": str(CACHE),
    "LAB_RUN": str(RUN),
    "PYTHONPATH": f"{ROOT}:{ROOT}/router",
}
WAIT_SECONDS_MAX, SCRIPT_SECONDS_MAX = 300, 900
"""These limits only end a story that hangs, so they must suffice on a busy machine."""
_REAL_KUBECTL = f'case " $* " in *" exec "* | *" port-forward "*) ;; *) exec {TOOLS}/kubectl "$@" ;; esac'


def image_config(name):
    """Return the OCI configuration of an image, with the directories of its file system in ``Layers``."""
    return json.loads((IMAGES / f"{name.rpartition('/')[2]}.json").read_text())


def first_child(pid):
    with suppress(OSError, IndexError):
        return int(Path(f"/proc/{pid}/task/{pid}/children").read_text().split()[0])
    return None


def _init_pid():
    with suppress(OSError):
        pid = (RUN / "pid").read_text()
        if "tests.containers.cluster" in Path(f"/proc/{pid}/cmdline").read_text():
            return first_child(pid)
    return None


def _prepare_directory():
    if (RUN / "pid").exists():
        shutil.rmtree(RUN)
    HOME.mkdir(parents=True)
    (HOME / "examples").symlink_to(ROOT / "examples")
    (RUN / "bin").mkdir()
    programs = {name: f"-m tests.containers.commands {name}" for name in ("docker", "kubectl")}
    for name, arguments in (programs | {"shardraft": "-m shardraft", "python": ""}).items():
        first = _REAL_KUBECTL if name == "kubectl" else ""
        (RUN / "bin" / name).write_text(f'#!/bin/sh\n{first}\nexec {sys.executable} {arguments} "$@"\n')
        (RUN / "bin" / name).chmod(0o755)


@contextmanager
def running():
    """Run an empty lab during the block. It ends with its standard input, and so never outlives this process."""
    assert _init_pid() is None, f"a lab is running in {RUN}: stop it, or set LAB_RUN to another directory"
    _prepare_directory()
    isolation = ["unshare", "--net", "--mount", "--pid", "--mount-proc", "--kill-child"]
    command = [*isolation, sys.executable, "-m", "tests.containers.cluster"]
    with (
        open(RUN / "events.log", "w") as log,
        subprocess.Popen(
            command,
            env=ENVIRONMENT,
            cwd=RUN,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            start_new_session=True,
        ) as process,
    ):
        (RUN / "pid").write_text(str(process.pid))
        assert process.stdout.readline() == b"ready\n", (RUN / "events.log").read_text()
        yield


def inside(*command):
    """Return the command line that runs ``command`` in the lab's home directory."""
    pid = _init_pid()
    assert pid, f"no lab is running in {RUN}"
    variables = [f"{name}={value}" for name, value in ENVIRONMENT.items()]
    return ["nsenter", f"--target={pid}", "--net", "--mount", "--pid", "env", "-i", f"-C{HOME}", *variables, *command]


def attempt(script, stdin=""):
    """Run a shell script in the lab, and print it with its output."""
    command = inside("timeout", str(SCRIPT_SECONDS_MAX), "bash", "-eo", "pipefail", "-c", script)
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    print(f"$ {script.strip()}\n{result.stdout[-3000:]}{result.stderr[-3000:]}", flush=True)
    return result


def shell(script, stdin=""):
    """Run a script that must succeed, and return its standard output."""
    result = attempt(script, stdin)
    assert result.returncode == 0, f"{script}\n{result.stdout}{result.stderr}"
    return result.stdout


def refusal(script):
    """Run a script that must fail, and return all its output."""
    result = attempt(script)
    assert result.returncode != 0, script
    return result.stdout + result.stderr


def _repeated(command):
    """Return a script that repeats ``command`` at growing intervals, and prints the output of its first success."""
    pause = f'echo "$output" >&2; [ $SECONDS -lt {WAIT_SECONDS_MAX} ]; sleep $((2 + SECONDS / 10))'
    return f'SECONDS=0; until output=$({command}); do {pause}; done; echo "$output"'


def awaiting_health(script):
    """Return ``script`` with each health check repeated until it passes, because a replica may still be catching up."""
    return re.sub(r"(?m)^.*shardraft health$", lambda line: _repeated(line[0]), script)


def until(script):
    """Repeat a command until it succeeds, and return its output."""
    return shell(_repeated(script))
