"""Builds the lab's images, or runs commands in a lab. Run it as root, after make container-deps.

In the lab, docker, kubectl, helm and shardraft work as in the manual. The images are shardraft:local, shardraft:next,
shardraft:0.8.0 and shardraft:0.11.0, and the nodes are node-1 to node-6.
LAB_CACHE moves the tools and images, and LAB_RUN the logs.
"""

import argparse
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path

from tests.containers import images, lab


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.containers", description=__doc__)
    actions = parser.add_subparsers(dest="action", required=True)
    building = actions.add_parser("images", help="build the images")
    building.add_argument("--tree", type=Path, help="run the code of this source tree or compiled tree")
    building.add_argument("--reuse", action="store_true", help="keep the last build of the Dockerfile")
    for action, text in {"run": "in a new lab, which ends with it", "enter": "in the lab that is running"}.items():
        entering = actions.add_parser(action, help=f"run a command, by default a shell, {text}")
        entering.add_argument("command", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    if options.action == "images":
        if not options.reuse:
            images.build()
        return images.tag(options.tree)
    with lab.running() if options.action == "run" else nullcontext():
        return subprocess.call(lab.inside(*options.command or ["bash"]))


if __name__ == "__main__":
    sys.exit(main())
