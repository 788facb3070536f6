"""Certificates with several grants: their encoding, and an edge service with real TLS processes."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from shardraft import requests as r
from shardraft import testing
from shardraft.access.grants import GRANTS_MAX, Grant
from shardraft.access.roles import Principal
from shardraft.admin.procedure import request_one
from shardraft.cli.main import run
from shardraft.errors import InvalidArgument, PermissionDenied
from shardraft.gateway import Gateway
from shardraft.requests.kinds import Right
from shardraft.requests.write_sets import decode_part_changes
from shardraft.shards.keyspace import KeyRange, prefix_range
from shardraft.tls.authority import Authority
from shardraft.tls.credentials import Credentials
from shardraft.wire.errors import TEXT_CHARACTERS_MAX
from shardraft_router.blocking import Put, Stale, command, open_router
from tests.admin.running import run_procedure
from tests.eventually import eventually
from tests.gateway.access import trusting
from tests.gateway.calling import Caller, served

EDGE = "the certificate edge may not write outside its prefix (write:services/edge/)"


def named(*tails):
    return Principal.named([f"shardraft://{tail}" for tail in tails])


@pytest.mark.parametrize("tail", ["c/host/1", "c/learner/any", "c/admin", "c/write?prefix=shop", "c/read?prefix=%7B"])
def test_a_single_grant_is_one_uri(tail):
    assert named(tail).uris() == [str(named(tail))] == [f"shardraft://{tail}"]


@pytest.mark.parametrize(
    ("tails", "cause"),
    [
        (["c/read?prefix=a/", "d/write?prefix=b/"], "several clusters"),
        (["c/host/1", "c/read"], "no further role"),
        (["c/admin", "c/learner/any"], "no further role"),
        (["c/host/1", "c/host/2"], "no further role"),
        (["c/read", "c/write?prefx=a/"], "names no role"),
        (["c/read?prefix=a/", "c/write?prefix=.locks/"], "locks of all clients"),
        ([f"c/read?prefix={number}/" for number in range(GRANTS_MAX + 1)], "1 to 32 grants, not 33"),
    ],
)
def test_one_invalid_grant_or_combination_invalidates_the_certificate(tails, cause):
    with pytest.raises(InvalidArgument, match=cause):
        named(*tails)


@pytest.fixture(scope="module", params=["hash", "range"])
def cluster(request):
    with testing.cluster(hosts=1, learners=1, shards=4, partitioning=request.param, tls=True) as cluster:
        yield cluster


def issue(cluster, name, *grants, options=()):
    folder = cluster.data_dir / "certificates"
    assert (
        run(["certificates", "client", name, f"--dir={folder}", *(f"--grant={each}" for each in grants), *options]) == 0
    )
    return folder / name


def connect(cluster, certificates):
    return open_router(cluster.endpoints, certificates=certificates, timeout_seconds=60)


@pytest.fixture
def admin(cluster):
    with connect(cluster, cluster.certificates) as router:
        router.put("config/color", b"blue")
        yield router


@pytest.fixture
def certificates(cluster):
    return issue(cluster, "edge", "read:config/", "write:services/edge/")


@pytest.fixture
def edge(cluster, certificates):
    with connect(cluster, certificates) as router:
        yield router


class Counter:
    def __init__(self):
        self.total = 0

    @command
    def add(self):
        self.total += 1
        return self.total


@pytest.mark.slow
def test_an_edge_follows_its_configuration_and_registers_itself(cluster, admin, edge):
    with (
        edge.open_replica("config/", age_seconds_max=30) as config,
        edge.register("services/edge/1", b"up", ttl_seconds=60),
        edge.watch(prefix="services/edge/") as own,
    ):
        admin.put("config/color", b"red")
        eventually(lambda: config.get("config/color") == b"red")
        edge.transact(lambda each: each.put("services/edge/color", each.get("config/color")))
        assert next(iter(own)).value == b"red"
        both = {b"config/color": b"red", b"services/edge/1": b"up"}
        assert edge.get_many(list(both)) == edge.transact(lambda each: each.get_many(list(both))) == both
        eventually(lambda: edge.get_many(list(both), Stale()) == both)
    with edge.lock("services/edge/leader") as lease:
        lease.transact(lambda each: each.put("services/edge/count", b"%d" % len(each.scan(prefix="config/"))))
    with admin.lock("config/editor"):
        assert len(edge.contenders("config/editor")) == 1
    with edge.machine("services/edge/counter", Counter) as counter:
        assert counter.do(Counter.add) == 1
    for call in (
        lambda: edge.put("config/color", b""),
        lambda: edge.keep("config/color", ttl_seconds=1),
        lambda: edge.delete_prefix("config/"),
        lambda: edge.lock("config/editor").acquire(),
    ):
        with pytest.raises(PermissionDenied) as denial:
            call()
        assert EDGE in str(denial.value)
    with pytest.raises(PermissionDenied, match=r"read outside its prefixes \(read:config/, write:services/edge/\)"):
        edge.get("services/billing/1")
    assert (admin.read("config/color").value, admin.read("config/color").ttl_seconds) == (b"red", None)
    eventually(lambda: EDGE in cluster.log_of(1))


@pytest.mark.slow
@pytest.mark.parametrize("number", [2, 3])
def test_the_repair_of_a_read_reveals_only_the_changes_of_granted_keys(cluster, admin, edge, number):
    def ask(router, request, reply):
        return run_procedure(router, request_one(cluster.endpoint_of(1), request, reply))

    def changed_keys(start, end, *keys):
        only = sorted(map(shard_map.routing_key, keys))
        request = r.OrderedScanRequest(1, shard_map.epoch, 60_000, parts, start, end, 1, round=number, only=only)
        results = ask(edge, request, r.OrderedScanReply).parts
        return {change.key for each in results for change in decode_part_changes(each.changes).changes}

    shard_map = ask(admin, r.MapRequest(1), r.MapReply).shard_map
    parts = [
        r.ScanPart(each.shard, each.key_range.start, each.key_range.end, r.Consistency.LINEARIZABLE, after=0)
        for each in shard_map.shards
    ]
    config, secret, service = b"config/size", b"secrets/key", b"services/edge/size"
    admin.batch([Put(key, b"1") for key in (config, secret, service)])
    assert changed_keys(config, service + b"\0", config, service) == {config, service}
    assert changed_keys(config, config + b"\0") == {config}
    for arguments in ((config, service), (config, config + b"\0", secret)):
        with pytest.raises(PermissionDenied):
            changed_keys(*arguments)


@pytest.mark.slow
def test_a_read_of_several_grants_shows_no_part_of_a_transaction(admin, edge):
    keys = [b"config/pair", b"services/edge/pair"]

    def write():
        for number in range(50):
            admin.batch([Put(key, b"%d" % number) for key in keys])

    with ThreadPoolExecutor() as pool:
        writing = pool.submit(write)
        while not writing.done():
            found = edge.get_many(keys)
            assert found.get(keys[0]) == found.get(keys[1])
        writing.result()


@pytest.mark.slow
def test_a_host_reserves_only_what_the_client_may_write(cluster, admin, edge):
    shard_map = run_procedure(admin, request_one(cluster.endpoint_of(1), r.MapRequest(1), r.MapReply)).shard_map

    def is_granted(router, key):
        owner, routing_key = shard_map.locate(key)
        request = r.ReserveRequest(1, owner.shard, 1, (), (routing_key,), duration_ms=1)
        return run_procedure(router, request_one(cluster.endpoint_of(1), request, r.ReserveReply)).granted

    assert not is_granted(edge, b"config/color")
    assert is_granted(edge, b"services/edge/1")
    assert is_granted(admin, b"config/color")


@pytest.mark.slow
def test_conflicting_transactions_of_several_edges_all_commit(cluster, admin, certificates):
    def increment(transaction):
        transaction.scan(prefix="config/")
        transaction.put("services/edge/total", b"%d" % (int(transaction.get("services/edge/total") or 0) + 1))

    def work():
        with connect(cluster, certificates) as router:
            for _ in range(5):
                router.transact(increment)

    with ThreadPoolExecutor(4) as pool:
        for working in [pool.submit(work) for _ in range(4)]:
            working.result()
    assert admin.get("services/edge/total") == b"20"


@pytest.mark.slow
def test_watches_share_their_first_cut_only_within_one_grant(cluster, admin):
    certificates = issue(cluster, "nested", "read:a/x/", "read:a/", "read:z/")
    across = KeyRange(b"a/", b"z/")
    wanted = [prefix_range(b"a/x/1"), prefix_range(b"a/y"), prefix_range(b"z/"), across]
    with connect(cluster, certificates) as router:
        granted = [router._find()[0].granted_around(keys) for keys in wanted]
    assert granted == [prefix_range(b"a/"), prefix_range(b"a/"), prefix_range(b"z/"), across]
    assert admin._find()[0].granted_around(across) == KeyRange()


@pytest.mark.slow
def test_the_most_grants_fit_a_handshake_and_watches_of_grants_that_touch_share_a_poll(cluster, admin):
    prefixes = ["id1", "id2", *(f"{'x' * 200}{number}/" for number in range(GRANTS_MAX - 2))]
    confirming = ["--confirm-prefix=id1", "--confirm-prefix=id2"]
    certificates = issue(cluster, "many", *(f"read:{each}" for each in prefixes), options=confirming)
    with connect(cluster, certificates) as router, router.watch(start="id1", end="id3") as joined:
        admin.put("id2", b"")
        assert next(iter(joined)).key == b"id2"
        with pytest.raises(PermissionDenied):
            router.count(start="id1", end="id3")


@pytest.mark.slow
def test_the_tunnel_and_the_status_page_work_and_the_gateway_limits_its_callers(cluster, admin, certificates):
    own = issue(cluster, "web", "read:config/", "write:services/", options=["--serves=127.0.0.1"])
    with served(Gateway(cluster.endpoints, certificates=own, tunnel=True)) as plain:
        call, root = (Caller(plain.port, trusting(own, each)) for each in (certificates, cluster.certificates))
        assert call("GET", "/ui/api/cluster").json["viewer"] == {"cluster": "dev", "role": "write"}
        check, put = {"op": "check", "key": "config/off", "if_absent": True}, {"op": "put", "key": "services/edge/2"}
        body = json.dumps({"operations": [check, put | {"value": "up"}]})
        assert call("POST", "/v1/batch", body, Content_Type="application/json").status == 200
        assert EDGE in call("PUT", "/v1/kv/services/billing/1", b"").problem(403)["detail"]
        assert "the certificate web may not write" in root("PUT", "/v1/kv/config/color", b"").problem(403)["detail"]
        with open_router(f"http://127.0.0.1:{plain.port}", certificates=certificates, timeout_seconds=60) as tunneled:
            tunneled.put("services/edge/3", tunneled.get("config/color"))
            with pytest.raises(PermissionDenied):
                tunneled.delete("config/color")


@pytest.mark.slow
def test_a_running_client_gains_and_loses_the_grants_of_its_renewed_certificate(cluster):
    def may_put(key):
        with suppress(PermissionDenied):
            return router.put(key, b"") is not None
        return False

    authority = Authority(cluster.data_dir / "certificates")
    with connect(cluster, authority.issue("renewed", [Grant("write", b"former/")])) as router:
        assert may_put("former/1")
        authority.issue("renewed", [Grant("read", b"former/"), Grant("write", b"later/")])
        eventually(lambda: may_put("later/1") and not may_put("former/1"))


@pytest.mark.parametrize(
    ("right", "needed"), [(Right.WRITE, "write"), (Right.PLAN, "admin"), (Right.COPY, "admin without a prefix")]
)
def test_a_denial_names_the_role_that_has_the_right(right, needed):
    with pytest.raises(PermissionDenied, match=f"may not {right.value}: that needs the role {needed}$"):
        named("c/read").check(right)


@pytest.mark.slow
@pytest.mark.parametrize(
    "prefixes", [[b"\xff\n/"], [b"tenants/customer-%04d/orders/" % number for number in range(GRANTS_MAX)]]
)
def test_a_denial_names_the_missing_right_whatever_the_prefixes(cluster, prefixes):
    grants = [Grant("write", prefix) for prefix in prefixes]
    certificates = Authority(cluster.data_dir / "certificates").issue("odd", grants)
    denial = "the certificate odd may not write outside .* the key other"
    with connect(cluster, certificates) as router, pytest.raises(PermissionDenied, match=denial):
        router.put("other", b"")


def test_messages_abbreviate_many_grants_and_show_lists_them_all(tmp_path, capsys):
    grants = [Grant("write", b"%d%s/" % (number, b"x" * 400)) for number in range(GRANTS_MAX)]
    principal = Credentials(Authority.create(tmp_path, "prod").issue("many", grants)).certificate.principal
    with pytest.raises(PermissionDenied, match=r"may not write outside.*31 more.* the key other") as denial:
        principal.check(Right.WRITE, [b"other"])
    assert len(str(denial.value)) < TEXT_CHARACTERS_MAX
    assert run(["certificates", "show", str(tmp_path)]) == run(["certificates", "show", str(tmp_path), "--json"]) == 0
    assert capsys.readouterr().out.count("shardraft://") == 2 * GRANTS_MAX
