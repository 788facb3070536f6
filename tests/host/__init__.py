"""Tests of ``Host``, the pure state machine of one process, and of its parts.

Start with ``cluster``, the in-memory driver that most tests use, and then read ``test_host``. ``transacting`` extends
the driver for transactions across shards, and ``guards`` creates identity guards. Tests with random faults belong in
``tests/sim``.
"""
