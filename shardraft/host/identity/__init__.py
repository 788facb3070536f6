"""Which cluster a data directory belongs to, and who may connect to it (docs/protocol.md, "Cluster identity").

``record`` is what is stored, ``guard`` decides about hellos and probes, ``founding`` chooses the id of a new cluster,
``upgrade`` that of an existing one, and ``rejoin`` brings back a host whose volume was emptied.
"""
