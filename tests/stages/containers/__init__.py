"""The tests of the stage ``containers``."""
