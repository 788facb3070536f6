"""Files as people have them, as records for ``shardraft import``, and records as files again (docs/files.md).

``decoding`` makes text of bytes, ``formats`` tells from the text whether ``documents`` (JSON) or ``tables`` (CSV) reads
it, and ``directories`` walks and writes trees. None of them talks to a cluster, and they never guess in silence: what
can be read in two ways is refused with its line, and what is left out is counted and named.
"""
