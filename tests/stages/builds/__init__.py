"""The tests of the stage ``builds``."""
