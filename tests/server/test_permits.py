"""``--require-permit``: what an empty data directory allows."""

import attrs
import pytest

from shardraft.errors import InvalidArgument
from shardraft.host.identity.record import IdentityRecord
from shardraft.server.options import ServerOptions
from shardraft.server.startup.boot import open_voter_store
from shardraft.server.startup.permits import apply_permit, is_member
from shardraft.storage.identity_record import write_record
from shardraft.types import Endpoint
from tests.eventually import eventually
from tests.process.cluster import free_endpoint
from tests.process.server_process import ServerProcess


@pytest.fixture
def options(tmp_path):
    peers = tuple((host, Endpoint("127.0.0.1", host)) for host in (1, 2, 3))
    return ServerOptions(host=1, listen=peers[0][1], data_dir=tmp_path, peers=peers, require_permit=True)


def rights(options):
    permitted = apply_permit(options)
    return not permitted.no_bootstrap, permitted.rejoin_if_empty


@pytest.mark.parametrize(
    ("word", "expected"), [("found\n", (True, False)), ("\ufeffjoin\r\n", (False, False)), ("rejoin", (False, True))]
)
def test_a_permit_allows_only_what_it_names(options, word, expected):
    (options.data_dir / "permit").write_text(word, encoding="utf-8")
    assert rights(options) == rights(attrs.evolve(options, no_bootstrap=True)) == expected
    open_voter_store(options)[0].close()
    assert rights(options) == expected, "an interrupted first start keeps its permit"


def test_an_empty_directory_needs_a_valid_permit(options):
    with pytest.raises(InvalidArgument, match="deploy install with --rejoin"):
        apply_permit(options)
    assert rights(attrs.evolve(options, process_index=1)) == (False, False)
    (options.data_dir / "permit").write_text("yes")
    with pytest.raises(InvalidArgument, match="one of the words"):
        apply_permit(options)


def test_a_host_that_its_cluster_knows_with_other_data_needs_a_permit_to_rejoin(options):
    (options.data_dir / "permit").write_text("found")
    open_voter_store(options)[0].close()
    write_record(options.data_dir, IdentityRecord(emptied_from=b"cluster"))
    with pytest.raises(InvalidArgument, match="--rejoin"):
        apply_permit(options)


def test_a_founder_rejoins_through_hosts_that_were_added_later(options):
    (options.data_dir / "permit").write_text("rejoin 127.0.0.1:1 127.0.0.1:2")
    assert apply_permit(options).peers == options.peers
    (options.data_dir / "permit").write_text("rejoin 127.0.0.1:1 127.0.0.1:4")
    permitted = apply_permit(options)
    assert (permitted.peers, permitted.join) == ((), (Endpoint("127.0.0.1", 4),))


def test_the_data_of_a_sibling_forbids_founding(options):
    (options.data_dir / "permit").write_text("found")
    (options.data_dir / "host-1001").mkdir()
    (options.data_dir / "host-1001" / "identity").touch()
    assert rights(options) == (False, False)


@pytest.mark.slow
def test_founding_consumes_the_permit(tmp_path):
    endpoint = free_endpoint()
    host = ServerProcess("host", 1, endpoint, tmp_path, f"--peer=1={endpoint}", "--no-bootstrap", "--require-permit")
    try:
        host.start()
        assert (host.exit_code(), list(tmp_path.iterdir())) == (2, [])
        (tmp_path / "permit").write_text("found")
        host.start()
        eventually(lambda: is_member(tmp_path) and not (tmp_path / "permit").exists())
    finally:
        if host.runs:
            host.kill()
