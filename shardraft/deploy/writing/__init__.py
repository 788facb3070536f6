"""Writes the directories of a deployment's machines and clients.

Start with ``writer``.

- ``rendering``: the variables, certificates and manifest that follow from a description.
- ``moving``: changes the address of a machine.
- ``adoption``: describes a cluster that was set up by hand.
- ``adopted_certificates``: the rights that its gateways and clients keep.
- ``writer``: writes the files, and keeps the operator's edits.
- ``issuing``: issues, renews and revokes the certificates.
- ``rotation``: the three steps that replace the CA.
- ``rebuilding``: derives a lost deployment directory from its machines' files.
"""
