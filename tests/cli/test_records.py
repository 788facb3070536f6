"""Any key and value round-trips through JSON lines, and invalid lines are rejected."""

from __future__ import annotations

import io
import json
from itertools import filterfalse

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shardraft.bulk.formats import records_of_file
from shardraft.bulk.records import BadRecord, FileReading, Record, record_line
from shardraft.reporting import shown


def read(data: bytes) -> list[Record | BadRecord]:
    return list(records_of_file(io.BytesIO(data), FileReading()))


@given(st.binary(), st.binary())
def test_any_record_round_trips_byte_for_byte(key: bytes, value: bytes) -> None:
    assert read(record_line(key, value) + record_line(key, value, 1.5)) == [(key, value, None), (key, value, 1.5)]


@given(st.text(alphabet=st.characters(exclude_categories=["Cs"])))
def test_text_stays_text(text: str) -> None:
    assert json.loads(record_line(b"k", text.encode())) == {"key": "k", "value": text}


@given(st.binary(), st.binary())
def test_a_record_is_one_line(key: bytes, value: bytes) -> None:
    assert record_line(key, value).count(b"\n") == 1


def test_data_that_is_not_utf8_is_encoded_as_base64() -> None:
    assert record_line(b"\xff", b"v") == b'{"key_base64": "/w==", "value": "v"}\n'


@pytest.mark.parametrize(
    ("line", "said"),
    [
        (b"\xff", "--encoding"),
        pytest.param(b"[" * 100_000, "limit of 256 nesting levels", id="deep"),
        (b"7", "not a JSON object"),
        (b"{}", "either key or key_base64"),
        (b'{"key": "a", "key_base64": "YQ==", "value": ""}', "either key or key_base64"),
        (b'{"key": "a", "value": null}', "is null"),
        (b'{"key": "a", "value": "1", "value": "2"}', "value occurs twice"),
        (b'{"key": "a", "value": "1", "ttl_seconds": 0}', "above 0"),
        (b'{"key": "a", "base64": "maybe", "value": "YQ=="}', "--values"),
        (b'{"key": "a"}', "either value or value_base64"),
        (b'{"key": [], "value": ""}', "key is not a string"),
        (b'{"key": "a", "value_base64": "?"}', "value is not base64"),
        (b'{"key": "\\ud800", "value": ""}', "key is not text"),
    ],
)
def test_an_invalid_record_is_rejected_with_a_reason(line: bytes, said: str) -> None:
    before, bad, after = read(record_line(b"k", b"v") + line + b"\n" + record_line(b"k", b"v"))
    assert before == after == Record(b"k", b"v")
    assert isinstance(bad, BadRecord)
    assert (bad.line, said in bad.reason) == (2, True)


@given(st.binary())
def test_displayed_bytes_are_one_printable_line(data: bytes) -> None:
    assert set(filterfalse(str.isprintable, shown(data))) <= set("\u200c\u200d\u3000")


PIECES = [*"\\'\"\n\t\0\x7f\x85aé👩\u200c\u200d\u3000\U000e0001", "udc80", "u3000", "n"]


@given(st.lists(st.sampled_from([b"\xff", b"\xc3", *map(str.encode, PIECES)])).map(b"".join))
def test_each_character_is_displayed_as_itself_or_as_its_escape(data):
    text, expected = data.decode("utf-8", "backslashreplace"), ""
    for at, each in enumerate(text):
        neighbors = text[at - 1] + text[at + 1] if 0 < at < len(text) - 1 else ""
        is_in_word = each in "\u200c\u200d" and neighbors.isprintable() and not neighbors.isascii()
        is_kept = each.isprintable() or each == "\u3000" or is_in_word
        expected += each if is_kept else each.encode("unicode_escape").decode()
    assert shown(data) == expected


def test_joiners_are_escaped_only_outside_words_and_emoji() -> None:
    for text in ("\u0645\u06cc\u200c\u0631\u0648\u0645", "👩\u200d💻", "山田\u3000太郎"):
        assert shown(text.encode()) == text
    assert shown("\u200dé ad\u200dmin é\u202eé\u200c".encode()) == r"\u200dé ad\u200dmin é\u202eé\u200c"
