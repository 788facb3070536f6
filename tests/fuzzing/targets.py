"""The decoders to fuzz, each with valid samples and the errors that its callers handle.

Damage rarely passes a checksum, so the targets named "valid checksum" compute it after the damage.
"""

import hashlib
import struct
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable
from functools import partial, reduce
from zlib import crc32

import attrs

from shardraft.errors import Compacted, InvalidArgument, ProtocolError, SnapshotRefused, StorageError
from shardraft.host.transactions import messages
from shardraft.host.transactions.messages import TryPrepare
from shardraft.kv.commands import BatchResult
from shardraft.kv.cuts.cut import Cut
from shardraft.kv.ranges import RangeQuery, check_query, encode_query
from shardraft.kv.transactions.steps import Apply, OpenList, Prepare, Resolve
from shardraft.raft.membership import MembershipError, decode_membership
from shardraft.requests import ChangesStatus, PollProgress, ShardChanges, cuts
from shardraft.requests.placement import PushMapRequest
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.shard_map import ShardMap
from shardraft.storage.backup_file import MAGIC, read_backup
from shardraft.storage.snapshots.files import add_to_digest, decode_manifest, encode_manifest
from shardraft.wire import stored
from shardraft.wire.client import decode_reply, decode_request, encode_reply, encode_request
from shardraft.wire.compression import BlockDecoder, BlockEncoder
from shardraft.wire.framing import FrameDecoder
from shardraft.wire.hello import decode_hello, decode_hello_reply
from shardraft.wire.maps import UNCACHED_SHARDS_MAX
from shardraft.wire.peer import decode_link_frame, decode_peer_frame, encode_link_frame, encode_peer_frame
from shardraft.wire.schema import load
from shardraft_router.core import freshness
from shardraft_router.core.scans import cursors
from shardraft_router.core.watches import positions
from shardraft_router.runtime.replica_cache import CacheFile
from tests.rules import ROOT
from tests.wire import samples
from tests.wire.test_outlines import OUTLINES

PART = struct.Struct("<IBI")
BACKUP_LEAD_BYTES = len(MAGIC) + 4
KEYS = KeyRange(b"a", b"z")
LARGE_MAP = ShardMap.bootstrap(samples.CLUSTER, samples.SHARD_MAP.hosts[:1], UNCACHED_SHARDS_MAX + 1)


@attrs.frozen
class Target:
    decode: Callable[[bytes], object]
    samples: list[bytes]
    errors: type[Exception] | tuple[type[Exception], ...]


def all_targets(directory):
    """Return the targets by name. Those that read files write them in ``directory``."""
    return _frames() | _payloads() | _cuts() | _tokens() | _files(directory / "input")


def _read(pattern):
    found = [path.read_bytes() for path in sorted((ROOT / "tests").glob(pattern))]
    assert found, pattern
    return found


def _golden(name):
    return _read(f"wire/golden/**/{name}*.bin")


def _checksum(data):
    return crc32(data).to_bytes(4, "little")


def _repaired(envelope):
    return _checksum(envelope[4:]) + envelope[4:]


