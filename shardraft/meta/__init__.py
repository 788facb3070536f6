"""Where replicas and leaders should be, and how they get there.

``state`` puts together what hosts report, ``planner`` is a pure function from that to a few steps, and ``steward``
turns these into requests and remembers what did not work. It never sends anything or reads a clock: whoever drives a
host does.
"""
