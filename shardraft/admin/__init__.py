"""Cluster administration as pure code, shared by the commands, the router, the gateway and the simulator."""
