"""Splits shards, and measures their size and load for the planner (docs/protocol/splits.md).

- ``leader``: a leader appends the entries that record, prepare and decide a split.
- ``durations``: measures how long transactions stay open, which decides how long a split waits for them.
- ``local``: every replica executes a committed split, and creates the child.
- ``guards``: checks for an unfinished split, during which the parent's replicas must not change.
- ``sizes``: reports each local shard's estimated size.
- ``measuring``: finds a shard's middle in the sample of its keys (``kv.sample``), or by scanning a small shard.
- ``load``: counts a leader's operations, and finds a boundary at which a split would reduce them.
- ``timers``: the planner's cooldown after a split, and its backoff after a cancelled one.

Start with ``leader``, then ``local``. The replicated state of splits is in ``kv.splits``.
"""
