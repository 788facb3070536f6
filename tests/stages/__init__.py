"""Tests that only their own stage runs. pytest collects them only if their directory is named."""
