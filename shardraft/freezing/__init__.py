"""Tells PyInstaller what a frozen client needs. PyInstaller finds this package through an entry point.

- ``contents``: the modules and files that PyInstaller cannot find by itself.
- ``hook-shardraft``: the hook, under the file name that PyInstaller prescribes.
"""
