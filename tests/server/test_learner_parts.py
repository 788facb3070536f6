"""The options and data directories that a divided learner refuses."""

from pathlib import Path

import pytest

from shardraft.cli import main
from shardraft.errors import InvalidArgument
from shardraft.server.processes.learner_parts import check_enough_shards
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft.shards.splits import Split
from shardraft.storage.identity import create_data_directory
from shardraft.types import Identity
from shardraft.wire.stored import decode_identity, encode_identity
from tests.ports import reserve_ports


@pytest.fixture
def refusal(tmp_path, capsys):
    def run(options):
        parent, listen, *_ = reserve_ports(5)
        common = f"learner --id=101 --listen=127.0.0.1:{listen} --parent=127.0.0.1:{parent} {options}"
        before = sorted(tmp_path.rglob("*"))
        assert main.run([*common.split(), f"--data-dir={tmp_path}"]) == 2
        assert sorted(tmp_path.rglob("*")) == before
        return capsys.readouterr().err

    return run


@pytest.mark.parametrize("text", ["0/4", "5/4", "2", "1/65", "a/b", "1/2/3"])
def test_an_invalid_part_is_refused(refusal, text):
    assert "such as 2/4" in refusal(f"--part={text}")


def test_two_different_counts_are_refused(refusal):
    assert "contradicts" in refusal("--part=1/2 --processes=3")


@pytest.mark.parametrize(
    ("host", "stored", "options"),
    [
        (101, 0, "--processes=2"),
        (101, 0, "--part=2/2"),
        (101, 2, ""),
        (101, 4, "--part=1/2"),
        (1101, 2, "--processes=3"),
    ],
)
def test_a_changed_count_is_refused_before_any_part_starts(refusal, tmp_path, host, stored, options):
    create_data_directory(tmp_path if host == 101 else tmp_path / f"learner-{host}", bytes(16), host, parts=stored)
    assert f"start with --processes {stored or 1}, or on an empty data directory" in refusal(options)


def test_splits_do_not_allow_more_parts():
    founded = ShardMap.bootstrap(bytes(16), (HostAddress(1, "host:1"),), 2)
    split = founded.with_splits((Split(epoch=2, parent=1, child=3, boundary=b"\x01\x00"),))
    check_enough_shards(2, split)
    with pytest.raises(InvalidArgument, match="at most --processes 2"):
        check_enough_shards(3, split)


def test_only_the_identity_of_a_part_has_the_format_that_earlier_versions_refuse():
    part = Identity(bytes(range(16)), 1101, 3, 7, 4)
    assert decode_identity((Path(__file__).parents[1] / "formats" / "identity-2.bin").read_bytes()) == part
    assert [encode_identity(each)[4] for each in (Identity(bytes(16), 1101, 3, 7), part)] == [1, 2]
