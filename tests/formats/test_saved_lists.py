"""The revocation lists that an earlier version saved in a data directory still apply."""

import shutil
from pathlib import Path

from shardraft.server.network.saved_lists import GATEWAY_LISTS, OWN_LISTS, SavedLists
from shardraft.tls.chain import authorities_in
from shardraft.tls.revocation import Revocations

SAMPLE = Path(__file__).parent / "revoked-1"
WITH_ISSUERS = Path(__file__).parent / "revoked-2"


def test_the_saved_lists_of_two_cas_are_restored(tmp_path):
    assert (OWN_LISTS, GATEWAY_LISTS) == ("revoked.crl", "gateway-revoked.crl")
    revocations = Revocations(tmp_path)
    revocations.refresh(authorities_in(SAMPLE / "ca.crt"))
    SavedLists(revocations, SAMPLE / OWN_LISTS)
    found = {each.authority.common_name: (each.number, each.serials) for each in revocations.current()}
    assert found == {"first": (5, {7, 8}), "second": (None, {9})}


def test_the_saved_issuers_verify_the_lists_without_any_other_ca(tmp_path):
    revocations = Revocations(tmp_path)
    SavedLists(revocations, WITH_ISSUERS / OWN_LISTS)
    found = {each.authority.common_name: (each.number, each.serials) for each in revocations.lists.values()}
    assert found == {"first": (5, {7, 8}), "second": (None, {9})}


def test_saving_adds_the_issuers_and_keeps_the_format_of_the_lists(tmp_path):
    shutil.copy(SAMPLE / OWN_LISTS, tmp_path)
    revocations = Revocations(tmp_path)
    revocations.refresh(authorities_in(SAMPLE / "ca.crt"))
    saved = SavedLists(revocations, tmp_path / OWN_LISTS)
    saved.poll()
    saved._writer.join()
    assert (tmp_path / OWN_LISTS).read_bytes() == (SAMPLE / OWN_LISTS).read_bytes()
    assert (tmp_path / "revoked-issuers.pem").read_bytes() == (WITH_ISSUERS / "revoked-issuers.pem").read_bytes()
