"""Reads and writes the files of ``shardraft import`` and ``export`` (docs/files.md).

``decoding`` produces text, and ``formats`` passes it to ``documents`` (JSON), ``tables`` (CSV) or ``env_files``.
``directories`` reads and writes trees. Ambiguous input is refused or imported with a warning, and whatever is skipped
is counted and named.
"""
