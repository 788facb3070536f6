"""Drills: tests that provoke a finding of ``health`` and carry out its remedy. Start with ``drill``."""
