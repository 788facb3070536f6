"""The states of several shards that show each transaction completely or not at all (docs/protocol/cuts.md).

- ``cut``: which writes a cut includes. Hosts and routers share it. Start here.
- ``past``: what a replica's recent atomic writes have replaced, so that reads can undo them.
- ``blocks``: the writes that a past remembers, and their stored form.
- ``pins``: the records that one long read still needs.
"""
