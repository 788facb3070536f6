"""The stored catch-up index of a replica keeps its format, and damage to it is detected."""

from pathlib import Path

import pytest

from shardraft.errors import StorageError
from shardraft.storage.layout import decode_catch_up_index, encode_catch_up_index

SAMPLE = Path(__file__).with_name("mark-1.bin").read_bytes()


def test_the_sample_is_read_and_written():
    assert (decode_catch_up_index(SAMPLE), encode_catch_up_index(1234)) == (1234, SAMPLE)


@pytest.mark.parametrize("damaged", [SAMPLE[:-1], SAMPLE[:-1] + b"\1"], ids=["short", "changed"])
def test_a_damaged_record_is_an_error(damaged):
    with pytest.raises(StorageError, match="catch-up index of a replica"):
        decode_catch_up_index(damaged)
