"""A model of cuts, which make reads and streams whole. docs/protocol/cuts.md has the protocol.

- ``world``: the shards' logs, with batches, two-phase commit, splits and a rising feature level.
- ``oracle``: what is whole, judged only by the order of each key's versions.
- ``cut``, ``reads``: the cut of a read, and the rounds that take it.
- ``pages``, ``tokens``, ``stream``: what a replica sends to a watcher, where a watcher resumes, and what it releases.
- ``programs``: the readers and the mirror whose results the oracle judges, and one seeded run of them.
- ``weakenings``: the omissions of single rules, each of which must cause a fault.
"""
