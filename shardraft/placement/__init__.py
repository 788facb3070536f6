"""Where replicas and leaders should be, and how they get there.

``state`` puts together what hosts report, ``planner`` is a pure function from that to a few steps, and
``coordinator`` turns these into requests and remembers what did not work.
"""
