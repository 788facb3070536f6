"""The host's side of watches: long polls that any replica answers from its log (docs/protocol/watches.md).

A host must never queue changes for a watcher. Each poll carries the watcher's position, so a slow watcher needs no more
memory than a fast one.

- ``history``: derives the changes after a revision from the log of one shard.
- ``polls``: subscriptions, the polls that wait for a change, and their replies and streamed pages.
- ``ranges``: the index that finds the subscriptions of a changed key.
- ``standing``: the progress reports of polls that stay open for many periods.

Start with ``Polls.requested`` and ``Polls.turn``.
"""
