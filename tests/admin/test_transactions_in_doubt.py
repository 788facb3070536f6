"""Backup, health and recovery while a transaction may be applied in a participant, but has no ``Commit``."""

import pytest

from shardraft.admin.backup import back_up
from shardraft.admin.health.verdict import health_of
from shardraft.admin.procedure import request_all
from shardraft.admin.recover import recover
from shardraft.admin.splits import split
from shardraft.admin.view import view_of
from shardraft.host.transactions.messages import Receipt, TryPrepare, Vote
from shardraft.host.transactions.status import STUCK_US
from shardraft.kv.commands import ANY_REVISION, PUT
from shardraft.kv.transactions.steps import Apply, Prepare, Resolve
from shardraft.requests import StatusRequest
from shardraft.requests.error_texts import KEY_HELD, OUTCOME_LOST
from shardraft.sim.faults.transactions import carries
from shardraft.sim.operators.procedures import SimAdmin
from shardraft.sim.scenarios.disaster import Aftermath
from tests.admin.test_transactions import Sink
from tests.sim.cluster import Cluster

pytestmark = pytest.mark.heavy
either_participant = pytest.mark.parametrize("at_risk", [2, 3])


class Scenario:
    """Shard 1 coordinates from host 1. The participant ``at_risk`` needs hosts 4 and 5, and host 6 has the other."""

    def __init__(self, at_risk, splits=False):
        cluster = self.cluster = Cluster(shards=3, spares=3, splits=splits)
        self.world, self.at_risk, self.healthy = cluster.world, at_risk, 5 - at_risk
        cluster.settle()
        for shard, added, removed in ((at_risk, (4, 5), (1, 2)), (self.healthy, (6,), (1, 2, 3))):
            for host in added:
                cluster.change_members(add=host, shard=shard)
            cluster.answer(cluster.transfer(added[0], shard))
            for host in removed:
                cluster.change_members(remove=host, shard=shard)
        cluster.answer(cluster.transfer(1, 1))
        self.keys = {self.world.shard_map.locate(b"%d" % n)[0].shard: b"%d" % n for n in range(50)}
        self.transact(b"old")
        cluster.run(seconds=1)

    @property
    def endpoints(self):
        return [each.endpoint for each in self.world.voters() if each.is_up]

    @property
    def admin(self):
        return SimAdmin(self.world, self.endpoints)

    def machine(self, shard):
        return self.world.leader_of(shard).host.replicas[shard].machine

    def start(self, value, keys=None, seconds=300):
        client = self.cluster.client()
        writes = [(PUT, key, value, ANY_REVISION) for key in keys or self.keys.values()]
        call = client.core.write_atomic(writes, client.clock.now_us() + seconds * 1_000_000)
        call.waiter = None
        client.pump()
        return call

    def transact(self, value, keys=None):
        self.cluster.wait(call := self.start(value, keys))
        assert call.error is None

    def withhold(self, kind, shards):
        """Withhold these messages until the returned function is called."""
        withheld = []

        def passes(message, send):
            if message.shard in shards and carries(message, kind):
                withheld.append(send)
                return False
            return True

        def release():
            self.world.step_filters.remove(passes)
            for send in withheld:
                send()

        self.world.step_filters.append(passes)
        return release

    def start_and_lose_commit(self):
        """Start a transaction whose leader sends ``Apply``, but cannot replicate ``Commit``."""
        release_votes, call = self.withhold(Vote, [1]), self.start(b"new")
        self.cluster.run(seconds=0.08)
        self.cluster.cut_one_way(1, 2, 3)
        release_votes()
        self.cluster.run(seconds=0.05)
        assert [record.is_committed for record in self.machine(1).transactions.records.values()] == [False]
        return call

    def lose_majority_and_leader(self):
        self.cluster.crash(1, 4, 5)
        self.cluster.elect_other_than(1)
        self.cluster.run(seconds=0.5)
        self.world.network.cut.clear()
        self.cluster.restart(1)

    def recover(self):
        self.world.invariants = Aftermath(self.world)
        self.admin.run(recover(self.endpoints, [4, 5], 1_800_000_000_000_000))

    def stuck_findings(self):
        view = view_of(self.admin.run(request_all(self.endpoints, StatusRequest(0))), self.world.shard_map)
        return [each for each in health_of(view).findings if each.code == "transactions-stuck"]

    def values(self):
        return [self.cluster.read(self.keys[shard]) for shard in (1, self.healthy, self.at_risk)]


