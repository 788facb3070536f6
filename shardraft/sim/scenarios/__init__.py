"""Simulations with their own beginning or ending."""
