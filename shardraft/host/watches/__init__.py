"""The host's side of watches."""
