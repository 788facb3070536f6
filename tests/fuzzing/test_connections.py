"""A short run of the connection fuzzer. ``python -m tests.fuzzing.connections`` tries more."""

import httptools
import pytest

from tests.fuzzing.connections import fuzz_connections

CASES = 300


@pytest.mark.heavy
def test_a_connection_serves_only_the_requests_that_another_parser_finds():
    assert fuzz_connections(1, CASES) > CASES


def test_the_fuzzer_finds_a_parser_that_reads_on_after_the_last_request(monkeypatch):
    class KeepsAlive(httptools.HttpRequestParser):
        def __init__(self, protocol):
            super().__init__(protocol)
            self.set_dangerous_leniencies(lenient_keep_alive=True)

        def should_keep_alive(self):
            return True

    monkeypatch.setattr(httptools, "HttpRequestParser", KeepsAlive)
    with pytest.raises(AssertionError, match="input b"):
        fuzz_connections(1, CASES)
