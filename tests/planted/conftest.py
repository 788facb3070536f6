"""Deselects the bugs that no change since the commit ``PLANTED_SINCE`` affects, and reports stale seeds."""

import os

from tests.planted.changes import changed_files, is_affected


def pytest_collection_modifyitems(config, items):
    if commit := os.environ.get("PLANTED_SINCE"):
        changed = changed_files(commit)
        searches = [item for item in items if item.get_closest_marker("planted")]
        unaffected = [item for item in searches if not is_affected(item.callspec.params["bug"], changed)]
        config.hook.pytest_deselected(items=unaffected)
        items[:] = [item for item in items if item not in unaffected]


def pytest_terminal_summary(terminalreporter):
    reports = terminalreporter.stats.get("passed", [])
    if names := sorted(value for report in reports for key, value in report.user_properties if key == "stale seed"):
        terminalreporter.line(f"Stale seeds slowed this run. Renew them: make planted-bugs BUGS='{' '.join(names)}'")
