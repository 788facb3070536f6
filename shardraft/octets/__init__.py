"""Bulk operations on byte strings: packing and unpacking columns, building, sorting and merging records, checksums.

Each function does in one call what would otherwise take many Python calls for every operation of a batch. The functions
never interpret keys or values, keep no state, and use no clock, file or socket.

- ``plain``: the Python implementation, which is also the specification. Start reading here.
- ``blocks``: the same for the functions that pack, merge and list the blocks of the key index.
- ``native``: the C implementation, in compiled builds only.
- ``functions``: exports the C functions if they are available, and otherwise the Python ones. Import from here.
"""
