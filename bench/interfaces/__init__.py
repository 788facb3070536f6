"""Times each feature through each interface, on a small and a large input, beside etcd.

An *interface* is a way to make a call: one of the three Python clients, HTTP, a command, or etcd's gRPC or etcdctl.

- ``__main__``: the command line, the order of the rounds, and the tables.
- ``workloads``: the calls that are timed.
- ``caller``: the process that times them for one installation of shardraft.
- ``site``: that installation's cluster, gateway and data.
- ``etcd_client``: the same calls for etcd.
- ``twins``: lets one workload serve the blocking client and the asynchronous ones.
"""
