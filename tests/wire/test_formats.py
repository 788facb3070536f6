"""The wire and disk formats match the golden files, and the stored formats and hellos of every release are decoded."""

from __future__ import annotations

import gc
import struct
from pathlib import Path
from typing import get_args

import attrs
import pytest

from shardraft.errors import ShardraftError
from shardraft.host.messages import Ask, LinkMessage, PeerMessage
from shardraft.raft.messages import ShardMessage
from shardraft.requests import ErrorReply
from shardraft.requests.recovery import FetchRequest, RecoveryReply, ReplicaInfo
from shardraft.wire import replies, requests
from shardraft.wire.client import decode_reply, encode_reply, encode_request
from shardraft.wire.framing import FrameDecoder
from shardraft.wire.hello import Hello, Role, encode_hello
from shardraft.wire.links import LINK_KINDS
from shardraft.wire.records import ASK_TERM_MAX, PEER_KINDS
from shardraft.wire.schema import load, open_message
from shardraft.wire.stored import decode_machine_state, decode_namespace, encode_machine_state
from tests.wire import samples
from tests.wire.samples import FORMATS

GOLDEN = Path(__file__).with_name("golden")
GOLDEN_BYTES = {
    **{name: form.encode(form.sample) for name, form in FORMATS.items()},
    "reply_error": encode_reply(samples.REPLIES["error"]),
}
STORED = {"hard_state", "machine_state", "shard_map", "identity"}
DERIVED = {
    name
    for name, form in FORMATS.items()
    if type(form.sample) in (*requests._DERIVED.classes.values(), *replies._DERIVED.classes.values())
}
"""Only the library decodes these, so the order of their parts may change."""


@pytest.mark.parametrize("name", sorted(set(GOLDEN_BYTES) - DERIVED))
def test_the_encoding_matches_the_golden_file(name: str) -> None:
    """Changing these bytes breaks running clusters or their disks. For a new format, keep the old golden file too."""
    assert GOLDEN_BYTES[name] == (GOLDEN / f"{name}.bin").read_bytes()


def test_every_golden_file_is_checked() -> None:
    assert {path.stem for path in GOLDEN.glob("*.bin")} == set(GOLDEN_BYTES)


@pytest.mark.parametrize("name", sorted(FORMATS))
def test_the_golden_file_decodes_to_its_sample(name: str) -> None:
    decoded = FORMATS[name].decode((GOLDEN / f"{name}.bin").read_bytes())
    assert decoded == FORMATS[name].sample


@pytest.mark.parametrize("path", sorted(GOLDEN.glob("older/shard_map*.bin")), ids=lambda path: path.stem)
def test_the_stored_shard_map_of_each_release_is_decoded(path: Path) -> None:
    assert FORMATS["shard_map"].decode(path.read_bytes()) == FORMATS["shard_map"].sample


@pytest.mark.parametrize("release", ["0_1_0", "0_2_0", "0_11_0"])
def test_the_stored_machine_state_of_each_release_is_decoded(release: str) -> None:
    form = FORMATS["machine_state"]
    assert form.decode((GOLDEN / "older" / f"machine_state_{release}.bin").read_bytes()) == form.sample


@pytest.mark.parametrize("path", sorted(GOLDEN.glob("older/hello*_0_?_0.bin")), ids=lambda path: path.stem)
def test_the_hello_of_each_release_is_decoded_so_that_it_can_be_refused(path: Path) -> None:
    form = FORMATS[path.stem[: -len("_0_1_0")]]
    assert form.decode(path.read_bytes()) == form.sample


def test_the_capability_flags_that_the_previous_release_reads_are_sent_as_true() -> None:
    hello, client = load("common").Hello, load("client")
    assert open_message(hello, encode_hello(Hello(role=Role.CLIENT))).acceptsNotice
    assert open_message(hello, encode_hello(Hello(role=Role.PEER))).acceptsDirectory
    assert open_message(client.Request, encode_request(FetchRequest(0, 1, 0))).rescue.knowsTransactions
    assert open_message(client.Request, encode_request(samples.REQUESTS["map"])).marksContinuing
    assert open_message(client.Request, encode_request(samples.REQUESTS["scan"])).scan.goesOn
    assert open_message(client.Reply, encode_reply(samples.REPLIES["map"])).map.offersStanding
    report = open_message(client.Reply, GOLDEN_BYTES["reply_survey"]).survey
    assert (report.storesRemovals, report.storesExpectations) == (True, True)
    status = open_message(client.Reply, GOLDEN_BYTES["reply_status"]).status
    assert all((status.hasSnapshots, status.children[0].hasShards))
    assert all((status.readiness.isKnown, status.readiness.isStrictKnown))
    inventory = open_message(client.Reply, encode_reply(RecoveryReply(0, (ReplicaInfo(*range(8)),)))).rescue
    assert all((inventory.knowsEnd, inventory.holdings[0].knowsEnd, inventory.holdings[0].knowsCaughtUp))


