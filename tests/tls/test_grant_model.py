"""Hosts and gateways allow exactly what a simple model of grants allows. The model uses no code of the product."""

import json
import random
from contextlib import ExitStack
from urllib.parse import quote

import attrs
import pytest

from shardraft import requests as r
from shardraft import testing
from shardraft.access.grants import Grant
from shardraft.access.roles import NEEDED, Principal
from shardraft.errors import Conflict, PermissionDenied
from shardraft.gateway import Gateway
from shardraft.gateway.access_tokens import new_token
from shardraft.gateway.routes import ROUTES, UI_ROUTES, Access, Touches
from shardraft.kv import commands
from shardraft.kv.ranges import RangeQuery, encode_query
from shardraft.requests.kinds import Right
from shardraft.requests.locks import ClaimClientsRequest
from shardraft.requests.snapshot_reads import encode_item
from shardraft.shards.keyspace import KeyRange, Partitioning, routing_key
from shardraft.tls.authority import Authority
from shardraft.wire.batch import CapnpBatchCodec
from shardraft_router.blocking import Delete, Keep, Put, open_router
from tests.gateway.access import add_token, bearer, trusting
from tests.gateway.calling import Caller, served
from tests.gateway.test_streams import next_event
from tests.tls.test_roles import TABLE

RANKS = {"read": 1, "write": 2, "admin": 3}
PREFIXES = [b"a/", b"a/b/", b"b/", b"id1", b"id2"]
KEYS = [b"a", b"a/", b"a/1", b"a/b/1", b"a/c", b"a0", b"b/1", b"b/{t}", b"id", b"id1", b"id17", b"id2", b"id3", b"z/1"]
LISTED = [b"", b"a", b"a/", b"a/b/", b"a/c", b"b/", b"id", b"id1", b"id2", b"z/"]
LOCKS = [b"a/lock", b"a/b/lock", b"b/{t}", b"id1", b"z/lock", b"{a/1}/lock"]
CLAIM_ID = b"1" * 32


def after(prefix):
    return prefix[:-1] + bytes([prefix[-1] + 1]) if prefix else b""


class Model:
    """Random grants, and what they allow."""

    def __init__(self, chance):
        choices = [(role, prefix) for role in RANKS for prefix in PREFIXES * 3] + [("read", b"")] * 3
        self.grants = chance.sample([*choices, ("write", b""), ("admin", b"")], chance.randint(1, 4))
        self.texts = [f"{role}:{prefix.decode()}".removesuffix(":") for role, prefix in self.grants]
        self.parsed = [Grant.parse(text) for text in self.texts]

    def prefixes(self, role):
        return [prefix for own, prefix in self.grants if RANKS[own] >= RANKS[role]]

    def may(self, role, *keys):
        """Whether there is a grant for ``role``, and one for each key, lock name or listed prefix."""
        prefixes = tuple(self.prefixes(role))
        return bool(prefixes) and all(key.startswith(prefixes) for key in keys)

    def may_range(self, role, start, end):
        def contains(prefix):
            return not prefix or (start.startswith(prefix) and (end.startswith(prefix) or end == after(prefix)))

        return any(map(contains, self.prefixes(role)))


