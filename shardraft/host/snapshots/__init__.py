"""Full copies of a shard: who needs one, who sends it, at which pace, and when it is installed.

What this room does: cuts a snapshot into checksummed chunks and puts it together again, for followers and learners.
What it never does: read or write a file; a driver spools and stages what it asks for.
"""
