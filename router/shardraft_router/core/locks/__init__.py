"""The client's side of locks."""
