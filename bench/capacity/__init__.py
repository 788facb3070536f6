"""Measures on one small machine what added hosts and learners give, and what idle clients cost.

Every server gets the same small CPU quota, as if it had a slow machine to itself, and the callers count their completed
calls. Servers batch more with more callers, so a larger cluster is compared with a small one twice: with the same
callers, and with as many callers for each server. In the *control*, the added servers have no work. Its gain
shows what is possible without them. docs/reference/performance.md lists what this method cannot show.

- ``hosts``: the program of ``make bench-scaling``.
- ``learners``: the program of ``make bench-learners``.
- ``callers``: the calling processes, and the measurement under a quota.
- ``clusters``: clusters of any size.
- ``clients``: the cost of many mostly idle clients, and how their reads spread.
- ``regions``: reads over simulated distances.
- ``report``: the shared options, the tables and the plot.
"""
