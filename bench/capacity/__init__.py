"""Estimates on one small machine how capacity grows with hosts and learners, and what idle clients cost.

A host uses one core, so a cluster is full when its busiest process is. *Capacity* is therefore taken as calls per CPU
second of the busiest process, with a fixed number of callers per host. Many processes on few cores distort that figure,
so the reference has as many hosts and callers, arranged as separate clusters of the smallest size. The *gain* is a
cluster's capacity divided by that of one reference cluster. docs/reference/performance.md lists what this method cannot
show.

- ``hosts``: the program of ``make bench-scaling``.
- ``learners``: the program of ``make bench-learners``.
- ``callers``: the calling processes, and the measurement of a gain.
- ``clusters``: clusters of any size.
- ``clients``: the cost of many mostly idle clients, and how their reads spread.
- ``regions``: reads over simulated distances.
- ``report``: the shared options, the tables and the plot.
"""
