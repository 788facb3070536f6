"""Freshness proofs and scans: the parts of a read that go beyond looking up keys.

``host.replica`` builds the replies, and ``host.voter`` runs ReadIndex for linearizable reads. A proof must never depend
on comparing the clocks of two hosts.

- ``proofs``: an upper bound on the age of each replica's state, and the reads that wait for a bound or a token.
- ``catch_up``: when a new replica begins to serve reads.
- ``answerable``: the queue of reads that no longer wait, which limits the work of each turn.
- ``queue``: the order of those reads, and which of them an overloaded host refuses.
- ``light_clients``: the clients whose reads go first under overload.
- ``paced``: the reads that wait for a slow connection.
- ``scans``: selects the rows of one page of a scan of one shard.
- ``ordered``: answers a scan of several shards in the order of user keys.
- ``summary``: the numbers from which a router learns whether a read may be torn.
- ``changes``: the changes with which it repairs such a read.

Start with ``Proofs.read``, after docs/protocol/reads.md, "Proofs".
"""
