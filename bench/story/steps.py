"""The steps of the story, on three hosts with eight shards."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from bench.harness.launching import LOOPBACK, Processes, free_ports
from bench.harness.machine import describe_machine
from bench.story.bystander import LEASED_KEY, Bystander
from bench.story.data import BATCH_BYTES, Data, StoryError
from bench.story.link import Link
from bench.story.memory import HOST_MEMORY_BYTES, limit_memory
from bench.story.report import HEADER, KILL_STEP, SPLIT_STEP, Step, measure, missed_targets, save_stories
from shardraft_router import ShardraftError, Stale
from shardraft_router.blocking import Router, open_router

FOUNDERS, LOST_HOST, NEW_HOST, RESTORED_HOST = (1, 2, 3), 3, 4, 9
FIRST_TIER, SECOND_TIER = 101, 201
WRITERS = 4
BREAKS_PER_COPY = 3
BREAK_BYTES_MIN = 16_000_000
"""A break loses the data in flight, so a copy could not advance between much closer breaks."""
WAIT_SECONDS_MAX = 1800
POLL_SECONDS = 0.5
SIZE_RATIO_MAX = 1.25
"""How much the sizes that the voters of a shard report may differ."""
_SHARDRAFT = (sys.executable, "-m", "shardraft")


class Story:
    """One cluster and its data. The processes run until ``stack`` closes."""

    def __init__(self, stack: ExitStack, directory: Path, megabytes: int) -> None:
        hosts = (*FOUNDERS, NEW_HOST)
        members = (*hosts, RESTORED_HOST, FIRST_TIER, SECOND_TIER)
        ports = dict(zip(members, free_ports(len(members)), strict=True))
        self.addresses = {member: f"{LOOPBACK}:{port}" for member, port in ports.items()}
        self.endpoint = ",".join(self.addresses[host] for host in FOUNDERS if host != LOST_HOST)
        self.directory, self.data, self.saved = directory, Data(megabytes), Data(megabytes)
        break_bytes = max(BREAK_BYTES_MIN, megabytes * BATCH_BYTES // BREAKS_PER_COPY)
        self.link = Link(stack, [ports[host] for host in hosts], break_bytes)
        self.distant = (sys.executable, "-m", "bench.story.distant", json.dumps(self.link.routes))
        # The servers run in ``directory``, and must import the same build as this process.
        self.servers = Processes(directory, os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)})
        self.memory_limits = {host: limit_memory(stack, str(host)) for host in (*hosts, RESTORED_HOST)}
        stack.callback(self.servers.stop)
        for host in FOUNDERS:
            self.start("host", host, "--shards=8", *[f"--peer={peer}={self.addresses[peer]}" for peer in FOUNDERS])
        self.router = stack.enter_context(open_router(self.endpoint))
        self.wait_until(partial(_is_serving, self.router), "the new cluster")

    def steps(self) -> list[tuple[str, Callable[[], None]]]:
        batches, check = self.data.batches, partial(self.data.check, self.router)
        split_at, kill_at = len(batches) * 7 // 10, len(batches) * 85 // 100
        return [
            ("load", partial(self.write, batches[:split_at], 1)),
            (SPLIT_STEP, partial(self.load_during, self.split, batches[split_at:kill_at])),
            (KILL_STEP, partial(self.load_during, self.kill_leader, batches[kill_at:])),
            ("replace a host", self.replace_host),
            ("first tier", partial(self.add_learner, FIRST_TIER, self.endpoint)),
            ("second tier", partial(self.add_learner, SECOND_TIER, self.addresses[FIRST_TIER])),
            ("back up", self.back_up),
            ("overwrite", partial(self.write, batches, 2)),
            ("read", check),
            ("delete", partial(self.write, [batch for batch in batches if batch % 5], None)),
            ("catch up", self.catch_up),
            ("read again", check),
            ("restore", self.restore),
        ]

    def start(self, role: str, member: int, *options: str) -> None:
        program = self.distant if role == "learner" else (*self.memory_limits[member], *_SHARDRAFT)
        identity = f"--id={member}", f"--listen={self.addresses[member]}", f"--data-dir={member}"
        self.servers.start(str(member), [*program, role, *identity, *options])

    def wait_until(self, condition: Callable[[], object], what: str) -> None:
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while not condition():
            self.servers.check()
            if time.monotonic() > deadline:
                raise StoryError(f"timed out after {WAIT_SECONDS_MAX} s while waiting for {what}")
            time.sleep(POLL_SECONDS)

    def write(self, batches: Sequence[int], version: int | None) -> None:
        with ThreadPoolExecutor(WRITERS) as pool:
            list(pool.map(partial(self.data.write, self.router, version=version), batches))

    def load_during(self, action: Callable[[], None], batches: Sequence[int]) -> None:
        """Load ``batches``, and write them again until ``action`` has ended."""
        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(action)
            self.write(batches, 1)
            while not running.done():
                self.write(batches, 1)
            running.result()

    def split(self) -> None:
        self.router.admin.split(self.router.admin.shard_of(LEASED_KEY), timeout_seconds=60)

    def kill_leader(self) -> None:
        """Kill the host that leads the bystander's lock, restart it, and wait until it has replayed its log."""
        shard = self.router.admin.shard_of(LEASED_KEY)
        leader = next(each.leader for each in self.router.admin.view().shards if each.shard == shard)
        if not leader:
            raise StoryError(f"shard {shard} has no leader")
        wanted = self.applied_indexes(leader)
        self.servers.kill(str(leader))
        self.servers.start_again(str(leader))
        self.wait_until(partial(self.has_applied, leader, wanted), f"the restart of host {leader}")

    def replace_host(self) -> None:
        # Without the logs, new replicas need snapshots at every size.
        for shard in self.router.admin.view().shards:
            for host in FOUNDERS:
                self.router.admin.compact(shard.shard, host, timeout_seconds=60)
        self.servers.remove(str(LOST_HOST))
        shutil.rmtree(self.directory / str(LOST_HOST))
        self.start("host", NEW_HOST, f"--join={self.endpoint}")
        self.wait_until(lambda: "started" in self.servers.log_path(str(NEW_HOST)).read_text(), "the new host")
        run_command(
            *_SHARDRAFT, "member", "replace", f"--host={LOST_HOST}", f"--by={NEW_HOST}", f"--endpoint={self.endpoint}"
        )
        replicas = [replica for report in self.router.admin.survey() for replica in report.replicas]
        for number in {replica.shard for replica in replicas}:
            sizes = [replica.size_bytes for replica in replicas if replica.shard == number]
            if max(sizes) > SIZE_RATIO_MAX * min(sizes):
                raise StoryError(f"the voters of shard {number} report the sizes {sizes}")

    def add_learner(self, learner: int, parent: str) -> None:
        self.start("learner", learner, f"--parent={parent}")
        self.check_learner(learner)
        if not self.link.breaks:
            raise StoryError(f"the link has not broken, because it has carried only {self.link.carried_bytes} bytes")

    def catch_up(self) -> None:
        for learner in FIRST_TIER, SECOND_TIER:
            self.check_learner(learner)

    def applied_indexes(self, member: int) -> dict[int, int]:
        replies = [reply for reply in self.router.admin.view().processes if reply.host == member]
        return {shard.shard: shard.applied_index for reply in replies for shard in reply.shards}

    def has_applied(self, member: int, wanted: dict[int, int]) -> bool:
        applied = self.applied_indexes(member)
        return all(applied.get(shard, 0) >= index for shard, index in wanted.items())

    def check_learner(self, learner: int) -> None:
        """Wait until the learner is current while writes continue, and then read a key of each batch from it."""

        def has_reached(wanted: dict[int, int]) -> bool:
            self.data.write(self.router, 0, self.data.versions[0])
            return self.has_applied(learner, wanted)

        for what in ("the snapshots", "the writes since"):
            if not (wanted := self.applied_indexes(FOUNDERS[0])):
                raise StoryError(f"host {FOUNDERS[0]} does not report its status")
            self.wait_until(partial(has_reached, wanted), f"{what} at learner {learner}")
        with open_router(address := self.addresses[learner]) as router:
            router.prefer(address)
            for batch in self.data.batches:
                key = self.data.keys(batch)[0]
                is_served = partial(_is_served, router, address, key, self.data.pairs(batch).get(key))
                self.wait_until(is_served, f"a read from learner {learner}")

    def back_up(self) -> None:
        self.saved.versions = list(self.data.versions)
        run_command(*self.distant, "backup", f"{self.directory}/backup", f"--endpoint={self.endpoint}")

    def restore(self) -> None:
        address = self.addresses[RESTORED_HOST]
        peer, target = f"--peer={RESTORED_HOST}={address}", f"--data-dir={self.directory}/{RESTORED_HOST}"
        run_command(*_SHARDRAFT, "restore", f"{self.directory}/backup", f"--id={RESTORED_HOST}", peer, target)
        self.start("host", RESTORED_HOST, peer)
        with open_router(address) as router:
            self.wait_until(partial(_is_serving, router), "the restored cluster")
            self.saved.check(router)


