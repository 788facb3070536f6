"""Lets a test choose when the garbage collector runs a finalizer."""

import gc
import weakref

import pytest


class Cycle:
    """An object that only the garbage collector frees, which then calls ``finalizer``."""

    def __init__(self, finalizer):
        self.itself = self
        weakref.finalize(self, finalizer)


@pytest.fixture
def no_automatic_collection():
    gc.disable()
    yield
    gc.enable()
