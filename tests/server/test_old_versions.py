"""Starts beside a host whose version is too old, which a mock imitates. ``tests/upgrade`` uses the real versions."""

import attrs
import pytest
import trio

from shardraft.errors import StorageError
from shardraft.levels import LEVEL_MIN
from shardraft.server.network import joining
from shardraft.server.options import ServerOptions
from shardraft.server.startup.boot import open_voter_store
from shardraft.shards.shard_map import HostAddress
from shardraft.storage.directory import DataDirectory
from shardraft.storage.environment import META, NEW_MAP_BYTES
from shardraft.storage.layout import FORMAT_KEY, encode_format
from shardraft.storage.state.writing import StateEnvironment
from shardraft.types import Endpoint
from shardraft.wire.hello import HelloReply

OWN, OTHER = Endpoint("127.0.0.1", 1), Endpoint("127.0.0.1", 2)
pytestmark = pytest.mark.trio


@pytest.fixture
def levels(monkeypatch):
    """The feature level of the host at each endpoint. Other endpoints never answer."""
    levels = {}

    async def request_once(endpoint, frame_bytes_max, ask, *arguments, **options):
        if endpoint not in levels:
            await trio.sleep_forever()
        return await ask(type("Connection", (), {"remote": str(endpoint), "level": levels[endpoint]}))

    async def shake_hands(connection, hello):
        return HelloReply(host=2, feature_level=connection.level)

    monkeypatch.setattr(joining, "request_once", request_once)
    monkeypatch.setattr(joining, "shake_hands_as_client", shake_hands)
    return levels


def grown_founder(directory, level):
    """Return the options of an only founder whose directory has ``level``, and knows host 2 only from its map."""
    options = ServerOptions(data_dir=directory, host=1, listen=OWN, peers=((1, OWN),), shards=1)
    store, recovered = open_voter_store(options)
    store.save_shard_map(recovered.shard_map.with_hosts([HostAddress(2, str(OTHER))]))
    store.close()
    state = StateEnvironment(DataDirectory(directory).state, NEW_MAP_BYTES)
    with state.writing() as transaction:
        transaction.put(FORMAT_KEY, encode_format(b"state", level), db=state.database(META))
    state.close()
    return options


def files_in(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


async def test_a_founder_asks_its_stored_addresses_and_changes_no_file(tmp_path, levels):
    options, levels[OTHER] = grown_founder(tmp_path, LEVEL_MIN - 1), LEVEL_MIN - 1
    before = files_in(tmp_path)
    with pytest.raises(StorageError, match=f"host 2 at {OTHER} runs shardraft 0.10.0 or earlier.*upgrade all hosts"):
        await joining.check_versions_of_cluster(options)
    assert files_in(tmp_path) == before


@pytest.mark.parametrize(
    ("own", "other", "seconds"),
    [(LEVEL_MIN - 1, LEVEL_MIN, 0), (LEVEL_MIN - 1, None, joining.VERSIONS_SECONDS_MAX), (LEVEL_MIN, None, 0)],
)
async def test_only_a_silent_host_delays_a_start_and_only_before_a_migration(
    autojump_clock, tmp_path, levels, own, other, seconds
):
    if other is not None:
        levels[OTHER] = other
    await joining.check_versions_of_cluster(grown_founder(tmp_path, own))
    assert trio.current_time() == seconds


@pytest.mark.parametrize("option", ["peers", "join", "parents"])
async def test_an_empty_process_stops_before_it_creates_its_directory(tmp_path, levels, option):
    levels[OTHER] = LEVEL_MIN - 1
    addresses = ((1, OWN), (2, OTHER)) if option == "peers" else (OTHER,)
    options = attrs.evolve(ServerOptions(data_dir=tmp_path / "new", host=1, listen=OWN), **{option: addresses})
    first_request = {
        "peers": lambda: joining.check_versions_of_cluster(options),
        "join": lambda: joining.fetch_shard_map(options, None),
        "parents": lambda: joining.fetch_cluster_id(options, None),
    }[option]
    with pytest.raises(StorageError, match="too old"):
        await first_request()
    assert not options.data_dir.exists()


async def test_a_damaged_state_is_left_to_the_checks_of_the_start(autojump_clock, tmp_path, levels):
    options, data = grown_founder(tmp_path, LEVEL_MIN), DataDirectory(tmp_path).state / "data.mdb"
    content = data.read_bytes()
    data.write_bytes(content[: len(content) // 2].ljust(len(content), b"\xff"))
    await joining.check_versions_of_cluster(options)
    with pytest.raises(StorageError, match="is damaged"):
        open_voter_store(options)
