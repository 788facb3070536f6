"""Tests of the load generator of ``shardraft bench``."""
