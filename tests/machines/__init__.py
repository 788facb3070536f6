"""Tests of ``router.machine``."""
