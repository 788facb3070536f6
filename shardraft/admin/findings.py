"""Re-exports a class that pickles of version 0.8.0 refer to by this module's name."""

from shardraft.admin.health.findings import Finding as Finding
