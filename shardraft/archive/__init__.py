"""The continuous archive as pure code, shared by the commands and the simulator (docs/troubleshooting/undo.md).

An archive consists of *bases*, which are backups, and *segments*, which hold the log entries that followed them.
The package ``archiving`` stores both.

- ``segments``: what an archive contains. Start here.
- ``copying``: the procedure that copies and dates the entries of a running cluster.
- ``schedule``: when the archiver writes a segment, takes a base, and checks its files.
- ``states``: what an archiver reports to its service manager.
- ``retention``: how far back an archive reaches.
- ``eras``: jumps of the archiver's clock, and which dates remain trustworthy.
- ``replay``: applying the entries to a base, so that every transaction is whole.
"""
