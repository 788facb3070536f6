"""The tests of the stage ``nginx``."""
