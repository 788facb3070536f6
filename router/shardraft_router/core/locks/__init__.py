"""The client side of locks, and of keys that a router keeps alive (docs/protocol/locks.md).

A lock is a queue of ordinary keys with a TTL. A claim must never report that it holds the lock after its lease has
expired.

- ``claims``: acquiring, renewing and releasing a lock. Start here.
- ``queries``: how a claim finds its position in the lock's queue.
- ``repeatable``: acquisitions that their caller can repeat, because it names them with an id.
- ``renewals``: keeping a registered key alive.
"""
