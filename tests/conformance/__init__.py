"""Tests that run the public test data of other projects against shardraft."""
