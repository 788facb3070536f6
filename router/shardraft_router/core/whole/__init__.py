"""Reads of several keys that return no part of a transaction (docs/protocol/reads.md, "Whole reads").

- ``summary``: judges the replies of round 1. Start here.
- ``repair``: rounds 2 and 3.
- ``reads``: ``get_many``.
- ``scans``: scans, counts, and the scan of an export.
- ``spare_rows``: the ranges whose scans read beyond their limit, such as queues.
- ``errors``: the errors of a read that could not be repaired.
"""