@either_participant
@pytest.mark.parametrize("is_recovered", [False, True], ids=["returns", "recovered"])
def test_a_missing_participant_blocks_only_the_keys_in_doubt_until_it_is_back(at_risk, is_recovered):
    scenario = Scenario(at_risk)
    cluster, blocked = scenario.cluster, [scenario.keys[1], scenario.keys[scenario.healthy]]
    release_prepares = scenario.withhold(Prepare if at_risk == 3 else TryPrepare, [at_risk])
    call = scenario.start(b"new")
    cluster.run(seconds=0.1)
    scenario.lose_majority_and_leader()
    release_prepares()
    cluster.run_until(lambda: cluster.leader(1) == 1)  # The reported age may restart with each leader.
    cluster.run(seconds=STUCK_US / 1e6 + 2)
    for key in blocked:
        cluster.wait(put := cluster.put(key, b"refused", timeout_seconds=1))
        assert KEY_HELD in str(put.error)
        assert "shardraft health" in str(put.error)
    awaited = {each.reason.partition("waiting for ")[2] for each in scenario.stuck_findings()}
    assert awaited == {"shard 1", f"shard {at_risk}, which has no leader"}
    neighbors = [b"{%b}neighbor" % key for key in blocked]
    scenario.transact(b"unaffected", neighbors)
    assert [cluster.read(key) for key in neighbors] == [b"unaffected"] * 2
    assert not call.done

    if is_recovered:
        scenario.recover()
    else:
        cluster.restart(4)
    cluster.wait(call)
    assert (call.error, scenario.values(), scenario.stuck_findings()) == (None, [b"new"] * 3, [])


@either_participant
@pytest.mark.parametrize("is_apply_late", [False, True], ids=["applied before its vote", "applied after its vote"])
def test_a_partly_applied_transaction_is_reported_after_a_recovery_has_lost_a_hold(at_risk, is_apply_late):
    scenario = Scenario(at_risk)
    cluster, healthy = scenario.cluster, scenario.machine(scenario.healthy)
    revision = healthy.revision
    cluster.cut_one_way(4, 3)
    release_applies = scenario.withhold(Apply, [scenario.healthy] if is_apply_late else [])
    call = scenario.start_and_lose_commit()
    scenario.lose_majority_and_leader()
    cluster.run(seconds=1)
    release_applies()
    cluster.run(seconds=3)
    assert healthy.revision == revision + 1
    scenario.recover()
    cluster.wait(call)
    assert healthy.revision == revision + 1
    assert OUTCOME_LOST in str(call.error)
    assert call.error.applied == "unknown"
    scenario.transact(b"later")


@pytest.mark.parametrize("splits_again", [False, True])
def test_a_transaction_is_reported_if_a_recovery_loses_its_receipt_and_a_split_has_kept_its_write(splits_again):
    scenario = Scenario(at_risk=2, splits=True)
    cluster, key = scenario.cluster, scenario.keys[2]
    cluster.cut_one_way(4, 3)
    scenario.withhold(Apply, [scenario.healthy])
    release_resolves = scenario.withhold(Resolve, [2])
    call = scenario.start_and_lose_commit()
    cluster.crash(1)
    cluster.elect_other_than(1)
    child = cluster.split(2, scenario.world.shard_map.locate(key)[1][:2])
    cluster.change_members(add=6, shard=child)
    cluster.crash(4, 5)
    cluster.restart(1)
    scenario.recover()
    if splits_again:
        scenario.admin.run(split(2))
    release_resolves()
    cluster.wait(call)
    assert OUTCOME_LOST in str(call.error)
    assert scenario.values() == [b"old", b"old", b"new"]


def test_a_transaction_is_reported_if_a_recovery_restores_its_hold_after_a_split_has_moved_its_key():
    scenario = Scenario(at_risk=2, splits=True)
    cluster = scenario.cluster
    scenario.world.step_filters.append(drop_receipts := lambda message, _: not carries(message, Receipt))
    release_votes, call = scenario.withhold(Vote, [1]), scenario.start(b"new")
    cluster.run(seconds=0.08)
    cluster.cut_one_way(4, 3)  # The survivor gets the Prepare, but not the Apply.
    release_votes()
    cluster.run(seconds=0.3)
    cluster.split(2, scenario.world.shard_map.locate(scenario.keys[2])[1][:2])
    cluster.run(seconds=3)
    cluster.crash(4, 5)
    scenario.world.step_filters.remove(drop_receipts)
    scenario.recover()
    cluster.wait(call)
    assert OUTCOME_LOST in str(call.error)
    assert call.error.applied == "unknown"


def test_a_transaction_begins_again_if_the_recovery_preceded_the_split_of_its_key():
    scenario = Scenario(at_risk=2, splits=True)
    cluster = scenario.cluster
    cluster.crash(4, 5)
    scenario.recover()
    scenario.transact(b"recovered")
    scenario.withhold(TryPrepare, [2])
    release_resolves = scenario.withhold(Resolve, [2])
    call = scenario.start(b"new")
    cluster.run(seconds=0.1)
    assert scenario.machine(1).transactions.records
    cluster.crash(1)
    cluster.elect_other_than(1)
    cluster.restart(1)
    scenario.admin.run(split(2, scenario.keys[2]))
    release_resolves()
    cluster.wait(call)
    assert (call.error, scenario.values()) == (None, [b"new"] * 3)


def test_a_backup_waits_for_a_transaction_that_only_its_participants_have_applied():
    scenario = Scenario(at_risk=2)
    scenario.start_and_lose_commit()
    assert all(scenario.machine(shard).transactions.receipts for shard in (2, 3))
    scenario.world.agenda.after(3_000_000, scenario.withhold(Vote, [1]))
    assert scenario.admin.run(back_up(scenario.endpoints, Sink(), 0, stale=False)) == [[b"new"]] * 3
