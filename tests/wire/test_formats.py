"""The wire and disk formats match the golden files, and the messages of earlier versions can still be decoded."""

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
from shardraft.requests import DiskStatus, ErrorReply, LevelStatus, StatusReply
from shardraft.wire.client import decode_reply, encode_reply
from shardraft.wire.framing import FrameDecoder
from shardraft.wire.links import LINK_KINDS
from shardraft.wire.records import ASK_TERM_MAX, PEER_KINDS
from shardraft.wire.stored import decode_machine_state, decode_namespace, encode_machine_state
from tests.wire import samples
from tests.wire.samples import FORMATS

GOLDEN = Path(__file__).with_name("golden")
GOLDEN_BYTES = {
    **{name: form.encode(form.sample) for name, form in FORMATS.items()},
    "reply_error": encode_reply(samples.REPLIES["error"]),
}
STORED = {"hard_state", "machine_state", "shard_map", "identity"}


@pytest.mark.parametrize("name", sorted(GOLDEN_BYTES))
def test_the_encoding_matches_the_golden_file(name: str) -> None:
    """Changing these bytes breaks running clusters or their disks. For a new format, keep the old golden file too."""
    assert GOLDEN_BYTES[name] == (GOLDEN / f"{name}.bin").read_bytes()


def test_every_golden_file_is_checked() -> None:
    assert {path.stem for path in GOLDEN.glob("*.bin")} == set(GOLDEN_BYTES)


@pytest.mark.parametrize("name", sorted(FORMATS))
def test_the_golden_file_decodes_to_its_sample(name: str) -> None:
    decoded = FORMATS[name].decode((GOLDEN / f"{name}.bin").read_bytes())
    assert decoded == FORMATS[name].sample


def test_a_status_from_before_memberships_were_reported_is_decoded() -> None:
    """A struct that has only gained fields at its end stays readable, and the new fields have their defaults."""
    decoded = decode_reply((GOLDEN / "older" / "reply_status.bin").read_bytes())
    sample = samples.REPLIES["status"]
    assert isinstance(sample, StatusReply)
    assert decoded == attrs.evolve(sample, shards=sample.shards[:1], level=LevelStatus(), room=DiskStatus())


@pytest.mark.parametrize("path", sorted(GOLDEN.glob("older/*_0_6_0.bin")), ids=lambda path: path.stem)
def test_messages_of_version_0_6_0_are_understood(path: Path) -> None:
    form = FORMATS[path.stem.removesuffix("_0_6_0")]
    assert form.decode(path.read_bytes()) == form.sample


def test_a_backup_request_from_before_resuming_is_understood() -> None:
    form = FORMATS["request_backup_completed"]
    assert form.decode((GOLDEN / "older" / "request_backup_completed_0_8_0.bin").read_bytes()) == form.sample


def test_a_reservation_from_before_ranges_has_none() -> None:
    form = FORMATS["request_reserve"]
    older = (GOLDEN / "older" / "request_reserve_0_2_0.bin").read_bytes()
    assert form.decode(older) == attrs.evolve(form.sample, bounds=(), session_prefix=b"")


def test_a_reservation_of_version_0_3_0_has_no_session_prefix() -> None:
    form = FORMATS["request_reserve"]
    older = (GOLDEN / "older" / "request_reserve_0_3_0.bin").read_bytes()
    assert form.decode(older) == attrs.evolve(form.sample, session_prefix=b"")


def test_the_changes_of_version_0_3_0_have_no_ages() -> None:
    decoded = decode_reply((GOLDEN / "older" / "reply_changes_0_3_0.bin").read_bytes())
    assert list(decoded.shards) == [attrs.evolve(each, age_us=None) for each in samples.REPLIES["changes"].shards]


def test_the_snapshots_of_version_0_8_0_are_unknown() -> None:
    assert decode_reply((GOLDEN / "older" / "reply_status_0_8_0.bin").read_bytes()).snapshots is None


def test_the_links_of_version_0_2_0_are_unknown() -> None:
    decoded = decode_reply((GOLDEN / "older" / "reply_status_0_2_0.bin").read_bytes())
    assert decoded == samples.REPLIES["status"]
    assert (decoded.peers, decoded.certificate_warning) == ((), "")


def test_a_status_from_before_events_were_reported_has_none() -> None:
    decoded = decode_reply((GOLDEN / "older" / "reply_status_level_3.bin").read_bytes())
    assert decoded == samples.REPLIES["status"]
    assert decoded.events == ()


def test_build_and_readiness_of_version_0_1_0_are_unknown() -> None:
    decoded = decode_reply((GOLDEN / "older" / "reply_status_0_1_0.bin").read_bytes())
    assert decoded == samples.REPLIES["status"]
    assert (decoded.build, decoded.readiness.ready) == ("", None)


