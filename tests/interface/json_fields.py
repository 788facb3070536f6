"""Lists the JSON fields that commands and routes print, by running them on a cluster."""

from __future__ import annotations

import io
import json
import urllib.error
import urllib.request
from contextlib import redirect_stderr, redirect_stdout
from unittest import mock

from shardraft.cli import main
from shardraft.deploy.installing.system import System

_CLAIM = ".locks/{{job}}/" + "0" * 32
COMMANDS = (
    f"put {_CLAIM} me --ttl 600", "locks", f"delete {_CLAIM}", "expect 999", "expect 999 --undo",
    "put k v --token", "get k", "scan k", "watch k --follow --limit 1", "delete k --token", "status", "health", "tree",
    "hosts", "shards", "clients", "plan", "level --release", "transfer --shard 1 --to 2", "away 3 --for 1s",
    "away 3 --undo", "drain 3 --undo", "compact", "put d/k v", "backup {folder}/backup",
    "archive {folder}/archive --once", "archive {folder}/archive --check", "history d/k --from {folder}/archive",
    "bench --yes --workloads put --duration 0.05 --keys 10",
    "ls", "ls d/", "du", "keep d/k 600", "add n", "delete d/k", "revert d/k --from {folder}/backup --dry-run",
    "revert d/k --from {folder}/backup --yes", "recover", "member set-address --host 3 --at {third}",
    "plan --off", "member remove --host 3 --shard 1", "health --can-stop 1", "member replace --host 2 --by 3 --shard 1",
    "member add --host 2 --shard 1", "reshape --on", "split 1 --at n",
    "restore {folder}/backup --data-dir {folder}/restored --id 1", "shrink --data-dir {folder}/restored",
    "tokens create shop --file {folder}/tokens --grant read:shop/", "tokens list --file {folder}/tokens",
    "certificates show {folder}/ca/shop", "certificates revoke shop --dir {folder}/ca", "sim --seconds 1",
    "deploy init {folder}/prod --host 127.0.0.1", "deploy update {folder}/prod --renew all",
    "deploy install {folder}/prod/127.0.0.1 --dry-run", "deploy move {folder}/prod 127.0.0.1 127.0.0.2",
    "deploy rebuild {folder}/rebuilt {folder}/prod/127.0.0.2",
    "deploy adopt {folder}/adopted {folder}/ca {folder}/host-1.env",
)  # fmt: skip
PREPARATIONS = ("certificates init --dir {folder}/ca", "certificates client shop --dir {folder}/ca")
_BY_HAND = """
SHARDRAFT_HOST_LISTEN=127.0.0.1:7400
SHARDRAFT_HOST_PEER=1=127.0.0.1:7400
SHARDRAFT_HOST_CERTIFICATES=/etc/shardraft/tls
"""
ROUTES = (
    "PUT /v1/kv/k", "GET /v1/kv", "POST /v1/add/n", "POST /v1/keep/n?ttl=600", "POST /v1/batch", "GET /v1/children",
    "GET /v1/count", "GET /v1/status", "GET /v1/tree", "GET /v1/health", "DELETE /v1/kv/k",
    "POST /v1/locks/l?ttl=600", "GET /v1/locks/l", "PUT /v1/locks/l?fencing={fencing}&ttl=600",
    "DELETE /v1/locks/l?fencing={fencing}",
)  # fmt: skip
BODIES = {"POST /v1/batch": {"operations": [{"op": "put", "key": "b/k", "value": "v"}]}}
GROUPS = ("certificates", "deploy", "member", "tokens")
COUNTS_BY_NAME = ("sim .checked", "sim .faults_by_kind")
"""Objects whose keys depend on the seed."""


def json_names(cluster):
    yield from _fields("ready file ", cluster.ready_info)
    yield from _route_fields(cluster)
    yield from _command_fields(cluster)


def _route_fields(cluster):
    fencing = None
    for route in ROUTES:
        answer = json.loads(fetch(cluster, route.format(fencing=fencing)))
        fencing = answer.get("fencing", fencing)
        yield from _fields(f"{route.partition('?')[0]} ", answer)


def _command_fields(cluster):
    def run(command):
        words = [word.format(folder=cluster.directory, third=cluster.endpoints[2]) for word in command.split()]
        if name_of(command) == "deploy install":
            return _install(words, cluster.directory)
        ran = cluster.shardraft(*words)
        # The exit code of `health` is its verdict, which need not be healthy.
        assert ran.returncode == 0 or (words[0] == "health" and ran.stdout), (command, ran.stderr)
        return ran.stdout.splitlines()

    (cluster.directory / "host-1.env").write_text(_BY_HAND)
    for command in PREPARATIONS:
        run(command)
    for command in COMMANDS:
        for line in run(f"{command} --json"):
            yield from _fields(f"{name_of(command)} ", json.loads(line))


def _install(words, folder):
    """Run the command on a stand-in machine, so that the result does not depend on what this one has installed."""
    paths = {name: folder / name for name in ("config_dir", "data_root", "unit_dir")}
    with (
        mock.patch.multiple(System, has_systemd=lambda _: False, **paths),
        redirect_stdout(io.StringIO()) as output,
        redirect_stderr(io.StringIO()),
    ):
        assert main.run(words) == 0
    return output.getvalue().splitlines()


def name_of(command):
    words = command.split()
    return " ".join(words[: 2 if words[0] in GROUPS else 1])


def _fields(path, value):
    if isinstance(value, dict) and path not in COUNTS_BY_NAME:
        for name, inner in value.items():
            yield (field := f"{path}.{'N' if name.isdecimal() else name}")
            yield from _fields(field, inner)
    elif isinstance(value, list):
        for inner in value:
            yield from _fields(f"{path}[]", inner)


def fetch(cluster, route):
    method, path = route.split()
    request = urllib.request.Request(f"http://{cluster.ready_info['http']}{path}", method=method)
    if route in BODIES:
        request.data = json.dumps(BODIES[route]).encode()
        request.add_header("Content-Type", "application/json")
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as response:
            return response.read().decode()
    except urllib.error.HTTPError as error:
        raise AssertionError(f"{route}: {error.read().decode()}") from error
