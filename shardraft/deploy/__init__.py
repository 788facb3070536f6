"""The files that deploy a cluster: one directory for each machine and each client (docs/deployment.md).

- ``manifest``: the layout of a machine's directory, and the file that describes it.
- ``environment_file``: reads and edits environment files.
- ``documents``: the JSON encoding of the manifest and the description.
- ``files``: atomic writes.
"""