@pytest.mark.parametrize("name", ["hello", "hello_reply", "hello_reply_refused", "machine_state", "reply_survey"])
def test_messages_from_before_founding_ids_are_understood(name: str) -> None:
    assert FORMATS[name].decode((GOLDEN / "older" / f"{name}_0_1_0.bin").read_bytes()) == FORMATS[name].sample


@pytest.mark.parametrize("kind", ["", "_orders", "_proofs", "_levels", "_keep"])
def test_peer_frames_from_before_transactions_are_understood(kind: str) -> None:
    form = FORMATS[f"peer_frame{kind}"]
    assert form.decode((GOLDEN / "older" / f"peer_frame{kind}_0_1_0.bin").read_bytes()) == form.sample


@pytest.mark.parametrize("name", ["link_frame", "reply_map", "request_tell_map", "shard_map"])
def test_maps_from_before_splits_are_understood(name: str) -> None:
    assert FORMATS[name].decode((GOLDEN / "older" / f"{name}_0_1_0.bin").read_bytes()) == FORMATS[name].sample


@pytest.mark.parametrize("name", ["link_frame", "reply_map", "reply_survey", "request_tell_map", "shard_map"])
def test_maps_from_before_host_labels_are_understood(name: str) -> None:
    assert FORMATS[name].decode((GOLDEN / "older" / f"{name}_0_3_0.bin").read_bytes()) == FORMATS[name].sample


def test_maps_from_before_marks_are_understood() -> None:
    for name in ("shard_map", "reply_map"):
        assert FORMATS[name].decode((GOLDEN / "older" / f"{name}.bin").read_bytes()) == FORMATS[name].sample


def test_a_frame_from_before_snapshot_delegation_is_understood() -> None:
    assert FORMATS["peer_frame"].decode((GOLDEN / "older" / "peer_frame.bin").read_bytes()) == samples.PEER_MESSAGES


def test_scans_from_before_pages_could_be_empty_are_understood() -> None:
    for name, missing in (("request_scan", {"goes_on": False}), ("reply_scan", {"next_start": b""})):
        decoded = FORMATS[name].decode((GOLDEN / "older" / f"{name}.bin").read_bytes())
        assert decoded == attrs.evolve(FORMATS[name].sample, **missing)


@pytest.mark.parametrize("name", ["request_read", "reply_write"])
def test_reads_and_writes_from_before_proofs_are_understood(name: str) -> None:
    assert FORMATS[name].decode((GOLDEN / "older" / f"{name}.bin").read_bytes()) == FORMATS[name].sample


def test_a_map_reply_from_before_value_bytes_max_reports_0() -> None:
    assert decode_reply((GOLDEN / "older" / "reply_map.bin").read_bytes()).value_bytes_max == 0


def test_a_frame_from_before_feature_levels_is_understood() -> None:
    for name, messages in (
        ("peer_frame_orders", samples.DELEGATION_MESSAGES),
        ("link_frame", samples.LINK_MESSAGES[:-1]),
    ):
        assert FORMATS[name].decode((GOLDEN / "older" / f"{name}.bin").read_bytes()) == messages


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
    raised_by_clients = ("PartialWrite", "LeaseLost", "Diverged", "Outdated")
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


@pytest.mark.parametrize("name", ["link_frame", "link_frame_healing", "reply_status"])
def test_messages_from_before_learners_could_pause_are_decoded(name: str) -> None:
    assert FORMATS[name].decode((GOLDEN / "older" / f"{name}_without_pauses.bin").read_bytes()) == FORMATS[name].sample


def test_entries_are_sent_without_reencoding() -> None:
    frame = GOLDEN_BYTES["peer_frame"]
    assert all(entry.encoded in frame for entry in samples.ENTRIES)


def test_the_payload_of_a_write_is_the_batch_itself() -> None:
    assert samples.CODEC.encode_batch(samples.BATCH) in GOLDEN_BYTES["request_write"]


@pytest.mark.parametrize("name", ["machine_state", "reply_survey"])
def test_messages_from_before_feature_level_3_are_understood(name: str) -> None:
    assert FORMATS[name].decode((GOLDEN / "older" / f"{name}_0_2_0.bin").read_bytes()) == FORMATS[name].sample


@pytest.mark.parametrize(
    "name", ["link_frame", "reply_map", "reply_map_with_digest", "reply_survey", "request_tell_map", "shard_map"]
)
def test_a_map_from_before_removal_records_has_none(name: str) -> None:
    older = (GOLDEN / "older" / f"{name}_without_removals.bin").read_bytes()
    assert FORMATS[name].decode(older) == FORMATS[name].sample


def test_strict_readiness_of_version_0_7_0_is_unknown() -> None:
    decoded = decode_reply((GOLDEN / "older" / "reply_status_0_7_0.bin").read_bytes())
    assert decoded == samples.REPLIES["status"]
    assert (decoded.readiness.strict_reason, decoded.level.unstarted_founders) == (None, ())
