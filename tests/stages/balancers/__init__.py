"""The tests of the stage ``balancers``."""
