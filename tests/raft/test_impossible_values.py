"""Entries and configuration transitions that Raft never produces are refused."""

import pytest

from shardraft.errors import Conflict, InvalidArgument
from shardraft.raft.entry import TERM_MAX, EntryError, EntryKind, decode_entry, encode_entry
from shardraft.raft.membership import Edit, EditKind, Membership, enter_joint, leave_joint, simple

EMPTY = Membership((), ())
SINGLE = simple(EMPTY, [Edit(EditKind.VOTE, 1, 1)])
JOINT = enter_joint(SINGLE, [Edit(EditKind.VOTE, 2, 2)])


@pytest.mark.parametrize(("index", "term"), [(0, 1), (1, 0), (TERM_MAX + 1, 1), (1, TERM_MAX + 1)])
def test_an_intact_entry_with_an_impossible_index_or_term_is_refused(index, term):
    with pytest.raises(EntryError, match="impossible index or term"):
        decode_entry(encode_entry(1, index, term, EntryKind.BATCH, 0).encoded, 1)


@pytest.mark.parametrize(
    ("transition", "error", "reason"),
    [
        (lambda: simple(JOINT, []), Conflict, "has to be left first"),
        (lambda: enter_joint(JOINT, []), Conflict, "joint already"),
        (lambda: leave_joint(SINGLE), Conflict, "not joint"),
        (lambda: enter_joint(EMPTY, []), InvalidArgument, "without voters"),
        (lambda: simple(SINGLE, [Edit(EditKind.VOTE, 0, 2)]), InvalidArgument, "0 is not a replica id"),
        (lambda: simple(SINGLE, [Edit(EditKind.REMOVE, 1)]), InvalidArgument, "no voter would remain"),
    ],
)
def test_an_impossible_transition_is_refused(transition, error, reason):
    with pytest.raises(error, match=reason):
        transition()
