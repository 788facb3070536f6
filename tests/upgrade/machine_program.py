"""Three releases of one application, and a process that runs one of them on this version or an earlier one.

The arguments are an endpoint or the directory of a local store, and a class. Each line of input is an expression, whose
value or error is printed as a line of JSON.
"""

import json
import os
import sys
from collections import deque

import shardraft
from shardraft_router.blocking import command, open_router


class First:
    def __init__(self):
        self.orders = deque()

    @command
    def place(self, order):
        self.orders.append(order)

    def snapshot(self):
        return {"orders": list(self.orders)}

    def restore(self, data):
        self.orders.extend(data["orders"])


class Second:
    """Renames an attribute, and adds an attribute and an argument that it does not use yet."""

    def __init__(self):
        self.queue = deque()
        self.urgent = []

    @command
    def place(self, order, urgent=False):
        self.queue.append(order)
        if urgent:
            self.urgent.append(order)

    def snapshot(self):
        return {"orders": list(self.queue), "urgent": self.urgent}

    def restore(self, data):
        self.queue.extend(data["orders"])
        self.urgent = data.get("urgent", [])


class Third(Second):
    """Passes the new argument, and adds an attribute and a command."""

    def __init__(self):
        super().__init__()
        self.notes = {}

    @command
    def annotate(self, order, note):
        self.notes[order] = note

    def snapshot(self):
        return {**super().snapshot(), "notes": self.notes}

    def restore(self, data):
        super().restore(data)
        self.notes = data.get("notes", {})


class Drawing(First):
    """Starts with another state in each process, and has a command that is not deterministic."""

    def __init__(self):
        self.orders = deque([os.urandom(8).hex()])

    @command
    def draw(self):
        return os.urandom(8).hex()

    def restore(self, data):
        self.orders = deque(data["orders"])


def main(target, cls):
    def place_until_snapshot(name):
        """Place orders until the stored snapshot changes, and return them."""
        manifest, placed = "orders/.machine{orders}/manifest", []
        before = router.get(manifest)
        while router.get(manifest) == before:
            placed.append(f"{name}-{len(placed)}".ljust(200))
            machine.do(cls.place, placed[-1])
        return placed

    opening = shardraft.open_local if os.path.isabs(target) else open_router
    with opening(target, timeout_seconds=60) as router:
        machine = router.machine("orders", cls)
        names = {"router": router, "machine": machine, "cls": cls, "place_until_snapshot": place_until_snapshot}
        names |= {"state": lambda: machine.query(cls.snapshot), "source": shardraft.__file__}
        for line in sys.stdin:
            try:
                print(json.dumps(eval(line, names), default=repr), flush=True)
            except Exception as error:
                print(json.dumps({"error": type(error).__name__, "message": str(error)}), flush=True)
        machine.close()


if __name__ == "__main__":
    main(sys.argv[1], globals()[sys.argv[2]])
