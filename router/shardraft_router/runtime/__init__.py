"""Runs the router's core on an event loop."""
