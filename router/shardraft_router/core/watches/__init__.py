"""The client's side of watches."""
