"""The former name of ``shardraft.placement``, kept for programs that import it."""
