"""Re-exports ``Grant``, which pickled deployments of version 0.11.0 refer to by this module's name."""

from shardraft.access.grants import Grant as Grant
