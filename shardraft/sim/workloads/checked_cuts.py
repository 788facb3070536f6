"""Makes one read at a cut, as the real router does, and checks that its result is whole and fresh."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence

from shardraft.requests import Consistency
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.shard_map import ShardMap
from shardraft.sim.checks.scans import ScanCheck, covered_by
from shardraft.sim.checks.whole_reads import Floors, WholeReadCheck, committed_floors
from shardraft.sim.client import SimClient
from shardraft.sim.world import World
from shardraft.types import NEVER_US, Revision
from shardraft_router.core.calls import UNPROVED_US
from shardraft_router.core.cuts.reads import CutRead
from shardraft_router.core.cuts.scans import CutCount, CutScan
from shardraft_router.core.freshness import Demand, Freshness
from shardraft_router.core.scans.cursors import Row
from shardraft_router.core.scans.ordered_pages import ScanOptions
from shardraft_router.core.tasks import Steps


class CommitTimes:
    """Samples of what was committed when. An age is checked against the last sample that it must include."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._times_us: list[int] = []
        self._samples: list[Floors] = []

    def sample(self) -> Floors:
        self._times_us.append(self._world.agenda.now_us)
        self._samples.append(committed_floors(self._world))
        return self._samples[-1]

    def older_than(self, age_us: int) -> list[Floors]:
        """Return the floors of a result that may be ``age_us`` old now."""
        count = bisect_left(self._times_us, self._world.agenda.now_us - age_us)
        return self._samples[count - 1 : count]


class CheckedCutRead:
    """Create it when the read begins, and run one of its methods. They raise the read's ``ShardraftError``.

    ``causes`` has the revisions that the token of ``policy`` covers. A scan's consumer waits for ``pause_us()`` after
    each page with rows.
    """

    def __init__(
        self, world: World, client: SimClient, times: CommitTimes, policy: Freshness, causes: dict[bytes, Revision],
        timeout_us: int, pause_us: Callable[[], int],
    ) -> None:  # fmt: skip
        shard_map = client.core.shard_map
        assert shard_map is not None, "a router learns of cuts with its shard map"
        self.rows: list[Row] = []
        self.has_paused = False
        """Whether the consumer has waited before the scan had finished, so that the scan depended on its pins."""
        self._world = world
        self._client = client
        self._shard_map: ShardMap = shard_map
        self._times = times
        self._policy = policy
        self._timeout_us = timeout_us
        self._pause_us = pause_us
        committed = times.sample()
        age_us = policy.age_us_max if isinstance(policy, Demand) else None if policy is Consistency.STALE else 0
        self._floors = [] if age_us is None else times.older_than(age_us) if age_us else [committed]
        self._floors.append(Floors(world, {}, dict(causes)))

    def get_many(self, keys: Sequence[bytes]) -> Steps:
        read = CutRead(self._client.core, keys, self._policy, self._deadline_us())
        yield from read.run()
        revisions = dict(zip(keys, read.group.revisions(), strict=True))
        self.rows = [(key, value, revisions[key], 0) for key, value in read.group.found().items()]
        for key, value, revision, _ in self.rows:
            self._world.result_checks.check_write_result(key, revision, value)
        self._check(read.group.as_of_us).check_keys(keys, revisions, True)

    def scan(self, wanted: KeyRange, options: ScanOptions, page_bytes: int = 0) -> Steps:
        """An unordered scan must have no limit. With ``page_bytes``, which must not be reached, this is a list."""
        scan = CutScan(self._client.core, self._shard_map, wanted, options, page_bytes=page_bytes)
        each_key = ScanCheck(self._world, wanted, {})
        yield from self._drive(scan)
        rows = self.rows if options.ordered or options.reverse else sorted(self.rows)
        each_key.check_rows(rows, options.limit, options.reverse, options.keys_only)
        covered = covered_by(rows, wanted, options.limit, options.reverse)
        self._check(scan.as_of_us).check_range(covered, self._revisions(), True)

    def drain(self, wanted: KeyRange, is_exact: bool) -> Steps:
        """Read as an export does or, if ``is_exact``, as the listing of a stream."""
        early_rows: dict[bytes, Row | None] = {}
        options, each_key = ScanOptions(self._policy), ScanCheck(self._world, wanted, {})
        scan = CutScan(self._client.core, self._shard_map, wanted, options, None, is_exact, early_rows)
        yield from self._drive(scan)
        by_key: dict[bytes, Row | None] = {row[0]: row for row in self.rows}
        by_key.update(early_rows)
        self.rows = sorted([each for each in by_key.values() if each is not None])
        each_key.check_rows(self.rows, None, False, False)
        check = self._check(scan.as_of_us)
        check.check_range(wanted, self._revisions(), True)
        for start in scan.starts if is_exact else []:
            check.check_start(start, self._revisions())

    def count(self, wanted: KeyRange) -> Steps:
        count = CutCount(self._client.core, self._shard_map, wanted, self._policy)
        yield from self._drive(count)
        self._check(count.as_of_us).check_count(wanted, count.total)

    def _deadline_us(self) -> int:
        return self._client.clock.now_us() + self._timeout_us

    def _drive(self, scan: CutScan) -> Steps:
        try:
            while not scan.finished:
                deadline_us = self._deadline_us()
                while (call := scan.step(deadline_us)) is not None:
                    yield call
                rows = scan.take_rows()
                self.rows += rows
                if rows and not scan.finished and (pause_us := self._pause_us()):
                    self.has_paused = True
                    yield self._client.core.tasks.sleep(pause_us)
        finally:
            scan.close()

    def _revisions(self) -> dict[bytes, Revision]:
        return {row[0]: row[2] for row in self.rows}

    def _check(self, as_of_us: int) -> WholeReadCheck:
        """Return the check of a result that must be as fresh as its policy demands, and as its age claims."""
        floors, client = self._floors, self._client
        if UNPROVED_US < as_of_us < NEVER_US:
            age_us = (client.clock.now_us() - as_of_us) * 1_000_000 // (1_000_000 - client.core.limits.rho_ppm)
            floors = floors + self._times.older_than(age_us + 1)
        self._times.sample()
        return WholeReadCheck(self._world, floors, at_cut=True)
