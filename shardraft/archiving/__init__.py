"""An archive on disk: the archiver that writes it, and the code that reads it (docs/troubleshooting/undo.md).

The decisions are pure, and are in the package ``archive``. To write an archive, start with ``running``:

- ``running``: runs an archiver with a router, a second thread and the machine's clocks.
- ``archiver``: its main loop, as a procedure.
- ``directory``: its directory: resuming, adding files and merging segments.
- ``integrity``: finds missing and damaged files among those that new changes depend on.
- ``obsolete``: finds the files that the directory, or a copy of it, no longer needs.
- ``files``: the file formats.
- ``dates``: reading and printing dates.

To read one, start with ``timeline``:

- ``timeline``: the periods that the files can restore.
- ``replay``: replaying them into a backup, or into the next base.
- ``history``: the changes of keys, from the shards that are complete.
- ``deletions``: the last values of deleted keys.
"""
