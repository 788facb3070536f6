"""Splits: ``leader`` appends their entries, ``local`` carries them out on each replica (docs/protocol.md, "Splits")."""
