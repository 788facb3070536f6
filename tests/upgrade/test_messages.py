"""This version and the last release decode each other's messages to equal values, in every field of the schema."""

import json
from random import Random

import pytest

from shardraft.wire import replies, requests
from shardraft.wire.maps import write_membership, write_shard_map
from shardraft.wire.schema import load
from tests.upgrade import decoding_program
from tests.upgrade.conftest import ROLLING, run_python, versions
from tests.wire.samples import SHARD_MAP

pytestmark = pytest.mark.slow

MEMBERS = [
    *(("Request", name) for name in requests._DERIVED.classes),
    *(("Reply", name) for name in (*replies._DERIVED.classes, "rescue")),
]
"""The union members whose codecs are derived. The golden files of ``tests/wire`` fix the bytes of the others."""
FLAGS = {
    "hasShards", "hasSnapshots", "isKnown", "isStrictKnown", "knowsCaughtUp", "knowsEnd", "storesExpectations",
    "storesRemovals", "offersStanding", "marksContinuing",
}  # fmt: skip
"""The fields that every supported version sends as true."""
ENUMERATIONS = {"refused", "upstream", "hold"}
STORED = {
    "ShardMap": lambda builder: write_shard_map(builder, SHARD_MAP),
    "Membership": lambda builder: write_membership(builder, SHARD_MAP.shards[0].membership),
}


def fill(builder, random):
    """Give every field of a struct a random value."""
    struct = builder.schema.node.displayName.rpartition(":")[2]
    if struct in STORED:
        STORED[struct](builder)
    elif struct == "PlannerConfig":  # Its class accepts only positive values.
        for name in builder.schema.non_union_fields:
            setattr(builder, name, True if isinstance(getattr(builder, name), bool) else random.randrange(1, 100))
    else:
        for name in builder.schema.non_union_fields:
            fill_field(builder, name, random)


def fill_field(builder, name, random):
    field_type = builder.schema.fields[name].proto.slot.type
    kind = str(field_type.which())
    if kind == "struct":
        fill(builder.init(name), random)
    elif kind == "list" and str(field_type.list.elementType.which()) == "struct":
        for item in builder.init(name, random.randrange(3)):
            fill(item, random)
    elif kind == "list":
        setattr(builder, name, [scalar(str(field_type.list.elementType.which()), name, random) for _ in range(2)])
    else:
        setattr(builder, name, scalar(kind, name, random))


def scalar(kind, name, random):
    if kind == "bool":
        return name in FLAGS or random.random() < 0.5
    if kind == "text":
        return f"{name}-{random.randrange(100)}:7400"
    if kind == "data":
        return b"" if name in ("intent", "directory") else random.randbytes(8)  # These two have encodings of their own.
    if kind == "void":
        return None
    return random.randrange(3) if name in ENUMERATIONS else random.choice((0, random.randrange(1, 100)))


def random_message(root, member, random):
    message = getattr(load("client"), root).new_message(1 << 14)
    fill(message, random)
    fill_field(message, member, random)
    return message.to_bytes().hex()


def decode_with(tree, messages, path):
    path.write_text("".join(f"{root} {message}\n" for root, message in messages))
    return [json.loads(line) for line in run_python(tree, decoding_program.__file__, path).splitlines()]


def within(value, other):
    """Return ``value`` without the fields that ``other`` lacks, because only one version has them."""
    if isinstance(value, dict) and isinstance(other, dict):
        return {name: within(each, other[name]) for name, each in value.items() if name in other}
    if isinstance(value, list) and isinstance(other, list) and len(value) == len(other):
        return list(map(within, value, other))
    return value


@versions(*ROLLING)
def test_both_versions_decode_each_others_messages_to_equal_values(released, tmp_path):
    random = Random(1)
    messages = [(root, random_message(root, member, random)) for root, member in MEMBERS for _ in range(20)]
    ours = [decoding_program.decoded(*message) for message in messages]
    sent = [(root, encoded) for (root, _), (_, encoded) in zip(messages, ours, strict=True)]
    theirs = decode_with(released, sent, tmp_path / "sent")
    originals = decode_with(released, messages, tmp_path / "originals")
    for (root, _), (value, _), (their_value, answer), (original, _) in zip(
        messages, ours, theirs, originals, strict=True
    ):
        assert their_value == original
        assert within(value, original) == within(original, value)
        assert within(decoding_program.decoded(root, answer)[0], original) == within(value, original)
