"""The tests of the stage ``install``."""
