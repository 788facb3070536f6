"""The faults of a simulation, and the schedule that draws them from the seed and injects them.

Faults do not decide what is correct; ``sim.checks`` does. The one exception is ``parents``, which checks that the read
tree heals during its faults. The name of a fault's method is its ``--kinds`` value, so renaming the method changes the
command line.

Start reading at ``schedule``.

- ``schedule``: chooses and injects faults; also contains crashes, pauses and network partitions.
- ``modes``: the rare modes of hosts and routers, which are forced alongside the scheduled faults.
- ``sessions``: full session tables and expired sessions, for one of those modes.
- ``crash_points``: the points in a turn or a disk job at which a process can crash.
- ``disks``: slow, hung, full, corrupt, wiped and outdated disks.
- ``leaders``: crashes and partitions that target leaders and their successors.
- ``links``: silently dropped connections, and links with low bandwidth.
- ``overload``: slow CPUs, and more calls than the hosts can serve.
- ``copied_routers``: idle routers that resume several times from one memory snapshot.
- ``members``: membership changes and leadership transfers.
- ``moves``: multi-step scenarios that replace voters while a replica is unreachable.
- ``hosts``: hosts that join, are drained, enter maintenance or are lost, for the planner.
- ``parents``: the loss of a parent in the read tree.
- ``splits``: faults at the moment when a split is committed.
- ``throttling``: a host that gets a tenth of a core, and the checks of its handover.
- ``transactions``: lost, delayed and repeated transaction messages.
- ``upgrades``: upgrades and downgrades of hosts and learners.
"""
