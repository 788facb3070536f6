"""Combines the reports of the hosts that answer a read into one cut."""

from __future__ import annotations

from functools import partial
from typing import Final

from shardraft.errors import ErrorCode, ProtocolError
from shardraft.kv.cuts.cut import ByName, Cut
from shardraft.requests import NO_KEYS, OrderedScanRequest, ScanPart
from shardraft.requests.cuts import COMPLETE, RELEASE, CutReport, CutRequest, decode_cut_report, encode_cut_request
from shardraft.shards.keyspace import KeyRange
from shardraft.types import NEVER_US, Index, Revision
from shardraft_router.core.cuts.context import CutReader
from shardraft_router.core.scans.ordered_pages import HostPage

FORGOTTEN: Final = (
    "a replica lags, or a transaction is half written, and the hosts do not remember all values that were replaced "
    "since: they keep up to past_bytes_max, and those of plain writes only while a stream starts"
)
TOO_OLD: Final = "the last state without a half-written transaction is older than the read policy allows"
PIN_LOST: Final = (
    "the scan's host has lost the values that transactions have replaced since the scan began, or they exceed "
    "pins_bytes_max"
)


class ShardStart:
    """Where a stream continues a cut in one shard."""

    def __init__(self, key_range: KeyRange, index: Index, revision: Revision) -> None:
        self.key_range = key_range
        """The shard's routing keys."""
        self.index = index
        self.revision = revision
        """The shard's revision at ``index``."""
        self.parts: list[tuple[Revision, Revision]] = []
        """The first and last revision of each part above ``index`` that the cut includes."""


def report_in(encoded: bytes) -> CutReport | None:
    try:
        return decode_cut_report(encoded) if encoded else None
    except ValueError as error:
        raise ProtocolError(ErrorCode.INVALID_ARGUMENT, f"a malformed cut: {error}") from None


class ReadCut:
    """The cut of one read. Scans of ascending ranges may share it, and their caller must then ``close`` it.

    An exact cut excludes later plain writes too, so that a stream can continue it.
    """

    def __init__(self, core: CutReader, is_exact: bool = False) -> None:
        self._core = core
        self.is_exact = is_exact
        self.cut = Cut()
        self.is_fixed = False
        self.is_used = False
        """Whether the consumer has received a result at the cut, so that the read cannot start again."""
        self.homes: list[tuple[str, list[KeyRange]]] = []
        """The endpoints that have answered the last round, each with its routing keys."""
        self._minimums: ByName = {}
        """The indexes that satisfied the policy when the read began. Higher ones would keep busy shards ahead of it."""
        self._revisions: ByName = {}
        self._reports: list[CutReport] = []
        self._read = 0
        self._pinned_at: dict[str, ScanPart] = {}

    def request(self, stage: int) -> CutRequest:
        return CutRequest(stage, self._read, self.cut, self.is_exact)

    def will_pin(self, endpoint: str, part: ScanPart) -> int:
        """Return the id of the pins that a request at the fixed cut will create. ``part`` is one of its parts."""
        self._read = self._read or 1 + self._core.cuts.exchange.random.getrandbits(60)
        self._pinned_at[endpoint] = part
        return self._read

    def add_round(self, replies: list[HostPage], checks_freshness: bool) -> str:
        """Lower the cut to the replies, and fix it if they are whole together.

        Returns why the read must start again, or an empty string.
        """
        if len(replies) == 1 and replies[0].reply.cut == COMPLETE:
            self.is_fixed = True
            return ""
        reports = [report for each in replies if (report := report_in(each.reply.cut)) is not None]
        if len(reports) < len(replies):
            return FORGOTTEN
        if len(reports) == 1:
            self.cut, self.is_fixed = reports[0].cut, True
        else:
            self._combine(reports)
        self._reports, self.homes = reports, [(each.endpoint, each.spans) for each in replies]
        for report in reports:
            self._revisions.update(report.revisions)
            if checks_freshness:
                self._minimums = report.minimums | self._minimums
        is_fresh = all(self.cut.at(name) >= index for name, index in self._minimums.items())
        return "" if is_fresh else TOO_OLD

    def _combine(self, reports: list[CutReport]) -> None:
        cut, is_first = self.cut, not self.cut.indexes
        changes = cut.changes
        for report in reports:
            cut.meet(report.cut)
        # An old hold can fail the test of needs in every round. Each host has checked an unchanged cut exactly.
        is_unchanged = not is_first and cut.changes == changes
        self.is_fixed = is_unchanged or all(cut.covers(report.needs) for report in reports)

    def is_kept_by(self, reply: HostPage) -> bool:
        """Returns whether a later round's ``reply`` was read at this cut, and not at a lower one."""
        report = report_in(reply.reply.cut)
        return report is not None and report.cut.indexes == self.cut.indexes

    @property
    def starts(self) -> list[ShardStart]:
        """The positions of a fixed cut that is exact, or was found without rows."""
        cut = self.cut
        starts = {
            name: ShardStart(KeyRange(name, cut.ends[name]), cut.indexes[name], self._revisions[name])
            for name in sorted(cut.indexes)
        }
        for report in self._reports:
            for name, first, last in report.parts:
                starts[name].parts.append((first, last))
        return list(starts.values())

    def start_again(self) -> None:
        self.close()
        self.cut, self.is_fixed, self._revisions = Cut(), False, {}

    def close(self) -> None:
        """Free the pins. If a request for that is lost, the host frees them after a minute."""
        for endpoint, part in self._pinned_at.items():
            cut = encode_cut_request(self.request(RELEASE))
            self._core.call_host(endpoint, partial(_release, part, cut), NEVER_US)
        self._pinned_at, self._read = {}, 0


def _release(part: ScanPart, cut: bytes, request_id: int) -> OrderedScanRequest:
    return OrderedScanRequest(request_id, 0, 1000, [part], NO_KEYS.start, NO_KEYS.end, 1, continues=True, cut=cut)
