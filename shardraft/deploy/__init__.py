"""The files that deploy a cluster: one directory for each machine and each client (docs/deploy/deployment.md).

Start with ``directory``.

- ``directory``: ``init_deployment`` and ``update_deployment``, which do what the commands do.
- ``changes``: turns a request into a description, and chooses ids, founders and shards.
- ``description``: the description of a cluster, and the rules for a valid one.
- ``addresses``: the spelling of a machine's address.
- ``writing``: writes the directories.
- ``installing``: installs one of them on its machine.
- ``rollout``: installs all machines over SSH.

Writing and installing share these modules:

- ``manifest``: the layout of a machine's directory, and the file that describes it.
- ``locations``: the directories for the data and the archive.
- ``history``: the changes of a machine's directory, and the revoked access tokens.
- ``revocation_lists``: compares and combines revocation lists.
- ``environment_file``: reads and edits environment files.
- ``documents``: the JSON encoding of the manifest and the description.
- ``files``: atomic writes.
"""

from __future__ import annotations

from shardraft.deploy.changes import Changes
from shardraft.deploy.description import Client
from shardraft.deploy.directory import Outcome, init_deployment, update_deployment

__all__ = ["init_deployment", "update_deployment", "Changes", "Client", "Outcome"]
