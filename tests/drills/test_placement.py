"""Drills for the placement of voters, for splits, and for ``health --can-stop``."""

import json

import pytest

from shardraft.admin.operations import host_reports, request_leader
from shardraft.placement.splits import starting_request
from tests.admin.running import run_procedure
from tests.drills.drill import commands_in, drill

pytestmark = [pytest.mark.slow, pytest.mark.nightly]


@drill("domain-majority")
def test_a_third_failure_domain_is_added(site):
    site.prepare(machines=(1, 2, 3))
    for host, domain in enumerate("aab", 1):
        site.processes[host].more_arguments = (f"--domain={domain}",)
    site.found()
    finding = site.reported("domain-majority", "run hosts in at least three failure domains")
    site.join(4, "--domain=c", machine=4)
    site.run(*commands_in(finding.remedy)[0])
    site.cleared("domain-majority")


@drill("machine-majority")
def test_a_third_machine_is_added(site):
    site.found("--domain=zone", machines=(1, 1, 2))
    site.reported("machine-majority", "a third machine is needed: start hosts there with --join")
    site.join(4, "--domain=zone", machine=3)
    site.cleared("machine-majority")


@drill("siblings-unchecked", "host-unreachable", "low-redundancy")
def test_a_machine_with_two_processes_is_checked_lost_and_replaced(site):
    site.found("--processes=2", machines=(1, 2, 3), shards=2)
    site.wait(lambda: all(f"100{host}" in site.output("shards")[1] for host in (1, 2, 3)))
    (command,) = commands_in(site.reported("siblings-unchecked", "machine:3", can_stop=3).remedy)
    site.wait(lambda: site.output("health", "--can-stop=3")[0] == 0)
    site.cleared("siblings-unchecked", can_stop=command[-1])
    site.processes[3].stop()
    finding = site.reported("host-unreachable", "start a new host with --join, and run `shardraft drain 3,1003`")
    site.join(4, machine=4)
    for command in commands_in(finding.remedy):
        site.run(*command)
    site.cleared("host-unreachable")
    site.run("member", "remove", "--host=4")
    site.reported("low-redundancy", "a third machine is needed")
    site.join(5, machine=5)
    site.cleared("low-redundancy")


@drill("too-few-voters")
def test_a_single_voter_gets_peers_before_it_stops(site):
    site.found(machines=(1,))
    site.reported("too-few-voters", "start hosts with --join until three are in use", can_stop=1)
    for host in (2, 3):
        site.join(host)
    site.cleared("too-few-voters", can_stop=1)
    site.reported("too-few-voters", "stop fewer hosts at a time", can_stop="1,2")
    site.cleared("too-few-voters", can_stop=1)
    site.kill(1)
    site.check_writes()


@drill("unknown-host", "unknown-domain")
def test_a_mistyped_name_is_looked_up(site):
    site.found(machines=(1, 2, 3))
    for code, mistyped, field in (("unknown-host", 9, "id"), ("unknown-domain", "nowhere", "domain")):
        (command,) = commands_in(site.reported(code, "look the", can_stop=mistyped).remedy)
        site.cleared(code, can_stop=json.loads(site.run(*command, "--json"))["hosts"][0][field])


@drill("shard-dominant")
def test_splits_are_allowed_for_a_dominant_shard(site):
    site.configure(planner={"split_bytes": 1 << 20})
    site.found(machines=(1,))
    site.run("reshape", "--off")
    site.write(150, 10_000)
    site.run(*commands_in(site.reported("shard-dominant", "allow splits").remedy)[0])
    site.wait(lambda: len(site.status(1).shards) > 1)
    site.cleared("shard-dominant")


@drill("split-stuck")
def test_a_split_finishes_once_its_shard_has_a_quorum(site):
    site.found(shards=2)
    site.run("reshape", "--on")
    site.run("plan", "--off")
    for host in (2, 3):  # Shard 1 records the split, and must survive these hosts.
        site.run("member", "remove", "--shard=1", f"--host={host}")
    with site.router() as router:
        request = starting_request(run_procedure(router, host_reports()), 2, (700).to_bytes(2, "big"), 10_000)
        site.kill(2, 3)
        run_procedure(router, request_leader(1, request))
    site.reported("split-stuck", "restore the quorum of that shard")
    site.start(2, 3)
    site.wait(lambda: len(site.status(1).shards) == 3)
    site.cleared("split-stuck")
