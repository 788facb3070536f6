"""Operating system differences: Linux's fast calls, with fallbacks for macOS and, for the client, Windows.

Features are detected by name where possible, because some Python builds and libraries (conda-forge, eventlet) lack them
on Linux too. That also lets tests/platform exercise the fallbacks on Linux. ``files`` needs a POSIX system.
"""
