"""The tests of the stage ``frameworks``."""
