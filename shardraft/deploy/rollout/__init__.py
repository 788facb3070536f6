"""Installs all machines of a deployment over SSH.

Start with ``steps``.

- ``steps``: the steps of ``deploy rollout``.
- ``order``: the order of the machines.
- ``ssh``: uploads the files, and runs the script on_machine.sh, which installs the wheel.
"""
