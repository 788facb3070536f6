"""Founding a cluster, joining it, and admitting peers (docs/protocol/identity.md, "Cluster identity")."""

from random import Random

import attrs
import pytest

from shardraft.errors import ErrorCode, ProtocolError, Unavailable
from shardraft.host.identity.guard import CONFLICT_SECONDS
from shardraft.host.identity.incarnations import FENCED, Start
from shardraft.host.identity.rejoin import plan_rejoin
from shardraft.shards.founding import FOUNDERS_MAX, RESTORED, UPGRADED, is_complete
from shardraft.shards.shard_map import HostAddress
from shardraft.wire.hello import HELLO_BYTES_MAX, Hello, Role, decode_hello, encode_hello
from tests.host.guards import OTHER, OURS, member

COMMITTED = UPGRADED + b"c" * 15


def probe(guard, *running):
    peers = {1, 2, 3} - {guard.host}
    for peer in peers:
        guard.probe_failed(peer)
    for other in running:
        guard.probe_answered(other.host, Start(1, 1), other.present_to(guard.host))
    guard.decide(peers, 0)


def link(one, other):
    for caller, callee in ((one, other), (other, one)):
        start = Start(caller.record.directory.generation + 5, 1)
        callee.admit_peer(caller.host, start, caller.present_to(callee.host))


def refusal(one, other):
    with pytest.raises(ProtocolError) as refused:
        link(one, other)
    return refused.value.code