class Requests:
    """Each method returns a random request, and whether the model allows it."""

    def __init__(self, chance, model, partitioning):
        self.chance, self.model, self.partitioning = chance, model, partitioning
        self.is_hashed = partitioning is Partitioning.HASH

    def routed(self, key):
        return routing_key(key, self.partitioning, 1024)

    def queue(self):
        """Return the prefix of a lock's claims, and the name by which a host decides."""
        name = self.chance.choice(LOCKS)
        tagged = name if b"{" in name else b"{%s}" % name
        # SECURITY.md concedes that a host also admits a client whose prefix begins the lock's tag.
        return (b".locks/%s/" if self.is_hashed else b"%s.locks/") % tagged, name.removeprefix(b"{")

    def key(self):
        """Return a routing key, and the name by which a host decides."""
        if self.chance.random() < 0.2:
            queue, name = self.queue()
            if self.is_hashed or not name.startswith(b"a/1}"):
                return self.routed(queue + CLAIM_ID), name
        key = self.chance.choice(KEYS)
        return self.routed(key), key

    def keys(self, count_min=1):
        pairs = [self.key() for _ in range(self.chance.randint(count_min, 2))]
        return tuple(key for key, _ in pairs), [name for _, name in pairs]

    def range(self):
        prefix = self.chance.choice(LISTED)
        return (prefix, after(prefix)) if self.chance.random() < 0.7 else tuple(sorted(self.chance.sample(KEYS, 2)))

    def query(self, start, end):
        if self.is_hashed:
            return RangeQuery(KeyRange(b"\0\0" + start, b""), KeyRange(start, end), 1)
        return RangeQuery(KeyRange(start, end), None, 1)

    def read(self):
        keys, names = self.keys()
        consistency = self.chance.choice([each for each in r.Consistency if each is not r.Consistency.RANGE_SNAPSHOT])
        return r.ReadRequest(1, 1, 1, 1, consistency, keys), self.model.may("read", *names)

    def range_snapshot(self):
        (keys, names), bounds = self.keys(), self.range()
        query = self.query(*bounds)
        items = [encode_item(query.span.start, encode_query(query)), *map(encode_item, keys)]
        is_allowed = self.model.may("read", *names) and self.model.may_range("read", *bounds)
        return r.ReadRequest(1, 1, 1, 1, r.Consistency.RANGE_SNAPSHOT, items), is_allowed

    def scan(self):
        bounds = self.range()
        span, within = (query := self.query(*bounds)).span, query.within
        request = r.ScanRequest(1, 1, 1, 1, r.Consistency.STALE, span.start, span.end, 1, within=within)
        return request, self.model.may_range("read", *bounds)

    def ordered_scan(self):
        """Any round of a whole read. Only the later ones use ``only``, in place of the range."""
        bounds, (only, names), number = self.range(), self.keys(0), self.chance.randint(1, 3)
        is_allowed = self.model.may("read", *names) if only and number > 1 else self.model.may_range("read", *bounds)
        return r.OrderedScanRequest(1, 1, 1, [], *bounds, 1, round=number, only=only), is_allowed

    def poll(self):
        start, end = self.range()
        request = r.ChangesRequest(1, 1, [start, end], self.partitioning.slot_bytes, (), 1, 0, 0)
        # A router joins the ranges of its watches, so a poll may span grants that touch.
        halves = [(start, b"id2"), (b"id2", end)] if start < b"id2" < end else [(start, end)]
        return request, all(self.model.may_range("read", *half) for half in halves)

    def lock(self):
        queue, name = self.queue()
        if not self.is_hashed and name.startswith(b"a/1}"):
            return self.lock()
        return r.LockRequest(1, 1, 0, self.routed(queue), b"", 0, False), self.model.may("read", name)

    def claim_clients(self):
        keys, names = self.keys()
        return ClaimClientsRequest(1, keys), self.model.may("read", *names)

    def write(self):
        ttl = commands.with_ttl(1000)
        choices = [(commands.KEEP, b"")] * 4 + [(commands.KEEP, ttl), (commands.DELETE, b""), (commands.PUT, b"")]
        choices += [(commands.PUT_EXPIRING, ttl), (commands.PUT_EXPIRING, commands.IF_PERMANENT), (commands.ADD, ttl)]
        operations, is_allowed = [], self.model.may("write")
        if self.chance.random() < 0.3:
            query = self.query(*(bounds := self.range()))
            operations.append((commands.CHECK_RANGE, query.span.start, encode_query(query)))
            is_allowed &= self.model.may_range("read", *bounds)
        for key, name in zip(*self.keys(), strict=True):
            kind, value = self.chance.choice(choices)
            operations.append((kind, key, value))
            is_allowed &= self.model.may("read" if (kind, value) == (commands.KEEP, b"") else "write", name)
        kinds, keys, values = zip(*operations, strict=True)
        batch = commands.Batch(bytes(16), 1, 0, True, True, 1, bytes(kinds), keys, values, [1] * len(kinds))
        return r.WriteRequest(1, 1, 1, 1, CapnpBatchCodec().encode_batch(batch)), is_allowed

    def reserve(self):
        """Unlike the other methods, this one returns the request that the host must process, if it is allowed."""
        model, read, written = self.model, self.keys(0), self.keys(0)
        ranges = [self.range() for _ in range(self.chance.randint(0, 2))]
        request = r.ReserveRequest(1, 1, 1, read[0], written[0], blocks_writes=True, bounds=sum(ranges, ()))
        is_allowed = model.may("write") and model.may("read", *read[1], *written[1])
        if not (is_allowed and all(model.may_range("read", *each) for each in ranges)):
            return request, False
        kept = [
            tuple(key for key, name in zip(*each, strict=True) if model.may("write", name)) for each in (read, written)
        ]
        bounds = sum([each for each in ranges if model.may_range("write", *each)], ())
        return request, attrs.evolve(request, read_keys=kept[0], written_keys=kept[1], bounds=bounds)


