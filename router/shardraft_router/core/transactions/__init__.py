"""The client's side of transactions."""
