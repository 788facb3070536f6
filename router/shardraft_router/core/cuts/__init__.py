"""Reads at cuts, which show each transaction completely or not at all (docs/protocol/cuts.md, "Reads").

- ``read_cut``: combines the hosts' reports into one cut. Start here.
- ``scans``: scans and counts.
- ``reads``: ``get_many``, which needs no cut unless its replies may be torn.
- ``requests``: the requests of a scan.
- ``streams``: the pages after the first round, which go to the hosts that have the scan's pins.
- ``renewals``: keeps and drains those pins.
- ``context``: what these modules use of the router's core.
"""
