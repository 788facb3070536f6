"""Replaying transactions whose ``Apply`` may precede their ``Commit`` (feature level 6)."""

from itertools import permutations

import pytest

from shardraft.kv.transactions.encoding import POSITION_BITS
from shardraft.kv.transactions.steps import (
    Abort,
    Apply,
    Begin,
    Commit,
    End,
    OpenList,
    Prepare,
    Resolve,
    TransactionKind,
    part_to_apply,
    part_to_prepare,
)
from tests.archive.scripted import ScriptedArchive
from tests.archive.test_replay import state_at, time_of


@pytest.fixture
def archive(tmp_path):
    return ScriptedArchive(tmp_path / "archive")


class Staged:
    """A transaction with one key in each of ``shards``, of which the first coordinates. Each method logs a step."""

    def __init__(self, archive, at, shards):
        self._archive, self._shards, self.coordinator = archive, shards, shards[0]
        self.writes = {b"{%b}%d" % (archive.key_in(shard), shards[0]): b"written" for shard in shards}
        assert [archive.shard_of(key) for key in self.writes] == shards
        self._batch = archive.batch(self.writes, atomic=True)
        self.number = archive.step(at, shards[0], Begin(self._batch, shards, TransactionKind.STAGED)) << POSITION_BITS

    def prepare(self, at, shard):
        part = part_to_prepare(self._batch, [self._shards.index(shard)])
        self._archive.step(at, shard, Prepare(self.coordinator, self.number, part))

    def apply(self, at, shard):
        part = part_to_apply(self._batch, [self._shards.index(shard)])
        self._archive.step(at, shard, Apply(self.coordinator, self.number, part))

    def commit(self, at):
        self._archive.step(at, self.coordinator, Commit(self.number, part_to_apply(self._batch, [0])))


@pytest.mark.heavy
@pytest.mark.parametrize("starts", list(permutations((1, 4, 7))), ids=str)
def test_a_transaction_is_whole_at_every_date_from_its_first_write(archive, starts):
    archive.split_at(0.5, archive.key_in(2))
    transaction = Staged(archive, starts[0], [1, 2, 3])
    transaction.commit(starts[0] + 1)
    end_index = archive.step(starts[0] + 2, 1, End(transaction.number))
    for shard, at in zip((2, 3), starts[1:], strict=True):
        transaction.prepare(at, shard)
        transaction.apply(at + 1, shard)
        archive.step(at + 2, shard, OpenList(1, end_index, ()))
    archive.end_round(10)
    assert [archive.state(at) for at in range(1, 10)] == [{}] + [transaction.writes] * 8


def test_two_coordinators_may_each_apply_the_other_transaction_before_their_commit(archive):
    first, second = Staged(archive, 1, [1, 2]), Staged(archive, 1, [2, 1])
    for own, other in ((first, second), (second, first)):
        other.prepare(2, own.coordinator)
        other.apply(3, own.coordinator)
        own.commit(4)
    archive.end_round(5)
    assert archive.state(3) == first.writes | second.writes


@pytest.mark.parametrize("is_prepare_archived", [False, True])
def test_an_archive_that_ends_before_commit_has_all_parts_or_none(archive, is_prepare_archived):
    archive.split_at(0.5, archive.key_in(2))
    transaction = Staged(archive, 1, [1, 2, 3])
    transaction.prepare(1, 2)
    transaction.apply(2, 2)
    if is_prepare_archived:
        transaction.prepare(1, 3)
    archive.end_round(3)
    assert archive.state(3) == (transaction.writes if is_prepare_archived else {})


def test_a_refusal_is_not_a_written_part(archive):
    transaction = Staged(archive, 1, [1, 2])
    archive.step(2, 2, Resolve(1, transaction.number))
    transaction.prepare(2, 2)
    archive.write(5, archive.key_in(1), b"later")
    archive.step(3, 2, OpenList(1, archive.step(6, 1, Abort(transaction.number)), ()))
    archive.end_round(9)
    assert archive.state(2) == archive.state(3) == {}


@pytest.mark.parametrize("at", [2, 3], ids=["finished part", "late commit"])
def test_the_later_part_of_the_coordinator_is_reported_with_a_time_that_excludes_it(archive, capsys, at):
    transaction = Staged(archive, 1, [1, 2])
    transaction.prepare(1, 2)
    transaction.apply(2, 2)
    transaction.commit(5)
    archive.step(3, 2, OpenList(1, archive.step(6, 1, End(transaction.number)), ()))
    archive.end_round(9)
    assert state_at(archive, time_of(at)) == transaction.writes
    assert f"--at {time_of(1.999999)} excludes them" in capsys.readouterr().err
    assert state_at(archive, time_of(1.999999)) == {}
