"""What a report counts among its faults, besides the faults themselves."""

from shardraft.sim.faults.crash_points import Point
from shardraft.sim.report import REFUSED, SENT_BY_FOLLOWER, STOPPED, TORN

FAULT_EFFECTS = (TORN, STOPPED, REFUSED, SENT_BY_FOLLOWER, *[point.crash for point in Point])
"""The effects that a fault may have, depending on its timing."""
