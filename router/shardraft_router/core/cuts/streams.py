"""The pages of a scan after its first round. Each goes to the host that answered the last, which has the pins.

That host need not lead the shards any more. If it fails, the other replicas of each shard are tried in turn.
If it is only silent, a page may be hedged.
"""

from __future__ import annotations

from functools import partial

from shardraft.errors import (
    Compacted,
    DeadlineExceeded,
    ErrorCode,
    NotLeader,
    ProtocolError,
    ShardraftError,
    WrongShard,
)
from shardraft.requests import OrderedScanReply, ScanPart
from shardraft.requests.cuts import FIXED, CutRequest
from shardraft.shards.keyspace import KeyRange
from shardraft_router.core.calls import HostCall, detached
from shardraft_router.core.cuts.context import CutReader
from shardraft_router.core.cuts.read_cut import ReadCut
from shardraft_router.core.cuts.requests import ScanRequests, parts_of
from shardraft_router.core.exchange import FINAL_ERRORS
from shardraft_router.core.scans.ordered_pages import HostPage, fits_request
from shardraft_router.core.tasks import Steps


class Search:
    """The failures of a stream since its last page."""

    def __init__(self, home: str, cause: ShardraftError) -> None:
        self.home = home
        """The endpoint that answered the last page."""
        self.cause = cause
        self.tried: list[str] = []
        """The endpoints that have failed in this pass."""
        self.forgotten: list[str] = []
        """The endpoints that can never answer."""

    def after(self, endpoint: str, error: ShardraftError) -> Search:
        search = Search(self.home, self.cause)
        search.tried = [*self.tried, endpoint]
        is_new = isinstance(error, Compacted) and endpoint not in self.forgotten
        search.forgotten = [*self.forgotten, endpoint] if is_new else self.forgotten
        return search


class PinnedStream:
    """The rows of some ranges of routing keys that one host answers together, a page at a time."""

    def __init__(self, endpoint: str, spans: list[KeyRange], unread: KeyRange, middle: bytes = b"") -> None:
        self.endpoint = endpoint
        self.spans = spans
        self.unread = unread
        """The user keys that no page has covered yet. It is never empty."""
        self.middle = middle
        """The key in the middle of the last page, or empty. Once it has been merged, the next page is requested."""
        self.call: HostCall | None = None
        self.parts: list[ScanPart] = []
        """The parts of ``call``."""
        self.search: Search | None = None
        self.must_pause = False
        """Whether a pass of the search has failed, so that the next request must wait."""


