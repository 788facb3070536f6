"""Installs a machine's directory on that machine.

Start with ``install``.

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
"""
