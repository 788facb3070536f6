"""Takes the picture of the status page for the README: ``python -m docs.tools.picture [PATH]``.

It needs the packages of ``make test-ui``, and takes about 80 seconds. The picture shows real figures, so use the
compiled build on an otherwise idle machine.
"""

import argparse
import os
import random
import shutil
import tempfile
import threading
import time
from pathlib import Path
from urllib.request import urlopen

from playwright.sync_api import sync_playwright

from shardraft.local.layout import free_ports
from shardraft_router import blocking
from tests.dev_cluster import dev_cluster
from tests.rules import ROOT
from tests.stages.ui.browsing import FLAGS, VIEWPORT

KEYS = [b"user/%06d" % number for number in range(50_000)]
BATCH_KEYS = 200
PAUSE_SECONDS = 0.01
"""The pause between requests. It leaves CPU time for the learners, also on a machine with two cores."""


def write_and_read(endpoints: list[str], stop: threading.Event) -> None:
    with blocking.open_router(endpoints) as router:
        while not stop.wait(PAUSE_SECONDS):
            router.put_many(dict.fromkeys(random.sample(KEYS, BATCH_KEYS), bytes(100)))
            for key in random.sample(KEYS, 5):
                router.get(key)


def survey(base: str, seconds: float) -> None:
    """Poll as an open page does, so that the charts have a history without a browser competing for the CPU."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        urlopen(f"{base}ui/api/cluster").close()
        time.sleep(1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("path", nargs="?", type=Path, default=ROOT / "docs/status-page.png")
    parser.add_argument("--seconds", type=float, default=55, help="the length of the charts (default: 55)")
    arguments, stop = parser.parse_args(), threading.Event()
    with tempfile.TemporaryDirectory() as directory, sync_playwright() as playwright:
        chromium = os.environ.get("CHROMIUM") or shutil.which("chromium")
        page = playwright.chromium.launch(executable_path=chromium, args=FLAGS).new_page(viewport=VIEWPORT)
        # The load of a shard is unknown until its first window has ended, which by default takes a minute.
        (config := Path(directory, "config.toml")).write_text("[planner]\nload_window_ms = 30000\n")
        with dev_cluster(Path(directory), f"--config={config}", f"--http=127.0.0.1:{next(free_ports(()))}") as cluster:
            base = f"http://{cluster.ready_info['http']}/"
            load = threading.Thread(target=write_and_read, args=(cluster.endpoints, stop))
            load.start()
            try:
                survey(base, arguments.seconds)
                page.goto(f"{base}ui/")
                page.wait_for_selector("#grid .leader")
                page.screenshot(path=arguments.path, full_page=True)
            finally:
                stop.set()
                load.join()


if __name__ == "__main__":
    main()
