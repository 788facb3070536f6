"""Tests of the replicated state: batches, sessions, the state machine and its write buffer."""
