"""Replicates a program's own class on top of batches, reads and watches (docs/machines.md, "How it works").

``values`` and ``format`` define what is stored. ``definition`` wraps the program's class, ``state`` applies entries to
an instance of it, and ``storage`` reads and writes the keys. ``local_copy`` and ``writer`` run as tasks of the core.

These modules are not compiled, so their classes must not inherit from other classes of the core.
"""
