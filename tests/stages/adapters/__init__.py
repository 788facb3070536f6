"""The tests of the stage ``adapters``."""
