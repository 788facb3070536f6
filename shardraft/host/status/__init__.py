"""What a host reports about itself in status replies and metrics.

- ``readiness``: whether a rolling restart may move on from this process.
- ``counters``: the counters for status replies and metrics.
- ``recent_events``: the latest elections, splits, moves and restarts, for status replies.
"""
