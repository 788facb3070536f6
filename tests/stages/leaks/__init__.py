"""The tests of the stage ``leaks``."""
