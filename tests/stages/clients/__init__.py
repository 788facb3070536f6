"""The tests of the stage ``clients``."""
