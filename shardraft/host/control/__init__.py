"""A host's side of administration: members, addresses, reports, feature levels, backup and recovery."""