@pytest.mark.parametrize("count", [3, 5])
def test_crashes_and_late_answers_never_leave_two_founding_ids(count):
    founders = tuple(range(1, count + 1))
    for seed in range(60):
        random, in_flight = Random(seed), []
        guards = {host: member(host, b"", founders=founders) for host in founders}
        for step in range(5_000):
            host, peer = random.sample(founders, 2)
            if random.random() < 0.1:
                guards[host] = member(host, record=guards[host].record, founders=founders)
            if guards[peer].is_pending or step > 200:  # Hosts that have decided stay unreachable for a while.
                in_flight.append((host, peer, guards[peer].present_to(host)))
            if len(in_flight) > 3:
                host, peer, answer = in_flight.pop(random.randrange(4))
                guards[host].answers[peer] = answer
                guards[host].decide((), step * 300_000 // count**2 * 4)
            if not any(guard.is_pending for guard in guards.values()):
                break
        (founding_id,) = {guard.record.founding_id for guard in guards.values()}
        assert is_complete(founding_id)


@pytest.mark.parametrize("may_found", [True, False])
def test_a_founding_needs_a_majority_that_may_found(may_found):
    guards = member(1, b""), member(2, b"", may_found=may_found), member(3, b"", may_found=False)
    probe_each_other(*guards)
    (founding_id,) = {each.record.founding_id for each in guards}
    assert is_complete(founding_id) == may_found


def test_a_host_that_may_not_found_joins_a_running_cluster_or_exits_if_it_is_alone():
    late, alone = member(3, b"", may_found=False), member(1, b"", founders=(1,), may_found=False)
    probe(late, member(1), member(2))
    alone.decide((), 0)
    assert late.record.founding_id == OURS
    assert "--no-bootstrap" in alone.failure


def test_an_emptied_host_exits_and_never_founds_even_if_the_host_that_knew_it_is_down():
    three, emptied, two = member(3), member(1, b""), member(2, b"")
    link(member(1), three)
    probe(emptied, two, three)
    assert "--rejoin-if-empty" in emptied.failure
    again = member(1, record=emptied.record)
    for _ in range(4):
        probe(again, two)
        probe(two, again)
    assert (again.is_pending, two.is_pending) == (True, True)


def test_a_host_learns_the_directory_of_a_founder_through_another_host():
    two, three, emptied = member(2), member(3, b""), member(1, b"")
    link(member(1), two)
    probe(three, two)
    probe(emptied, three)
    assert "knew it with another one" in emptied.failure


def test_hosts_that_admitted_different_directories_of_a_founder_do_not_connect():
    one, two = member(1), member(2)
    link(one, member(3))
    link(two, member(3))
    assert refusal(one, two) is ErrorCode.CONFLICT


@pytest.mark.parametrize("ours", [OURS, UPGRADED, COMMITTED])
def test_another_founding_id_is_a_conflict_even_if_that_cluster_has_fenced_this_host(ours):
    intact, foreign = member(3, ours), member(1, OTHER, known_starts={3: FENCED})
    assert refusal(intact, foreign) is refusal(foreign, intact) is ErrorCode.CONFLICT
    assert intact.record.founding_id == ours
    assert "shardraft recover" in intact.blocking_conflict((1, 2), ())
    assert foreign.blocking_conflict((2, 3), (2,)) == ""


@pytest.mark.parametrize(("founding_id", "met"), [(COMMITTED, {}), (OURS, {3: Start(1, 1)})])
def test_an_upgraded_directory_adopts_the_founding_id_of_its_own_cluster(founding_id, met):
    upgraded = member(3, UPGRADED)
    link(member(1, founding_id, known_starts=met), upgraded)
    assert upgraded.record.founding_id == founding_id


def test_a_directory_that_was_replaced_by_rejoining_is_stale():
    one, former = member(1), member(3)
    link(former, one)
    link(member(3, generation=100), one)
    assert refusal(former, one) is ErrorCode.STALE_DISK


def test_a_fenced_host_cannot_rejoin():
    emptied = member(3, b"", may_rejoin=True)
    probe(emptied, member(1, known_starts={3: FENCED}))
    assert "given up as lost" in emptied.failure


def test_a_second_process_does_not_replace_a_running_host():
    twin = member(3, b"", may_rejoin=True)
    probe(twin, member(1, known_starts={3: Start(1, 1)}))
    twin.answers[1] = attrs.evolve(twin.answers[1], is_connected=True)
    with pytest.raises(Unavailable, match="another process is connected as host 3"):
        plan_rejoin(twin, HostAddress(3, "three:1"), [])


@pytest.mark.parametrize("founding_id", [OTHER, UPGRADED])
def test_learners_and_clients_of_another_cluster_are_refused(founding_id):
    learner = member(101, founding_id)
    with pytest.raises(ProtocolError, match="empty data directory"):
        member(1).admit_child(101, learner.present_to(1))
    with pytest.raises(ProtocolError, match="different clusters"):
        learner.admit_client(OURS)


def test_a_learner_that_refuses_a_child_calls_itself_a_learner():
    parent = member(101, is_learner=True)
    with pytest.raises(ProtocolError, match="learner 101 and learner 201 belong to different clusters"):
        parent.admit_child(201, member(201, OTHER).present_to(101))


def test_the_longest_list_of_founders_fits_into_a_hello():
    guard = member(1, record=attrs.evolve(member(1).record, founders=dict.fromkeys(range(2, 999), 2**63)))
    hello = Hello(role=Role.PEER, cluster_id=bytes(16), endpoint="a" * 260, identity=guard.present_to(2))
    assert len(hello.identity.founders) == FOUNDERS_MAX
    assert len(encode_hello(hello)) < HELLO_BYTES_MAX
    assert decode_hello(encode_hello(hello)) == hello


@pytest.mark.parametrize("policy", [{"may_found": False}, {"may_rejoin": True}])
def test_a_host_that_may_have_been_emptied_waits_for_every_founder(policy):
    one, two, emptied = member(1), member(2), member(3, b"", **policy)
    link(member(3), two)
    probe(emptied, one)
    assert emptied.is_pending
    assert emptied.why_pending().endswith("instead); start or check these hosts: 2")
    probe(emptied, one, two)
    assert emptied.record.emptied_from == OURS


def test_a_late_founder_with_default_options_joins_through_one_host():
    late = member(3, b"")
    probe(late, member(1))
    assert late.record.founding_id == OURS


@pytest.mark.parametrize(
    ("is_unwelcome", "may_rejoin", "failure"),
    [(False, False, "--ticket"), (False, True, ""), (True, False, "has no host 3"), (True, True, "has no host 3")],
)
def test_an_empty_host_that_a_restored_cluster_has_never_seen_exits_or_rejoins(is_unwelcome, may_rejoin, failure):
    restored, empty = member(1, RESTORED + b"r" * 15), member(3, b"", may_rejoin=may_rejoin)
    answer = attrs.evolve(restored.present_to(3), is_unwelcome=is_unwelcome)
    empty.probe_answered(1, Start(1, 1), answer, is_restored=True)
    empty.decide((1,), 0)
    assert empty.is_pending
    assert failure in empty.failure
    assert empty.rejoin_through == ([] if failure else [1])


@pytest.mark.parametrize("is_restored", [False, True])
def test_a_host_that_may_rejoin_doubts_its_cluster_id_until_a_member_confirms_it(is_restored):
    peer, empty = member(1), member(3, b"", may_rejoin=True)
    assert empty.doubts_cluster_id((1, 2))
    empty.probe_answered(1, Start(1, 1), peer.present_to(3), is_restored=is_restored)
    assert empty.doubts_cluster_id((1, 2)) == is_restored


def test_a_plain_founder_a_joining_host_and_a_host_without_running_peers_do_not_doubt_their_cluster_id():
    alone = member(3, b"", may_rejoin=True)
    probe(alone)
    for guard in (member(3, b""), member(3, b"", may_rejoin=True, founders=()), alone):
        assert not guard.doubts_cluster_id((1, 2))


@pytest.mark.parametrize("stray", [3, 9])
def test_the_majority_reports_a_conflict_until_the_stray_host_has_stopped(stray):
    one = member(1)
    refusal(member(stray, OTHER), one)
    assert one.blocking_conflict((2, 3), (2,)) == ""
    for _ in range(CONFLICT_SECONDS):
        assert f"host {stray} belong to different clusters" in one.current_conflict()
        one.age_conflicts()
    assert one.current_conflict() == ""


def test_founding_finishes_when_probes_take_longer_than_a_first_ballot():
    founders = (1, 2, 3, 4, 5)
    guards = [member(host, b"", founders=founders) for host in founders]
    for step in range(30):
        answers = [(one, other.host, other.present_to(one.host)) for one in guards for other in guards]
        for guard, peer, answer in answers:
            if peer != guard.host:
                guard.answers[peer] = answer
                guard.decide((), step * 3_000_000)
    (founding_id,) = {guard.record.founding_id for guard in guards}
    assert is_complete(founding_id)


def probe_each_other(*guards):
    for _ in range(6):
        for guard in guards:
            probe(guard, *(other for other in guards if other is not guard))


@pytest.mark.parametrize("may_rejoin", [True, False])
def test_a_cluster_is_founded_only_once_every_founder_has_answered(may_rejoin):
    one, two, three = (member(host, b"", may_rejoin=may_rejoin) for host in (1, 2, 3))
    probe_each_other(one, two)
    assert (one.is_pending, two.is_pending) == (True, True)
    assert "every --peer host" in one.why_pending()
    assert one.why_pending().endswith("these hosts: 3")
    assert one.missing_founders == (3,)
    probe_each_other(one, two, three)
    (founding_id,) = {each.record.founding_id for each in (one, two, three)}
    assert is_complete(founding_id)


def test_a_founder_that_may_not_vote_yet_founds_nothing():
    guards = [member(host, b"") for host in (1, 2, 3)]
    for _ in range(6):
        for guard in guards:
            for other in guards:
                guard.probe_answered(other.host, Start(1, 1), other.present_to(guard.host))
            guard.decide({1, 2, 3} - {guard.host}, 0, may_vote=False)
    assert all(guard.is_founding and guard.is_pending for guard in guards)


def test_a_founder_with_other_options_prevents_the_founding_until_they_are_corrected():
    one, two, three = (member(host, b"") for host in (1, 2, 3))
    probe_each_other(two, three)
    two.probe_failed(1, has_other_options=True)
    assert "address of host 1. If a cluster runs there, start this host with --join" in two.why_pending()
    probe_each_other(one, two, three)
    assert (two.is_pending, three.is_pending) == (False, False)


def test_a_peer_in_another_cluster_does_not_keep_a_late_founder_from_joining():
    late, one = member(3, b""), member(1)
    late.probe_failed(2, has_other_options=True)
    late.probe_answered(1, Start(1, 1), one.present_to(3))
    late.decide((1, 2), 0)
    assert late.record.founding_id == OURS


def grown(founding_id=OURS, generation=0):
    """Return host 2 of a cluster that host 1 has founded alone, and that hosts 2 and 3 have joined."""
    two = member(2, founding_id, founders=())
    link(member(1, founding_id, founders=(1,)), two)
    link(member(3, founding_id, founders=()), two)
    if generation:
        link(member(1, founding_id, founders=(), generation=generation), two)
    return two


def is_stopped(lone, caller, *, expected=1, has_same_cluster_id=True):
    theirs = caller.present_to(expected)
    return lone.is_called_by_former_cluster(caller.host, theirs, has_same_cluster_id=has_same_cluster_id)


@pytest.mark.parametrize("generation", [0, 100])
@pytest.mark.parametrize("former", [OURS, UPGRADED, COMMITTED])
def test_a_host_of_its_former_cluster_stops_an_emptied_only_founder(former, generation):
    assert is_stopped(member(1, OTHER, founders=(1,)), grown(former, generation))


def test_another_cluster_id_stops_an_only_founder_only_if_a_restore_explains_it():
    lone, restored = member(1, OTHER, founders=(1,)), grown(RESTORED + b"r" * 15)
    assert is_stopped(lone, restored, has_same_cluster_id=False)
    assert not is_stopped(lone, restored, expected=3, has_same_cluster_id=False)
    assert not is_stopped(lone, grown(), has_same_cluster_id=False)


def test_a_restored_founder_and_one_that_has_had_a_second_host_keep_serving():
    with_second = member(1, OTHER, founders=(1,))
    link(member(4, OTHER, founders=()), with_second)
    for guard in (with_second, member(1, RESTORED + b"r" * 15, founders=(1,)), member(1, OTHER)):
        assert not is_stopped(guard, grown())


def test_callers_that_do_not_mean_an_earlier_directory_of_an_only_founder_do_not_stop_it():
    lone = member(1, OTHER, founders=(1,))
    assert not is_stopped(lone, grown(), expected=3), "the address was that of another host"
    for caller in (member(2, b"", founders=()), member(2, OTHER, founders=()), member(2, founders=()), member(1)):
        assert not is_stopped(lone, caller)
