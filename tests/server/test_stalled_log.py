"""A stalled or failing standard error costs log lines, and never stops a process."""

import os
import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from shardraft.local.layout import LOOPBACK, SHARDRAFT
from shardraft.platform.standard_error import QUEUED_LINES_MAX, DroppingStream
from shardraft_router import blocking
from tests.ports import reserve_port


@pytest.fixture
def full_pipe():
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    with suppress(BlockingIOError):
        while True:
            os.write(writing, b"\n" * 512)
    os.set_blocking(writing, True)
    with open(reading) as reader, open(writing, "w") as writer:
        yield reader, writer


@pytest.mark.parametrize("is_blocking", [True, False])
def test_lines_beyond_the_queue_are_dropped_and_reported(full_pipe, is_blocking):
    reader, writer = full_pipe
    os.set_blocking(writer.fileno(), is_blocking)
    stream, total = DroppingStream(writer.fileno(), str.encode, "dropped={}\n".format), QUEUED_LINES_MAX + 50
    for number in range(total):
        stream.write(f"{number}\n")
    assert stream.dropped_lines in (49, 50)  # The thread may have taken one line.
    assert not stream.drain(0)
    with ThreadPoolExecutor() as pool, writer:
        text = pool.submit(reader.read)
        assert stream.drain(60)
    *lines, report = text.result().split()
    assert report == f"dropped={total - len(lines)}"
    assert lines == sorted(lines, key=int)


def test_lines_that_cannot_be_written_are_counted(full_pipe):
    reader, writer = full_pipe
    reader.close()
    stream = DroppingStream(writer.fileno(), str.encode, str)
    stream.write("lost\n")
    assert stream.drain(60)
    assert stream.dropped_lines == 1


@pytest.mark.slow
def test_a_crash_prints_its_traceback_if_it_can_and_always_exits(full_pipe):
    script = "from shardraft.server.telemetry import log_to_stderr; log_to_stderr('info', 'text'); 1 / 0"
    command = [sys.executable, "-c", script]
    assert b"ZeroDivisionError" in subprocess.run(command, capture_output=True, check=False).stderr
    assert subprocess.run(command, stderr=full_pipe[1], timeout=60, check=False).returncode == 1


@pytest.mark.slow
def test_a_host_and_its_gateway_serve_and_stop_with_a_full_pipe(full_pipe, tmp_path):
    ports = iter(reserve_port, None)
    endpoint, http = f"{LOOPBACK}:{next(ports)}", f"{LOOPBACK}:{next(ports)}"
    command = f"host --id 1 --shards 1 --listen {endpoint} --peer 1={endpoint} --http {http}".split()
    with subprocess.Popen([*SHARDRAFT, *command, f"--data-dir={tmp_path}"], stderr=full_pipe[1]) as host:
        try:
            with blocking.open_router(endpoint, timeout_seconds=60) as router:
                router.put(b"key", b"value")
            with urllib.request.urlopen(f"http://{http}/metrics", timeout=60) as response:
                metrics = response.read().decode()
            assert 'shardraft_log_lines_dropped_total{host="1"} 0' in metrics
            assert "\nshardraft_gateway_log_lines_dropped_total 0" in metrics
            host.terminate()
            assert host.wait(60) == 0
        finally:
            host.kill()