class PinnedStreams:
    """The unfinished streams of one scan."""

    def __init__(self, core: CutReader, cut: ReadCut, requests: ScanRequests) -> None:
        self._core = core
        self._cut = cut
        self._requests = requests
        self.options = requests.options
        self.streams: list[PinnedStream] = []

    def send(
        self, stream: PinnedStream, parts: list[ScanPart], asked: CutRequest, limit: int, deadline_us: int
    ) -> HostCall:
        core, shard_map = self._core, self._core.shard_map
        assert shard_map is not None
        if asked.stage == FIXED:
            asked.read = self._cut.will_pin(stream.endpoint, parts[0])
        timeout_ms = core.limits.unanswered_ms_max
        build = partial(self._requests.build, asked, parts, stream.unread, limit, shard_map.epoch, timeout_ms, True)
        return core.call_host(stream.endpoint, build, deadline_us)

    def parts_of(self, stream: PinnedStream) -> list[ScanPart]:
        shard_map = self._core.shard_map
        assert shard_map is not None
        return parts_of(stream.spans, shard_map)

    def request_page(self, stream: PinnedStream, asked: CutRequest, limit: int, deadline_us: int) -> HostCall:
        stream.parts = self.parts_of(stream)
        call = stream.call = self.send(stream, stream.parts, asked, limit, deadline_us)
        return call

    def hedge(self, limit: int, call: HostCall) -> None:
        """Request the page of ``call``, at the fixed cut, from other replicas too."""
        cuts, shard_map = self._core.cuts, self._core.shard_map
        assert shard_map is not None
        stream = next((each for each in self.streams if each.call is call), None)
        if stream is None:  # The scan has failed in ``take_pages``.
            return
        hedges: dict[str, PinnedStream] = {}
        for part in self.parts_of(stream):
            endpoint = cuts.hedge_target(stream.endpoint, shard_map.shard_of(part.start), shard_map)
            if endpoint is None:
                return
            hedge = hedges.setdefault(endpoint, PinnedStream(endpoint, [], stream.unread))
            hedge.spans.append(KeyRange(part.start, part.end))
        for hedge in hedges.values():
            self.request_page(hedge, self._cut.request(FIXED), limit, call.deadline_us)
        cuts.tasks.spawn(self._replace_once_answered(stream, call, list(hedges.values())))

    def _replace_once_answered(self, stream: PinnedStream, call: HostCall, hedges: list[PinnedStream]) -> Steps:
        """Continue with ``hedges`` if they answer all parts first. Otherwise only ``stream`` may still have the cut."""
        for hedge in hedges:
            assert hedge.call is not None
            yield hedge.call
            reply = hedge.call.reply
            if not isinstance(reply, OrderedScanReply) or any(part.error is not None for part in reply.parts):
                return
        if not call.done:
            self.streams = [each for each in self.streams if each is not stream] + hedges
            self._core.cuts.tasks.wake(call)

    def take_pages(self) -> list[tuple[HostPage, KeyRange]]:
        """Remove the streams whose calls are done, and return each page with the user keys that it was asked for.

        The parts that have failed get new streams. Raises an error that no other attempt could avoid.
        """
        pages: list[tuple[HostPage, KeyRange]] = []
        streams, self.streams = self.streams, []
        for stream in streams:
            call = stream.call
            if call is None or not call.done:
                self.streams.append(stream)
            elif isinstance(call.error, DeadlineExceeded) and stream.search is None:
                # The page was read ahead, and a slow consumer may have used up its time. So the host gets another try.
                stream.call, stream.search = None, Search(stream.endpoint, call.error)
                self.streams.append(stream)
            elif (page := self._page_of(stream, call)) is not None:
                pages.append((page, stream.unread))
        return pages

    def _page_of(self, stream: PinnedStream, call: HostCall) -> HostPage | None:
        reply, parts = call.reply, stream.parts
        if not isinstance(reply, OrderedScanReply):
            assert call.error is not None
            self._fail_over(stream, [(part, call.error) for part in parts])
            return None
        if not fits_request(reply, stream.unread, self._requests.options, len(parts)):
            raise ProtocolError(ErrorCode.INVALID_ARGUMENT, "a page that does not fit its request")
        spans: list[KeyRange] = []
        failed: list[tuple[ScanPart, ShardraftError]] = []
        for position, result in enumerate(reply.parts):
            part = parts[position]
            if result.error is None:
                spans.append(KeyRange(part.start, part.end))
                self._core.cuts.exchange.frontier.saw(part.shard, result.applied_index)
            else:
                failed.append((part, result.error))
        self._fail_over(stream, failed)
        return HostPage(spans, reply, stream.endpoint) if spans else None

    def _fail_over(self, stream: PinnedStream, failed: list[tuple[ScanPart, ShardraftError]]) -> None:
        """Add streams for the ``failed`` parts, at the next replica of each shard."""
        cuts, shard_map = self._core.cuts, self._core.shard_map
        assert shard_map is not None
        successors: dict[tuple[str, bool, bool], PinnedStream] = {}
        for part, error in failed:
            if isinstance(error, FINAL_ERRORS):
                raise detached(error)
            search = (stream.search or Search(stream.endpoint, error)).after(stream.endpoint, error)
            if isinstance(error, (WrongShard, NotLeader)):
                cuts.exchange.map_is_stale = True
            shard = shard_map.shard_of(part.start)
            substitutes = [] if isinstance(error, WrongShard) else cuts.substitutes_for(search.home, shard)
            untried = [each for each in substitutes if each not in search.tried]
            group = untried[0] if untried else search.home, not untried, isinstance(error, Compacted)
            if group not in successors:
                successor = successors[group] = PinnedStream(group[0], [], stream.unread)
                successor.search, successor.must_pause = search, not untried
            successors[group].spans.append(KeyRange(part.start, part.end))
        self.streams += successors.values()

    def cancel(self) -> None:
        for stream in self.streams:
            if stream.call is not None:
                self._core.cancel(stream.call)
        self.streams = []
