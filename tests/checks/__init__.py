"""The tools behind the test tiers (CONTRIBUTING.md), and their tests.

- ``skips``: a pytest plugin that summarizes skips, and fails the unexpected ones in CI.
- ``shuffling``: a pytest plugin that runs the tests in a seeded random order.
- ``repeat``: repeats the tests that a change adds, under CPU load.
- ``sanitizers``: runs the tests of the hand-written C under ASan and UBSan.
- ``test_tiers``: proves that a stage of ``.ci/run`` or ``.ci/nightly`` runs every test.

Both scripts continue after a failed stage, and end with each stage's time and result. ``.ci/run`` compiles first, while
the static checks run in the background. Then the seeds and the planted bugs run in the background, beside the system
test and two passes of the other tests: one compiled and one plain. It runs each test once: those that ``builds``
selects on the compiled build, and all others with ``make test ONCE=1``. ``.ci/nightly`` repeats the former on plain
Python, except for the seeds. Planted bugs run in ``.ci/run`` if their patch or a patched file has changed since
``BASE``: the commit at which the branch left ``origin/main``, or on main the previous commit, unless you set it.

Each stage records its commit, result and duration in ``~/.local/state/shardraft/ci-stages.tsv``, or in the file
``CI_RECORDS``. All your clones share that file, and ``--list`` shows the last result of each stage.
``ROUNDS=1 MINUTES=1 .ci/nightly`` shortens the stages that repeat their work; such a run is recorded as ``partial``,
and does not count. No script skips a stage because of a record, and the scheduled workflow runs them all.

After a group of features, also run the first group of stages in ``.ci/nightly``, which test the whole product. Run the
stages without an area after a release's last feature. The nightly tier needs the conformance data: a checkout of
etcd-io/raft, as ``etcd-raft`` in the directory ``SHARDRAFT_CONFORMANCE_DIR``.

A test times out after ten minutes, or after an hour in ``tests/stages`` or in a background stage. Time 0 of a monotonic
clock is the machine's boot, which may be a second ago. To try that, run this as root:

    s=$((1 - $(cut -d. -f1 /proc/uptime))); unshare --time --fork --monotonic=$s --boottime=$s make test
"""
