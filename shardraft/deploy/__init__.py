"""The files that deploy a cluster: one directory for each machine and each client (docs/deploy/deployment.md).

To write them, start with ``directory``:

- ``directory``: ``init_deployment`` and ``update_deployment``, which do what the commands do.
- ``changes``: turns a request into a description, and chooses ids, founders and shards.
- ``description``: the description of a cluster, and the rules for a valid one.
- ``addresses``: the spelling of a machine's address.
- ``rendering``: the variables, certificates and manifest that follow from a description.
- ``moving``: changes the address of a machine.
- ``adoption``: describes a cluster that was set up by hand.
- ``adopted_certificates``: the rights that its gateways and clients keep.
- ``writing``: writes them, and keeps the operator's edits.
- ``issuing``: issues, renews and revokes the certificates.
- ``rotation``: the three steps that replace the CA.
- ``rebuilding``: derives a lost deployment directory from its machines' files.

To install all machines over SSH, start with ``rollout``:

- ``rollout``: the steps of ``deploy rollout``.
- ``rollout_order``: the order of the machines.
- ``ssh``: uploads the files, and runs the script on_machine.sh, which installs the wheel.

To install a machine's directory, start with ``install``:

- ``install``: the steps of ``deploy install``.
- ``install_record``: what earlier runs did.
- ``installed_files``: reads, checks and copies the files.
- ``installed_credentials``: installs the certificates, and refuses a second copy of the deployment.
- ``installed_authorities``: tracks the CAs that a machine trusts.
- ``installed_tokens``: installs the token file without its revoked access tokens.
- ``service_files``: writes a service's unit and options, and puts the former ones back.
- ``interruptions``: replaces files that belong together.
- ``start_check``: runs the start checks of a host or learner on the new files.
- ``shared_settings``: refuses different values of the settings on which all replicas must agree.
- ``forwarding``: the options of a machine whose address is on no interface.
- ``machine_directories``: chooses and prepares the directories of the data and the archive.
- ``services``: restarts the services, and waits for them.
- ``takeover``: recognizes a machine of an adopted cluster.
- ``observer``: asks the running processes for their state.
- ``verdicts``: judges a machine by their answers.
- ``waits``: decides whether a machine can stop.
- ``system``: the user and systemd.
- ``program``: checks that a service can run this shardraft.
- ``units``: the text of the units, from the directory ``unit_files``.
- ``supervisors``: advice for machines without systemd.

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