def _is_serving(router: Router) -> bool:
    with suppress(ShardraftError):
        router.get_many([f"absent/{number}" for number in range(100)])
        return bool(router.admin.view().level.in_use)
    return False


def _is_served(router: Router, address: str, key: bytes, value: bytes | None) -> bool:
    """Returns whether the learner at ``address`` has answered a read of ``key``. Raises if its value is wrong."""
    reading = router.read(key, Stale())
    if reading.served_by == address and reading.value != value:
        raise StoryError(f"the learner at {address} has a wrong value for {key!r}")
    return reading.served_by == address


def run_command(*command: str) -> None:
    ran = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_SECONDS_MAX, check=False)
    if ran.returncode:
        raise StoryError(f"{' '.join(command)} exited with code {ran.returncode}: {ran.stderr[-1000:]}")


def run_story(directory: Path, megabytes: int) -> list[Step]:
    """Run the steps until one does not finish, and print the measurements of each."""
    steps = []
    with ExitStack() as stack:
        story = Story(stack, directory, megabytes)
        bystander = Bystander(stack, story.endpoint)
        if failures := bystander.take_calls().failures:
            raise StoryError(failures[0])
        memory = f"{HOST_MEMORY_BYTES >> 20:,} MiB per host" if all(story.memory_limits.values()) else "no memory limit"
        print(f"\nstory, {megabytes:,} MB, {memory}; {describe_machine(directory)}\n{HEADER}", flush=True)
        for name, action in story.steps():
            step, has_finished = measure(name, action, story.servers, bystander)
            steps.append(step)
            print(step, *(f"  FAILED: {failure}" for failure in step.failures()), sep="\n", flush=True)
            if not has_finished:
                break
        print(f"the link carried {story.link.carried_bytes / 1e6:,.0f} MB, and broke {story.link.breaks} times")
    return steps


def run_stories(sizes: Sequence[int], parent: Path | None) -> None:
    """Run the story for each size in megabytes, and exit with code 1 if one has failed. ``parent`` keeps the logs."""
    stories = {}
    if parent is not None:
        parent.mkdir(parents=True, exist_ok=True)
    for megabytes in sizes:
        with tempfile.TemporaryDirectory(dir=parent) as name:
            try:
                stories[megabytes] = run_story(Path(name).resolve(), megabytes)
            finally:
                if parent is not None:
                    for log in Path(name).glob("*.log"):
                        log.replace(parent / f"story-{megabytes}-{log.name}")
    for target in missed_targets(stories):
        print(f"missed target: {target}")
    if any(step.failures() for steps in stories.values() for step in steps):
        raise SystemExit("the story has failed")
    save_stories(stories)
