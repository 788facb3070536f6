"""What the faults of a period leave a program entitled to. In doubt, it is entitled to nothing."""

from tests.system.world import HOSTS

RECOVERY_SECONDS = 5
"""A fault still counts for this long after its end, while processes reconnect and catch up."""
STALLED_SHARE_MAX = 0.2


def serving_node(node):
    """Return the node whose router makes the program's calls."""
    return "gateway" if node == "http" else node


class Conditions:
    def __init__(self, history, start, end):
        self.faults = [fault for fault in history.of("fault") if fault.overlaps(start - RECOVERY_SECONDS, end)]
        self.names = {fault.name for fault in self.faults}
        self.impaired = {node for fault in self.faults for node in fault.impaired}

    def is_running(self, node):
        """Return whether the program's code and its router's have run throughout."""
        if node == "http":
            return self.impaired.isdisjoint(["http", "gateway"])
        return not any(node in fault.impaired for fault in self.faults if fault.name != "partition")

    def reaches_majority(self, node):
        """Return whether the program has reached a majority of every shard. It may be too low on space for puts."""
        if not self.impaired.isdisjoint([node, serving_node(node)]):
            return False
        # A shard has three voters. With cut links, its majority may need any of them.
        return len(self.impaired.intersection(HOSTS)) <= (0 if "cut links" in self.names else 1)

    def can_write(self, node):
        return self.reaches_majority(node) and "small disk" not in self.names

    def reaches_current_replica(self, node, world):
        hidden = set(world.hidden_from(node))
        return self.reaches_majority(node) and (not hidden or bool(world.learners.keys() - hidden - self.impaired))


def has_stalled(history, world, judgment):
    """Return whether the wronged program or a server got too little CPU time for the product to be blamed."""
    (start, end), program = judgment.period, judgment.events[0].node
    stalls = [stall.seconds for stall in history.of("stall") if stall.overlaps(start, end)]
    nodes = program, serving_node(program), *world.servers
    return max(sum(stall.get(node, 0) for stall in stalls) for node in nodes) > STALLED_SHARE_MAX * (end - start)
