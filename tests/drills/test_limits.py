"""Drills for resources that are near or at their limits."""

from contextlib import ExitStack

import pytest

from shardraft.admin.health.verdict import Finding
from shardraft.errors import DeadlineExceeded, Overloaded
from shardraft.gateway import Gateway, GatewayLimits
from shardraft_router.blocking import open_router
from tests.drills.drill import cleared, commands_in, drill, reported
from tests.gateway.calling import served

pytestmark = pytest.mark.slow


def names_in(site, finding):
    """Run the command of the remedy, and return its table of names: host, client, certificate, connections, polls."""
    table = site.run(*commands_in(finding.remedy)[0]).partition("most connections and polls:")[2]
    rows = [line.split() for line in table.splitlines() if line.strip()[:1].isdigit()]
    return [(int(host), client, name, int(connections), int(polls)) for host, client, name, connections, polls in rows]


@pytest.mark.nightly
@pytest.mark.parametrize("remedy", ["close their routers", "raise connections_max"])
@pytest.mark.parametrize("process", [1, 101])
@drill("connections-low", "connections-full")
def test_connections_run_out(site, process, remedy):
    site.configure(connections_max=20 if process == 1 else 100)
    site.found(machines=(1,))
    if process == 101:
        site.configure(connections_max=20)
        site.add_learner(101)
        site.status(101)
    endpoint, leaky = str(site.processes[process].endpoint), site.authority.issue("leaky", "write")
    with ExitStack() as stack:
        routers = [stack.enter_context(open_router(endpoint, certificates=leaky)) for _ in range(21)]
        for code, count in (("connections-low", 16), ("connections-full", 21)):
            for router in routers[:count]:
                router.status_of(endpoint)
            finding = site.reported(code, remedy)
            assert finding.hosts == (process,)
        assert (process, "*", "leaky") in [row[:3] for row in names_in(site, finding) if row[3] >= 16]
        if remedy.startswith("close"):
            stack.close()
        else:
            site.configure(connections_max=100)
            site.restart(process)
            site.wait(lambda: all(hasattr(router.status_of(endpoint), "shards") for router in routers))
        site.cleared("connections-low", "connections-full")


@pytest.mark.nightly
@pytest.mark.parametrize("remedy", ["close their routers", "raise connections_max"])
@drill("connections-after-failover")
def test_registrations_would_not_fit_after_a_failover(site, remedy):
    def register(stack, name, count):
        for number in range(count):
            router = stack.enter_context(site.router(client_name=name))
            stack.enter_context(router.register(f"services/{name}/{number}", b"", ttl_seconds=6))
        return count

    def is_registered_again(router):
        """Returns whether the keys are all there, which after one TTL means that their programs have reconnected."""
        return router.get(b"one TTL") is None and router.count(prefix=b"services/") == count

    site.configure(connections_max=30)
    site.found(machines=(1, 2, 3), shards=8)
    with ExitStack() as stack, ExitStack() as surplus:
        count = register(stack, "needed", 12) + register(surplus, "surplus", 36)
        site.wait(lambda: sum(dict(site.status(host).counters)["connections_renewing"] for host in (1, 2, 3)) >= count)
        finding = site.reported("connections-after-failover", remedy)
        if remedy.startswith("close"):
            assert names_in(site, finding)[0][1] == "surplus"
            surplus.close()
            count = 12
        else:
            site.configure(connections_max=100)
            for host in site.processes:
                site.restart(host)
                site.await_healthy()
        site.cleared("connections-after-failover")
        site.kill(1)
        with site.router() as router:
            router.put(b"one TTL", b"", ttl_seconds=6)
            site.wait(lambda: is_registered_again(router))


@pytest.mark.nightly
@pytest.mark.parametrize("remedy", ["close their watches", "raise watch_bytes_max"])
@drill("watches-low", "watches-full")
def test_the_memory_for_watches_runs_out(site, remedy):
    site.configure(watch_bytes_max=10_000)  # Enough for the watches of two routers.
    site.found(machines=(1,))
    with ExitStack() as routers, ExitStack() as leaked:
        first, second, third = (routers.enter_context(site.router(client_name=name)) for name in "aab")
        for router in (first, second):
            leaked.enter_context(router.watch(key=b"key"))
        site.reported("watches-low", remedy)
        refused = routers.enter_context(third.watch(key=b"key"))
        third.put(b"key", b"seen")
        finding = site.reported("watches-full", remedy)
        site.wait(lambda: (1, "a", "*", 2, 2) in names_in(site, finding))
        if remedy.startswith("close"):
            leaked.close()
        else:
            site.configure()
            site.restart(1)
        site.cleared("watches-low", "watches-full")
        assert refused.next(60).value == b"seen"


def fill_sessions(site, stack, remedy):
    """Take the five sessions of the shard. A sixth client then fails to overwrite an acknowledged write."""
    for count, code in ((4, "sessions-low"), (5, "sessions-full")):
        with site.router() as observer:
            while max(reply.shards[0].sessions for reply in observer.status()) < count:
                stack.enter_context(site.router()).put(b"key", b"")
        site.reported(code, remedy)
    with site.router(timeout_seconds=2) as refused, pytest.raises((DeadlineExceeded, Overloaded)):
        refused.put(b"0", b"refused")


@drill("sessions-low", "sessions-full")
def test_programs_end_their_sessions(site):
    site.configure(sessions_max=5)
    site.found(machines=(1,))
    with ExitStack() as stack:
        fill_sessions(site, stack, "close their routers")
    site.cleared("sessions-low", "sessions-full")


@pytest.mark.nightly
@drill("sessions-low", "sessions-full")
def test_the_limit_on_sessions_is_raised_and_a_refused_write_stays_unapplied(site):
    site.configure(sessions_max=5)
    site.found()
    site.add_learner(101)
    site.wait(lambda: site.status(101).readiness.ready)
    with ExitStack() as stack:
        fill_sessions(site, stack, "raise sessions_max")
        site.configure(sessions_max=50)
        for process in (101, 1, 2, 3):
            site.restart(process)
            site.wait(lambda process=process: site.status(process).readiness.ready)
        site.cleared("sessions-low", "sessions-full")
    site.wait(lambda: len({site.status(host).shards[0].revision for host in site.processes}) == 1)


@pytest.mark.nightly
@pytest.mark.parametrize("remedy", ["delete keys", "raise state_bytes_max"])
@drill("quota-low")
def test_the_quota_is_nearly_used(site, remedy):
    site.configure(state_bytes_max=64 << 20, flush_age_ms_max=500)
    site.found(machines=(1,))
    with site.router() as router:
        for number in range(54):
            router.put(b"runaway/%d" % number, bytes(1_000_000))
    site.reported("quota-low", remedy)
    if remedy == "delete keys":
        site.run("delete", "--prefix", "runaway/", "--yes")
    else:
        site.configure()
        site.restart(1)
    site.cleared("quota-low")


@drill("gateway-limit")
def test_the_streams_of_a_gateway_run_out(site):
    site.certificates = False
    site.found(machines=(1,))
    with served(Gateway(site.endpoints, limits=GatewayLimits(streams_max=5), takes_plain=True)) as call:

        def findings():
            return [Finding(**each) for each in call("GET", "/v1/health").json["findings"]]

        with ExitStack() as streams:
            for _ in range(4):
                assert "gateway-limit" not in [each.code for each in findings()]
                streams.enter_context(call.open("GET", "/v1/watch/quiet"))
            reported(findings, "gateway-limit", remedy="close unused streams")
        cleared(findings, "gateway-limit")
    site.check_writes()
