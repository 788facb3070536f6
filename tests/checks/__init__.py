"""The tools behind the test tiers (CONTRIBUTING.md), and their tests.

- ``skips``: a pytest plugin that summarizes skips, and fails the unexpected ones in CI.
- ``shuffling``: a pytest plugin that runs the tests in a seeded random order.
- ``repeat``: repeats the tests that a change adds, under CPU load.
- ``sanitizers``: runs the tests of the hand-written C under ASan and UBSan.
- ``test_tiers``: proves that a stage of ``.ci/run`` or ``.ci/nightly`` runs every test.
"""
