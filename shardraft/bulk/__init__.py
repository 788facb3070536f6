"""Work on many keys: the files of ``shardraft import`` and ``export`` (docs/deploy/files.md), ``revert`` and ``du``.

Input must never be misread silently: ambiguous input is rejected or imported with a warning, and everything that is
skipped is counted and reported. Start with ``formats.records_of_file``.

- ``records``: the record types, warnings, size limits and the JSON line format.
- ``decoding``: unpacks a file, and decodes it as UTF-8 or in the given encoding.
- ``formats``: detects the format of the text, and selects its parser.
- ``documents``: records in JSON and JSON lines.
- ``json_values``: a streaming JSON scanner with limits on size and depth.
- ``tables``: records in CSV and TSV.
- ``env_files``: records in ``.env`` files.
- ``properties_files``: records in Java ``.properties`` files.
- ``encoded``: base64 values, including etcd dumps and Consul exports.
- ``ttls``: fails records whose TTL is in a field that is not read.
- ``directories``: reads and writes directory trees.
- ``prefixes``: what an export omits of its prefix, and the refusal of a doubled one.
- ``importing``: writes records to a cluster, and tracks the outcome of each.
- ``reverting``: returns a range of keys to their values in a backup.
- ``usage``: the keys and bytes of each child of a prefix.
- ``scratch``: the temporary database that bounds the memory of those two.
- ``spool``: keeps the rows of an export in temporary files until their changes are known, and merges the two.
"""
