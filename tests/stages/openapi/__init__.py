"""The tests of the stage ``openapi``."""
