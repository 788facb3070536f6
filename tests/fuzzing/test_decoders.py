"""Each decoder returns a value or raises its own error, for any input. ``python -m tests.fuzzing`` tries more."""

import re
from pathlib import Path

import attrs
import pytest

from shardraft.errors import InvalidArgument
from tests.fuzzing.rounds import fuzz
from tests.fuzzing.targets import all_targets
from tests.rules import ROOT

INPUTS = 300


@pytest.fixture(scope="module")
def targets(tmp_path_factory):
    return all_targets(tmp_path_factory.mktemp("fuzzing"))


@pytest.mark.sweep
@pytest.mark.parametrize("name", all_targets(Path()))
def test_damaged_input_is_decoded_or_refused(targets, name):
    assert 0 < fuzz(targets[name], 1, INPUTS) < INPUTS


def test_an_unexpected_error_is_reported_with_its_input(targets):
    with pytest.raises(InvalidArgument, match="seed 1, input"):
        fuzz(attrs.evolve(targets["cursor"], errors=()), 1, INPUTS)


@pytest.mark.parametrize("name", ["watch token", "cursor", "causal token"])
def test_a_token_that_is_shorter_than_its_checksum_is_refused(targets, name):
    for text in (b"", b"1", b"10", b"100", b"null", b"None", b"false", b"123456"):
        with pytest.raises(InvalidArgument):
            targets[name].decode(text)


def test_no_decoder_uses_a_pycapnp_method_that_aborts_on_malformed_input():
    """pycapnp does not convert the C++ exceptions of these methods."""
    sources = "".join(path.read_text() for path in (ROOT / "shardraft" / "wire").glob("*.py"))
    assert re.findall(r"\.(?:as_builder|total_size|set_root)\b", sources) == []
