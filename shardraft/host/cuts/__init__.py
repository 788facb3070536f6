"""Reads at cuts, which show each transaction completely or not at all (docs/protocol/cuts.md, "Reads").

- ``scan``: answers a scan, a count or a read of several keys at a cut. Start here.
- ``lowering``: finds the highest whole cut of this host's shards.
- ``pages``: reads the rows of named keys, and replaces rows with pinned records.
- ``memory``: the lifetimes of pins, and the budgets of pins and pasts.
"""
