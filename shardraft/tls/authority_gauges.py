"""Describes the CAs of a process, so that ``health`` can compare the processes (docs/protocol/health.md)."""

from __future__ import annotations

import hashlib
import ssl
from collections.abc import Collection, Mapping, Sequence

from shardraft.requests.revocation_gauges import name_gauges, outside_gauges, root_gauges, trust_gauges
from shardraft.tls.chain import ChainMember


def authority_gauges(
    cluster: str, trusted: Collection[bytes], known: Sequence[ChainMember], signers: Mapping[str, ChainMember]
) -> dict[str, int]:
    """Return the gauges for the CAs of ca.crt, which ``trusted`` has in DER.

    ``known`` also has the CAs of tls.crt. ``signers`` has the CA of each revocation list, by ``authority_id``.
    """
    own = {ssl.PEM_cert_to_DER_cert(each.pem) for each in known if ("organizationalUnitName", cluster) in each.subject}
    gauges = trust_gauges([hashlib.sha256(each).digest() for each in trusted])
    gauges |= outside_gauges([hashlib.sha256(each).digest() for each in trusted if each not in own])
    gauges |= name_gauges([_name_digest(each) for each in known])
    for authority_id, signer in signers.items():
        if signer.subject == signer.issuer:
            gauges |= root_gauges(authority_id, _name_digest(signer))
    return gauges


def _name_digest(authority: ChainMember) -> str:
    """Identify a CA across its renewals. Unlike ``authority_id``, this needs no slow import of ``cryptography``."""
    words = " ".join([text for _, text in authority.subject]).casefold().split()
    return hashlib.sha256(" ".join(words).encode()).hexdigest()[:16]