KEYED = ("read", "range_snapshot", "scan", "ordered_scan", "poll", "lock", "claim_clients", "write", "reserve")


def outcome(call, *arguments):
    try:
        return call(*arguments)
    except PermissionDenied:
        return False


@pytest.mark.parametrize("partitioning", Partitioning)
def test_a_host_allows_exactly_the_keys_of_the_model(partitioning):
    chance, seen = random.Random(162), set()
    for _ in range(150):
        model = Model(chance)
        principal = Principal.named(Principal("c", tuple(model.parsed)).uris())
        for kind in KEYED * 3:
            request, expected = getattr(Requests(chance, model, partitioning), kind)()
            found = outcome(principal.check_request, request, partitioning.slot_bytes)
            assert found == (request if expected is True else expected), (model.texts, request)
            assert found is request or type(request) not in principal.always_permitted()
            seen.add((type(request), bool(found)))
    keyed = {kind for kind, right in NEEDED.items() if right in (Right.READ, Right.WRITE)} - {r.StatusRequest}
    assert seen == {(kind, is_allowed) for kind in keyed for is_allowed in (False, True)}


def test_the_other_rights_of_certificates_and_access_tokens_follow_the_model():
    copying = ("Archived", "Entries", "Inventory", "Pin", "Pause", "HoldSplits", "Replay", "Fetch", "Fence", "Stage")
    copying = tuple(f"{name}Request" for name in (*copying, "ForceRecover"))
    chance = random.Random(162)
    for _ in range(100):
        model = Model(chance)
        principal, may_copy = Principal("c", tuple(model.parsed)), b"" in model.prefixes("admin")
        for request, roles in TABLE:
            if NEEDED[type(request)] not in (Right.READ, Right.WRITE) or isinstance(request, r.StatusRequest):
                lowest = next(role for role in RANKS if role in roles.split())
                expected = may_copy if type(request).__name__ in copying else model.may(lowest)
                assert bool(outcome(principal.check_request, request, 2)) == expected, (model.texts, request)
        for grantee in (principal, new_token("ada", model.texts, 1)[0]):
            rights = {right for right in Right if outcome(grantee.check, right) is None}
            assert (Right.COPY in rights, Right.ADMINISTER in rights) == (may_copy, model.may("admin"))
            assert not rights & {Right.VOTE, Right.FOLLOW}


@pytest.fixture(scope="module", params=["hash", "range"])
def store(request):
    """A real host with TLS, its CA, and an administrator's router."""
    with (
        testing.cluster(hosts=1, shards=3, partitioning=request.param, tls=True) as cluster,
        open_router(cluster.endpoints, certificates=cluster.certificates, timeout_seconds=60) as admin,
    ):
        yield cluster, Authority(cluster.data_dir / "certificates"), admin


def stored(admin):
    """Return the revision of each key, and whether it expires."""
    with admin.scan() as scan:
        return {item.key: (item.revision, item.ttl_seconds is None) for item in scan.items()}


def check_changes(before, admin, *models):
    now = stored(admin)
    changed = [key for key in KEYS if before.get(key) != now.get(key)]
    assert not changed or all(model.may("write", *changed) for model in models), changed


def router_calls(chance, model, router):
    """Return calls of a router, and whether the model allows each."""
    key, other, prefix, lock = *chance.sample(KEYS, 2), chance.choice(LISTED), chance.choice(LOCKS[:-1])
    reads, writes, lists = model.may("read", key), model.may("write", key), model.may("read", prefix)

    def enter(context):
        with context:
            pass

    def copy(transaction):
        transaction.put(key, transaction.get(other) or b"3", keep_ttl=False)

    def count(transaction):
        transaction.put(key, b"%d" % len(transaction.scan(prefix=prefix)), keep_ttl=False)

    def watch():
        with router.follow(prefix=prefix) as watched:
            next(iter(watched))

    return [
        (lambda: router.get(key), reads),
        (lambda: router.get_many([key, other]), model.may("read", key, other)),
        (lambda: list(router.scan(prefix=prefix)), lists),
        (lambda: router.scan_page(prefix=prefix, reverse=True), lists),
        (lambda: router.count(prefix=prefix), lists),
        (lambda: router.children(prefix), lists),
        (watch, lists),
        (lambda: router.contenders(lock), model.may("read", lock)),
        (lambda: enter(router.lock(lock)), model.may("write", lock)),
        (lambda: router.put(key, b"1"), writes),
        (lambda: router.add(key, 1), writes),
        (lambda: router.keep(key, ttl_seconds=3600), writes),
        (lambda: router.batch([Keep(other, if_absent=True), Put(key, b"2")]), writes and model.may("read", other)),
        (lambda: router.batch([Keep(other, ttl_seconds=3600), Delete(key)]), model.may("write", key, other)),
        (lambda: router.transact(lambda each: each.get_many([key, other])), model.may("read", key, other)),
        (lambda: router.transact(copy), writes and model.may("read", other)),
        (lambda: router.transact(count), writes and lists),
        (lambda: router.delete(key), writes),
    ]


