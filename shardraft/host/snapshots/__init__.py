"""Snapshot transfers to followers and learners whose next log entry has been compacted.

This package decides which replica sends a snapshot, sends and receives it in checksummed chunks, and requests the
install. It never opens a file: it reads chunks through the store, and issues commands that the driver executes.

- ``service``: connects the transfers to Raft, the learner feed and state flushes.
- ``transfer``: the sender and the receiver of one transfer, with retransmission and rate limiting.
- ``outbound``: all transfers that a host sends, and the spooled snapshots that they share.
- ``delegation_leader``: a leader delegates a transfer to a follower, and retries failed transfers.
- ``delegation_follower``: the source and the target of a delegated transfer.

Start with ``service``, and see docs/protocol/log.md, "Snapshot transfers".
"""
