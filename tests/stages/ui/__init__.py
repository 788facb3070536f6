"""The tests of the stage ``ui``."""
