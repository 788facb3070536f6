"""The tests of the stage ``cold``."""
