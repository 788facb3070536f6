"""Snapshots of a shard: who needs one, who sends it, how fast, and when it is installed.

This package cuts a snapshot into checksummed chunks and reassembles it, for followers and learners. It never reads or
writes a file: the driver does that for it.
"""
