"""The revocation lists that an earlier version saved in a data directory still apply."""

import ssl
from pathlib import Path

from shardraft.server.saved_lists import GATEWAY_LISTS, OWN_LISTS, SavedLists
from shardraft.tls.chain import authorities_of
from shardraft.tls.revocation import Revocations

SAMPLE = Path(__file__).parent / "revoked-1"


def test_the_saved_lists_of_two_cas_are_restored(tmp_path):
    assert (OWN_LISTS, GATEWAY_LISTS) == ("revoked.crl", "gateway-revoked.crl")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(SAMPLE / "ca.crt")
    revocations = Revocations(tmp_path)
    revocations.refresh(authorities_of(context))
    SavedLists(revocations, SAMPLE / OWN_LISTS)
    found = {each.authority.common_name: (each.number, each.serials) for each in revocations.current()}
    assert found == {"first": (5, {7, 8}), "second": (None, {9})}
