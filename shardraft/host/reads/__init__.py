"""Reads beyond a single lookup: proofs of age, scans, and the history and long polls behind watches."""