def _frames():
    def split(stream):
        decoder = FrameDecoder(1 << 16)
        return [decoder.feed(piece) for piece in (stream[:3], stream[3:21], stream[21:])]

    def compress(frame):
        encoder = BlockEncoder()
        return b"".join(map(encoder.encode, (frame[:21], frame[21:], frame * 20)))

    def decompress(stream):
        return list(map(BlockDecoder(1 << 16).feed, split(stream)))

    # Only frames with few messages reach the hand-written decoder.
    peer = [encode_peer_frame((each,)) for each in (*samples.PEER_MESSAGES, *samples.TRANSACTION_MESSAGES)]
    link = [encode_link_frame((each,)) for each in samples.LINK_MESSAGES]
    # Streamed pages have a hand-written decoder too.
    pages = [ShardChanges(ChangesStatus.CURRENT, False, 9, 12, [b"k"], [b"v"], [11], outline=each) for each in OUTLINES]
    streamed = [encode_reply(PollProgress(1, 0, (1,), page=page)) for page in pages]
    return {
        "stream": Target(split, [frame * 2 for frame in _golden("request")], ProtocolError),
        "compressed stream": Target(decompress, list(map(compress, link)), ProtocolError),
        "compressed stream, valid checksum": Target(
            lambda frame: decompress(compress(frame[:4096])), link, ProtocolError
        ),
        "hello": Target(decode_hello, _golden("hello"), ProtocolError),
        "hello reply": Target(decode_hello_reply, _golden("hello_reply"), ProtocolError),
        "request": Target(decode_request, _golden("request") + _all_kinds(load("client").Request), ProtocolError),
        "reply": Target(decode_reply, _golden("reply") + _all_kinds(load("client").Reply), ProtocolError),
        "streamed page": Target(decode_reply, streamed, ProtocolError),
        "large shard map": Target(decode_request, [encode_request(PushMapRequest(1, LARGE_MAP))], ProtocolError),
        "peer frame": Target(decode_peer_frame, _golden("peer_frame") + peer, ProtocolError),
        "link frame": Target(decode_link_frame, _golden("link_frame") + link, ProtocolError),
    }


def _all_kinds(schema):
    """Return an empty message for each struct in the union of ``schema``, since some have no golden sample."""
    frames = []
    for name in schema.schema.union_fields:
        field = schema.schema.fields[name].proto
        if field.which() == "group" or field.slot.type.which() == "struct":
            message = schema.new_message()
            message.init(name)
            frames.append(message.to_bytes())
    return frames


def _payloads():
    result = BatchResult(40, b"\x01\x04\x02", (39,), (40, 0, 42))
    items = [
        Prepare(1, 2, samples.BATCH, True),
        TryPrepare(Prepare(1, 2, samples.BATCH, True), 4096),
        Prepare(1, 2, samples.BATCH, is_checked_late=True),
        Resolve(1, 2),
        Apply(1, 2, samples.BATCH),
        OpenList(1, 2, (3, 4)),
        messages.Receipt(1, result),
        messages.Vote(1, messages.Status.CONFLICT, result, (b"value",), (7,)),
        Apply(1, 2, samples.BATCH, ((b"", 3), (b"n", 4))),
        messages.Vote(1, messages.Status.OK, lock_point=((b"n", 4),)),
        messages.Receipt(1, BatchResult(40, b"\x01", part_indexes=(2, 9))),
        messages.RouteSignal.QUERY,
    ]
    query = encode_query(RangeQuery(KEYS, None, 5, False, False))
    targets = {
        "batch": Target(samples.CODEC.decode_batch, _golden("batch"), InvalidArgument),
        "transaction items": Target(messages.decode_items, list(map(messages.encode_item, items)), ValueError),
        "range": Target(lambda data: check_query(KEYS.start, data, 500, 0), [query], InvalidArgument),
        "membership": Target(decode_membership, [samples.MACHINE_STATE.membership], MembershipError),
    }
    for name in ("machine_state", "shard_map", "identity"):
        decode = partial(lambda name, data: getattr(stored, f"decode_{name}")(_repaired(data)), name)
        targets[f"{name}, valid checksum"] = Target(decode, _golden(name), StorageError)
    return targets


def _cuts():
    """Frames carry these as opaque bytes, so the targets of frames do not reach their decoders."""
    cut, by_name = Cut(), {b"": 3, b"n": 2**40}
    cut.limit(b"", b"n", 7)
    cut.limit(b"n", b"", 9)
    cut.add_hold(b"n", (2, 257), 5)
    requests = [cuts.CutRequest(stage, 1, cut, True) for stage in (cuts.ONE_PAGE, cuts.FIXED)]
    requests[-1].drained = by_name
    report = cuts.CutReport(cut)
    report.needs = report.minimums = report.revisions = by_name
    report.parts = [(b"n", 11, 12)]
    drained = cuts.encode_drained(by_name)
    return {
        "cut request": Target(cuts.decode_cut_request, list(map(cuts.encode_cut_request, requests)), ValueError),
        "cut report": Target(cuts.decode_cut_report, [cuts.encode_cut_report(report)], ValueError),
        "drained records": Target(cuts.decode_drained, [drained], ValueError),
        "needs of a read": Target(
            lambda data: cuts.decode_needs(cuts.decode_read_indexes(data)[3], 0),
            [cuts.encode_read_needs(1, 2, 3, drained)],
            ValueError,
        ),
    }


