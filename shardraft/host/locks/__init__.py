"""What a leader does to serve contended locks (docs/protocol/locks.md).

- ``lock_queues``: a leader's index of lock queues.
- ``claim_writes``: groups the writes of a contended lock's waiters.
"""
