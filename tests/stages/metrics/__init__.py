"""The tests of the stage ``metrics``."""
