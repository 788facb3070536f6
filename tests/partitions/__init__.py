"""Real hosts in network namespaces, whose links the tests cut. ``make test-partitions`` runs them, as root."""
