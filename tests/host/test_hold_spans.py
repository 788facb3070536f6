"""The history knows which later parts held their keys at an index, also after a restart."""

from shardraft.host.watches.hold_spans import NEAR_ENTRIES_MAX, HoldSpans

LATE = 20 + NEAR_ENTRIES_MAX
SAVED = bytes.fromhex("0c00000000000000 1404000000000000 0a00000000000000 0500000000000000")
"""The entries 12 and ``LATE``, as level 8 saves them."""


def spans_of(*entries):
    spans = HoldSpans()
    for index, hold in entries:
        spans.add(index, hold)
    return spans


def test_near_and_late_parts_are_open_from_their_hold_until_their_entry():
    entries = [(9, 7), (12, 10), (LATE, 5), (LATE + 1, LATE - 1)]
    spans = spans_of(*entries)
    for at in range(LATE + 3):
        assert spans.open_at(at) == [index for index, hold in entries if hold <= at < index]
    spans.forget_through(LATE)
    assert (spans.open_at(10), spans.open_at(LATE)) == ([], [LATE + 1])


def test_the_saved_form_is_stable():
    spans = spans_of((9, 7), (12, 10), (LATE, 5))
    assert (spans.save(10), spans.saved_bytes(10)) == (SAVED, len(SAVED))
    loaded = HoldSpans()
    loaded.load(SAVED)
    assert loaded.open_at(10) == [12, LATE]
