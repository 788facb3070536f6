"""Backends for other libraries (docs/adapters.md). Each needs its extra, and uses only the client's public calls."""
