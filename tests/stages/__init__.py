"""Tests that only a nightly stage runs. pytest collects them only if their directory is named."""