@pytest.mark.slow
def test_a_real_host_follows_the_model(store):
    (cluster, authority, admin), chance = store, random.Random(162)
    for _ in range(25):
        model = Model(chance)
        certificates = authority.issue("guest", model.parsed)
        with open_router(cluster.endpoints, certificates=certificates, timeout_seconds=60) as router:
            for _ in range(4):
                admin.put_many(dict.fromkeys(KEYS, b"0"))
                before = stored(admin)
                for number, (call, is_allowed) in enumerate(router_calls(chance, model, router)):
                    try:
                        call()
                    except (PermissionDenied, Conflict) as error:
                        assert isinstance(error, Conflict) == is_allowed, (model.texts, number, error)  # noqa: PT017
                    else:
                        assert is_allowed, (model.texts, number)
                check_changes(before, admin, model)


def http_calls(chance):
    """Yield a request of each route that names keys: its method, URL and body, and what it reads and writes."""
    for route in (*ROUTES, *UI_ROUTES):
        (key, other), body = chance.sample(KEYS, 2), {}
        if route.touches is Touches.BODY:
            check = chance.choice([{"op": "check", "if_absent": True}, {"op": "keep", "ttl_seconds": 3600}])
            operations = [{"key": other.decode(), **check}, {"op": "delete", "key": key.decode()}]
            body = {"body": json.dumps({"operations": operations}), "Content_Type": "application/json"}
            yield route.method, route.path, body, [other], [key] if check["op"] == "check" else [key, other]
        elif route.touches is not Touches.NOTHING:
            is_list = route.touches in (Touches.PREFIX, Touches.LOCK_PREFIX)
            name = chance.choice(LISTED if is_list else LOCKS if route.touches is Touches.LOCK else KEYS)
            query = [f"{each.name}=3600" for each in route.parameters if each.is_required]
            query += [f"prefix={quote(name)}"] if is_list else ["ttl=0.1&wait=30"] if "Take" in route.summary else []
            # Only the listing asks a host before the response begins.
            query += ["follow=true"] if "watch" in route.path else []
            path = route.path.format(key=quote(name), name=quote(name))
            written = [name] if route.access is Access.WRITE else []
            yield route.method, f"{path}?{'&'.join(dict.fromkeys(query))}", body, [name], written


@pytest.mark.slow
def test_a_real_gateway_follows_the_model_for_certificates_and_access_tokens(store, tmp_path):
    (cluster, authority, admin), chance, file = store, random.Random(162), tmp_path / "tokens.json"
    for number in range(4):
        own = Model(chance)
        if number % 2:
            own.grants, own.parsed = [("write", b"")], [Grant("write")]
        certificates = authority.issue("web", own.parsed, serves=["127.0.0.1"])
        add_token(file, f"first-{number}", "read")
        with ExitStack() as stack:
            port = stack.enter_context(served(Gateway(cluster.endpoints, certificates=certificates, tokens=file))).port
            for attempt in range(4):
                model = Model(chance)
                secret = bearer(add_token(file, f"guest-{number}-{attempt}", *model.texts))
                certified = Caller(port, trusting(certificates, authority.issue("guest", model.parsed)))
                admin.put_many(dict.fromkeys(KEYS, b"0"))
                before = stored(admin)
                for method, url, body, read, written in http_calls(chance):
                    allowed = [
                        each.may("read", *read) and (not written or each.may("write", *written))
                        for each in (model, own)
                    ]
                    if allowed == [True, False] and (url.startswith("/ui/") or read == [LOCKS[-1]]):
                        continue  # Only a host decides, which concedes some locks.
                    for call, headers in ((certified, {}), (Caller(port, trusting(certificates)), secret)):
                        with call.open(method, url, **body, **headers) as response:
                            assert response.status not in (400, 401), (url, response.read())
                            is_denied = response.status == 403
                            if "watch" in url and not is_denied:
                                is_denied = next_event(response).get("status") == 403
                            assert is_denied != all(allowed), (model.texts, own.grants, method, url)
                check_changes(before, admin, model, own)
