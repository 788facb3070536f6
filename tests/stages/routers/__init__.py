"""The tests of the stage ``routers``."""
