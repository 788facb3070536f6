"""Tests of the bulk operations on byte strings, in Python and in C."""
