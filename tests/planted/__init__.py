"""Planted bugs: patches that each introduce one known bug, and the tests that the simulator finds every one.

``make planted-bugs`` searches for all of them and prints the results. Production code must never contain a switch for a
bug: each patch is applied to a temporary copy of the source tree.

- ``patches``: the format of the patch files, and how they are applied.
- ``finder``: the search for a seed that finds each bug (``make planted-bugs``).
- ``changes``: the selection of the bugs that a change affects.
- ``seeds``: the subprocess that runs simulations in a patched tree.
- ``test_planted``: checks that every patch applies, and that the simulator finds its bug.

Start reading at ``patches``.
"""
