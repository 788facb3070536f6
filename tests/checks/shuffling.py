"""A pytest plugin: ``--shuffle=SEED`` runs the files, and the tests in each file, in a random order."""

import hashlib

import pytest


def pytest_addoption(parser):
    parser.addoption("--shuffle", type=int, metavar="SEED", help="run the tests in the random order of this seed")


def pytest_report_header(config):
    return [] if config.option.shuffle is None else [f"random order: --shuffle={config.option.shuffle}"]


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    """Sort by hashes, so that a subset keeps its order while a failure is narrowed down.

    The tests of one file stay together, because many files share a cluster.
    """

    def rank(name):
        return hashlib.sha256(f"{config.option.shuffle} {name}".encode()).digest()

    if config.option.shuffle is not None:
        items.sort(key=lambda item: (rank(item.nodeid.partition("::")[0]), rank(item.nodeid)))
