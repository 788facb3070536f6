"""The host's side of watches: long polls that any replica answers from its log (docs/protocol/watches.md).

A host must never queue changes for a watcher. Each poll carries the watcher's position, so a slow watcher needs no more
memory than a fast one.

- ``history``: derives the changes after a revision from the log of one shard.
- ``hold_spans``: when the parts in that history took their holds.
- ``outlines``: what a page says about its atomic writes, and about the transactions that its poll awaits.
- ``polls``: subscriptions, the polls that wait for a change, and their replies and streamed pages.
- ``ranges``: the index that finds the subscriptions of a changed key.
- ``searches``: the state of subscriptions and polls.
- ``standing``: the progress reports of polls that stay open for many periods.

Start with ``Polls.requested`` and ``Polls.turn``.
"""
