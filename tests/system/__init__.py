"""One random test of the whole product, through public calls and commands. ``make test-system`` runs it.

A seed chooses a *world*. A *run* starts that world's processes, which record one *history*. The checks then judge it.

- ``__main__``: the options. ``series``: starts and judges each run.
- ``world``: what a seed chooses. ``keyspace``: the keys that programs and checks agree on.
- ``run``: one run. ``ending``: its last phase, without faults.
- ``network``, ``cluster``: the machines, and their processes.
- ``programs``: the users' programs.
- ``mirroring``: the example of a mirror, and the audit of its commits.
- ``operating``, ``cluster_steps``, ``data_steps``: the operator, and its steps.
- ``inspections``: the steps that check replies before and after the faults. ``replies``: what ``Admin`` must reply.
- ``faults``: kills, pauses, partitions, overload and small disks. ``stalls``: notices that the machine is too busy.
- ``history``, ``clock``: the recorded events, and their time.
- ``checks``, ``known_faults``, ``report``: the judgment. ``inventory``: the check of each field of each result.
- ``busy_hosts``: a separate, fixed scenario, in which throttled hosts are no excuse for harm.
- ``planted``: bugs that the test must find. ``histories``: samples for the tests of the checks.

Checks of *safety*, such as that nothing applies twice, hold on any machine. ``.ci/run`` runs only those, for one
minute. Checks of *harm*, such as that a program beside a healthy majority keeps its locks, have time bounds. If the
machine stalled while a bound was exceeded, the summary counts that case as not judged.

Partitions and real small disks need iproute2, and root or user namespaces. Without them, the test omits partitions. A
series of 20 minutes fails if a check never had anything to judge, so it needs partitions. Every fourth seed uses leader
leases. Only runs that judge harm keep processes down for a minute, or reboot learners in turn. Some processes run the
last release, whose faults ``known_faults`` excuses by name.

``make test-system-links`` cuts links between five hosts in each of four shapes. ``make test-system-busy`` adds a
learner and brings back a host while all hosts are throttled; it excuses no lost lock. ``make test-system-bugs`` checks
that the test finds the bugs in ``planted``.
"""
