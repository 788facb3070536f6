"""Scenarios that add a phase before or after the main run of a simulation.

- ``addresses``: a learner starts late, and finally the entire cluster moves to new addresses (``--addresses``).
- ``read_tree``: learners in distant regions, and learners that join (``--regions``, ``--late-learners``).
- ``partial_healing``: a minority stays cut off until the majority has made progress (``--partial-healing``).
- ``slowness``: other faults heal, the slowness stays, and calls must still complete (``--slowness``).
- ``disaster``: a majority of the hosts is lost at the end, and an operator recovers the cluster (``--disaster``).
- ``paused_recovery``: pauses in that recovery, during which survivors restart and shards split.
- ``moved_peers``: how hosts find each other in that scenario.
- ``empty_disks``: a separate cluster is founded or upgraded, and then disks are emptied (``--empty-disks``).
- ``enrollment``: the simulated hosts of ``empty_disks``, which run the real code for founding and rejoining.

Start reading at ``sim.run``, which calls the scenarios. ``addresses`` is the simplest.
"""
