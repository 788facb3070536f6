"""The names that earlier versions used for settings, classes and modules still work, as aliases of the current ones."""

import pickle
from importlib import import_module
from pathlib import Path

import attrs
import pytest

import shardraft
import shardraft_router
from shardraft.config import FORMER_SETTINGS, HostConfig
from shardraft.errors import InvalidArgument
from shardraft.requests.recovery import ReplicaInfo
from shardraft.server.config_file import read_config
from shardraft_router import blocking

RENAMED = [(table, former, current) for table, names in FORMER_SETTINGS.items() for former, current in names.items()]
FORMATS = Path(__file__).parents[1] / "formats"


@pytest.mark.parametrize(("table", "former", "current"), RENAMED)
def test_a_former_setting_works_in_a_file_as_an_argument_and_as_an_attribute(tmp_path, table, former, current):
    defaults = getattr(HostConfig(), table)
    value = getattr(defaults, current) + 1
    expected = type(defaults)(**{current: value})
    path = tmp_path / "config.toml"
    path.write_text(f"[{table}]\n{former} = {value}\n")

    assert getattr(read_config(path), table) == expected
    assert type(defaults)(**{former: value}) == expected
    assert attrs.evolve(defaults, **{former: value}) == expected
    assert getattr(expected, former) == value


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("[limits]\ncopies_max = 3\nsnapshots_max = 3", "copies_max in .limits. is the former name of snapshots_max"),
        ("[limits]\nlook_ms = 3", "look_ms belongs in .planner."),
        ("[planner]\nlook_ms = '3s'", "write look_ms = 3_000"),
    ],
)
def test_the_misuse_of_a_former_setting_gets_an_explanatory_error(tmp_path, text, error):
    path = tmp_path / "config.toml"
    path.write_text(text)
    with pytest.raises(InvalidArgument, match=error):
        read_config(path)


@pytest.mark.parametrize("client", [shardraft_router, blocking])
def test_former_names_of_the_client_are_aliases(client):
    assert (client.CopyFailed, client.CopyRefused) == (client.SnapshotFailed, client.SnapshotRefused)
    assert (client.LearnerPlace, client.SnapshotReply) == (client.LearnerAddress, client.CompactReply)
    admin = client.Admin
    assert (admin.snapshot, admin.place, admin.places) == (admin.compact, admin.set_address, admin.addresses)


def test_the_source_of_a_recovery_keeps_its_former_attribute():
    required = {field.name: 1 for field in attrs.fields(ReplicaInfo) if field.default is attrs.NOTHING}
    assert ReplicaInfo(**required, awaits_split_state=True).is_unfilled


@pytest.mark.parametrize("build", sorted({"plain", shardraft.build().split()[0]}))
def test_results_that_0_2_0_pickled_can_be_loaded(build):
    pickled = (FORMATS / f"pickles-0.2.0-{build}.bin").read_bytes()
    change, token, contender, compacted, learner, error = pickle.loads(pickled)
    assert (type(change), change.key, change.value, change.token) == (shardraft_router.Change, b"k", b"v", token)
    assert contender == shardraft_router.Contender(b"worker", 7, b"claim")
    assert pickle.loads(pickle.dumps(contender)).client_name == ""
    assert compacted == shardraft_router.CompactReply(1, 2, 3, 4, 5, 6)
    assert learner == shardraft_router.LearnerAddress(101, "learner:7400", 1, 1)
    assert type(error) is shardraft_router.SnapshotRefused


@pytest.mark.parametrize("build", sorted({"plain", shardraft.build().split()[0]}))
def test_results_that_0_8_0_pickled_can_be_loaded(build):
    item, page, health = pickle.loads((FORMATS / f"pickles-0.8.0-{build}.bin").read_bytes())
    assert item == shardraft_router.Item(b"k", b"v", 7, None)
    assert page == shardraft_router.ScanPage((shardraft_router.ScanItem(b"k", b"v", 7, 1.5),), "cursor", None)
    assert (health.verdict, health.findings[0].remedy, health.can_stop.safe) == ("healthy", "remedy", True)


@pytest.mark.parametrize("name", ["shardraft.admin.health", "shardraft_router.core.scans"])
def test_a_module_that_became_a_package_keeps_its_names(name):
    package = import_module(name)
    assert [each for each in package._EXPORTS.split() if not hasattr(package, each)] == []
