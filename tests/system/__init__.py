"""One random test of the whole product, through public calls and commands. ``make test-system`` runs it.

A seed chooses a *world*. A *run* starts that world's processes, which record one *history*. The checks then judge it.

- ``__main__``: the options. ``series``: starts and judges each run.
- ``world``: what a seed chooses. ``keyspace``: the keys that programs and checks agree on.
- ``run``: one run. ``ending``: its last phase, without faults.
- ``network``, ``cluster``: the machines, and their processes.
- ``programs``: the users' programs.
- ``operating``, ``cluster_steps``, ``data_steps``: the operator, and its steps.
- ``inspections``: the steps that check replies before and after the faults. ``replies``: what ``Admin`` must reply.
- ``faults``: kills, pauses, partitions, overload and small disks. ``stalls``: notices that the machine is too busy.
- ``history``, ``clock``: the recorded events, and their time.
- ``checks``, ``known_faults``, ``report``: the judgment. ``inventory``: the check of each field of each result.
- ``busy_hosts``: a separate, fixed scenario, in which throttled hosts are no excuse for harm.
- ``planted``: bugs that the test must find. ``histories``: samples for the tests of the checks.
"""
