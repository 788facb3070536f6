"""Typed samples of every public call. They never run: ``make check`` gives them to pyright and mypy.

A line with ``type: ignore`` is a mistake that both checkers must report.
"""
