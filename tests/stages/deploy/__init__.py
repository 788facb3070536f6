"""The tests of the stage ``deploy``."""
