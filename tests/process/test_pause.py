"""Hosts paused with SIGSTOP. A leader that resumes after the election timeout must not serve stale reads."""

from __future__ import annotations

import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from shardraft.errors import NotLeader
from shardraft.requests import Consistency, ErrorReply, ReadReply, ReadRequest
from shardraft.wire.client import encode_request
from tests.eventually import eventually
from tests.process.cluster import BEHIND_UNDER_LOAD_MAX, process_cluster
from tests.process.wire_client import WireClient
from tests.process.workload import workload

pytestmark = pytest.mark.slow

READERS = 16
"""Enough connections that the resumed leader handles some reads before any message from the new leader."""


def test_a_paused_leader_serves_no_stale_read_after_it_resumes(tmp_path: Path) -> None:
    with process_cluster(tmp_path, shards=1) as cluster, workload(cluster) as load, ExitStack() as stack:
        sleeper, shard_map = cluster.leader_of(1), cluster.shard_map()
        clients = [stack.enter_context(WireClient(cluster.endpoints[sleeper])).hello() for _ in range(READERS)]
        cluster.processes[sleeper].send_signal(signal.SIGSTOP)
        load.wait_for_more()  # A new leader acknowledges writes that the paused leader does not have.
        key, written = next(reversed(load.acknowledged.items()))
        request = ReadRequest(1, 1, 1, 10_000, Consistency.LINEARIZABLE, [shard_map.routing_key(key)])
        for client in clients:
            client.send(encode_request(request))
        cluster.processes[sleeper].send_signal(signal.SIGCONT)
        for client in clients:
            reply = client.reply()
            if isinstance(reply, ReadReply):
                assert reply.revisions[0] >= written.revision
            else:
                assert isinstance(reply, ErrorReply)
                assert isinstance(reply.error, NotLeader)
        eventually(lambda: cluster.shard_status(sleeper, 1).role == "follower")
        load.wait_for_more()


def test_a_paused_follower_catches_up_without_disrupting_the_leader(tmp_path: Path) -> None:
    with process_cluster(tmp_path, shards=1) as cluster, workload(cluster) as load:
        leader = cluster.leader_of(1)
        sleeper = cluster.processes[next(each for each in cluster.hosts if each != leader)]
        term = cluster.shard_status(leader, 1).term
        sleeper.send_signal(signal.SIGSTOP)
        load.wait_for_more(1000)
        sleeper.send_signal(signal.SIGCONT)
        load.wait_for_more()
        cluster.wait_until_ready(BEHIND_UNDER_LOAD_MAX)
        # The follower's pre-vote was rejected, so the term did not change (thesis 9.6).
        assert cluster.shard_status(leader, 1).term == term
