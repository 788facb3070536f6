"""Workers book a seat only if a range has fewer than 100 keys, while leaders are killed."""

from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest

from shardraft_router.blocking import DeadlineExceeded, open_router
from tests.eventually import eventually
from tests.process.cluster import process_cluster

pytestmark = pytest.mark.slow

WORKERS, SEATS = 32, 100


@pytest.mark.nightly
@pytest.mark.parametrize("prefix", ["seats/", "{seats}/"])
def test_exactly_the_available_seats_are_booked(tmp_path, prefix):
    acknowledged = []

    def book(transaction, seat):
        taken = dict(transaction.scan(prefix=prefix))
        if seat not in taken and len(taken) < SEATS:
            transaction.put(seat, b"")
        return seat in taken or len(taken) < SEATS

    def book_until_answered(router, seat):
        for _ in range(4):
            try:
                return router.transact(lambda transaction: book(transaction, seat))
            except DeadlineExceeded:
                continue  # The next call finds the seat if this one has booked it.
        raise AssertionError(f"no answer for {seat!r}")

    def work(worker):
        with open_router(cluster.voter_endpoints, timeout_seconds=60) as router:
            for number in count():
                seat = f"{prefix}{worker}.{number}".encode()
                if not book_until_answered(router, seat):
                    return
                acknowledged.append(seat)

    with process_cluster(tmp_path, shards=4) as cluster, ThreadPoolExecutor(WORKERS) as pool:
        with open_router(cluster.voter_endpoints, timeout_seconds=60) as router:
            shard = router.admin.shard_of(prefix)
        workers = [pool.submit(work, worker) for worker in range(WORKERS)]
        for booked in (10, 40, 70):
            eventually(lambda booked=booked: len(acknowledged) >= booked, within_seconds=240)
            leader = cluster.leader_of(shard if booked == 40 or "{" in prefix else 1)
            cluster.processes[leader].kill()
            cluster.start(leader)
        for worker in workers:
            worker.result()
        with open_router(cluster.voter_endpoints, timeout_seconds=60) as router:
            assert [key for key, _ in router.scan(prefix=prefix)] == sorted(acknowledged)
    assert len(acknowledged) == SEATS