def test_a_machine_state_from_before_namespaces_uses_its_shard_id_as_namespace() -> None:
    older = (GOLDEN / "older" / "machine_state.bin").read_bytes()
    assert decode_machine_state(older) == attrs.evolve(samples.MACHINE_STATE, lineage=b"", splits=b"")
    assert decode_namespace(older) == (7, samples.MACHINE_STATE.key_range)
    assert decode_namespace(encode_machine_state(samples.MACHINE_STATE, 1 << 31))[0] == 1 << 31


@pytest.mark.parametrize("name", ["hello", "hello_reply", "hello_reply_refused"])
def test_a_hello_from_before_feature_levels_has_level_0(name: str) -> None:
    decoded = FORMATS[name].decode((GOLDEN / "older" / f"{name}.bin").read_bytes())
    assert decoded == attrs.evolve(FORMATS[name].sample, feature_level=0)


@pytest.mark.parametrize("name", sorted(set(GOLDEN_BYTES) - STORED))
def test_every_message_is_one_frame_of_one_segment(name: str) -> None:
    encoded = GOLDEN_BYTES[name]
    assert FrameDecoder(1 << 20, segments_max=1).feed(encoded) == [encoded]


@pytest.mark.parametrize("error", samples.ERRORS, ids=lambda error: type(error).__name__)
def test_an_error_round_trips_with_its_class_message_and_attributes(error: ShardraftError) -> None:
    reply = decode_reply(encode_reply(ErrorReply(8, error)))
    assert isinstance(reply, ErrorReply)
    assert reply.request_id == 8
    assert type(reply.error) is type(error)
    assert str(reply.error) == str(error)
    assert vars(reply.error) == vars(error)


def test_every_error_class_has_a_sample() -> None:
    raised_by_clients = ("PartialWrite", "LeaseLost", "Diverged", "Outdated", "CallIdReused")
    on_the_wire = {cls for cls in ShardraftError.__subclasses__() if cls.__name__ not in raised_by_clients}
    assert {type(error) for error in samples.ERRORS} == on_the_wire


def all_below(base: type) -> set[type]:
    return set(base.__subclasses__()).union(*map(all_below, base.__subclasses__()))


@pytest.mark.heavy
def test_every_message_between_hosts_has_a_kind_and_a_sample() -> None:
    of_peers = (*samples.PEER_MESSAGES, *samples.DELEGATION_MESSAGES, *samples.LEVEL_NOTICES, *samples.PROOFS)
    of_peers += (*samples.TRANSACTION_MESSAGES, *samples.DIRECTORY_UPDATES)
    gc.collect()  # attrs replaces each class that has slots, and the original stays a subclass until it is collected.
    kinds = set(get_args(PeerMessage)) - {ShardMessage} | all_below(ShardMessage)
    assert kinds == set(PEER_KINDS) == {type(message) for message in of_peers}
    of_links = (*samples.LINK_MESSAGES, *samples.PROOFS)
    assert set(get_args(LinkMessage)) == set(LINK_KINDS) == {type(message) for message in (*of_links, *samples.HEALING)}


@pytest.mark.parametrize(("term", "sent"), [(1, 1), (ASK_TERM_MAX, ASK_TERM_MAX), (ASK_TERM_MAX + 2, 0)])
def test_a_term_that_does_not_fit_into_a_proof_request_is_left_out(term: int, sent: int) -> None:
    assert PEER_KINDS[Ask].pack(Ask(7, 3, 250, term)) == struct.pack("<IIQQ", 7, sent, 3, 250)


def test_message_kinds_have_unique_numbers() -> None:
    kinds = {**PEER_KINDS, **LINK_KINDS}
    assert len({kind.number for kind in kinds.values()}) == len(kinds)


def test_entries_are_sent_without_reencoding() -> None:
    frame = GOLDEN_BYTES["peer_frame"]
    assert all(entry.encoded in frame for entry in samples.ENTRIES)


def test_the_payload_of_a_write_is_the_batch_itself() -> None:
    assert samples.CODEC.encode_batch(samples.BATCH) in GOLDEN_BYTES["request_write"]
