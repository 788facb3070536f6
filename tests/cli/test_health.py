"""The text that ``shardraft health`` prints."""

from shardraft.admin.findings import Finding
from shardraft.admin.health import Health
from shardraft.cli.health import _lines_of


def test_each_finding_ends_with_the_code_by_which_the_manual_lists_it():
    finding = Finding("warning", "throttled", "host 1 is throttled", "raise the CPU limit", (1,), ())
    lines = _lines_of(Health("healthy", (finding,)))
    assert lines == ["healthy", "- warning: host 1 is throttled [throttled]", "  remedy: raise the CPU limit"]
