"""The stored mark of a replica keeps its format, and damage to it is detected."""

from pathlib import Path

import pytest

from shardraft.errors import StorageError
from shardraft.storage.layout import decode_mark, encode_mark

SAMPLE = Path(__file__).with_name("mark-1.bin").read_bytes()


def test_the_sample_is_read_and_written():
    assert (decode_mark(SAMPLE), encode_mark(1234)) == (1234, SAMPLE)


@pytest.mark.parametrize("damaged", [SAMPLE[:-1], SAMPLE[:-1] + b"\1"], ids=["short", "changed"])
def test_a_damaged_mark_is_an_error(damaged):
    with pytest.raises(StorageError, match="mark of a replica"):
        decode_mark(damaged)