def _tokens():
    cluster = samples.CLUSTER + bytes(range(16))
    position = positions.position_of([(KEYS, 7)], 1)
    watch = positions.encode_token(cluster, KEYS, position)
    in_group = positions.encode_progress(cluster, KEYS, positions.Progress(position, ((KEYS, 9, 10),), ((KEYS, 8, 8),)))

    def resume(text):
        progress = positions.decode_progress(text, cluster, KEYS)
        return positions.progress_after(progress.position, progress.parts + progress.rest)

    return {
        **_token("watch token", lambda text: positions.decode_token(text, cluster, KEYS).lowest(KEYS), watch, 1),
        **_token("watch token with runs", resume, in_group, 1),
        **_token(
            "cursor", lambda text: cursors.after_cursor(text, KEYS, False), cursors.cursor_after(b"key", False), 1
        ),
        **_token("causal token", freshness.decode_token, freshness.encode_token(b"abcd", {1: 5, 300: 2**63}, 2), 0),
    }


def _token(name, decode, sample, unchecked_bytes):
    def decode_body(body):
        return decode(urlsafe_b64encode(body + _checksum(body[unchecked_bytes:])).decode().rstrip("="))

    errors = InvalidArgument, Compacted
    return {
        name: Target(lambda data: decode(data.decode(errors="surrogateescape")), [sample.encode(), b"null"], errors),
        f"{name}, valid checksum": Target(decode_body, [urlsafe_b64decode(sample + "==")[:-4]], errors),
    }


def _files(path):
    def write(data):
        path.unlink(missing_ok=True)  # Some file systems sync a file that is overwritten.
        path.write_bytes(data)
        path.chmod(0o600)
        return path

    def cache(data):
        return CacheFile(write(data), b"p/", ["127.0.0.1:7400"]).load(1 << 20)

    def backup(data):
        found = read_backup(write(data))
        return list(found.items()), list(found.keys_in_transactions()), found.holdings

    caches, backups = _read("formats/replica-cache-*.bin"), _read("formats/backup-*.bin")
    return {
        "cache file": Target(cache, caches, ValueError),
        "cache file, valid checksum": Target(lambda data: cache(data[:-4] + _checksum(data[:-4])), caches, ValueError),
        "backup": Target(backup, backups, StorageError),
        "backup, valid checksum": Target(lambda data: backup(_repaired_backup(data)), backups, StorageError),
    }


def _repaired_backup(data):
    """Recompute the checksums of the shard map, machine states, chunks, snapshots, parts and the whole file."""
    payloads, at = [], BACKUP_LEAD_BYTES
    while at + PART.size <= len(data):
        start = at + PART.size
        at = start + PART.unpack_from(data, at)[2]
        payloads.append(data[start:at])
    if len(payloads) < 2:
        return data
    head, chunks = payloads[0], [_repaired(chunk) for chunk in payloads[1:-1]]
    for number, chunk in enumerate(chunks[:-1]):
        try:
            manifest = decode_manifest(chunk)
        except SnapshotRefused:
            continue
        if not manifest.state:  # The machine state follows the header of the next chunk.
            chunks[number + 1] = _repaired(chunks[number + 1][:12] + _repaired(chunks[number + 1][12:]))
        digest = reduce(add_to_digest, chunks[number + 1 : number + manifest.chunks], 0)
        chunks[number] = encode_manifest(attrs.evolve(manifest, digest=digest))
    parts = [_part(1, head[:24] + _repaired(head[24:])), *(_part(2, chunk) for chunk in chunks)]
    body = data[:BACKUP_LEAD_BYTES] + b"".join(parts)
    return body + _part(3, hashlib.sha256(body).digest())


def _part(kind, payload):
    return PART.pack(crc32(payload), kind, len(payload)) + payload
