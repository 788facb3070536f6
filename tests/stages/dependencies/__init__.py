"""The tests of the stage ``dependencies``."""
