"""Runs docs/docker.md in the lab, and checks that the image behaves as a container should."""

import pytest

from tests.containers import lab
from tests.containers.lab import refusal, shell, until
from tests.deploy.manual import blocks

RUN_STORE = "docker run -d -e SHARDRAFT_HOST_INSECURE=true"
COMPOSE = "docker compose -f examples/deploy/compose.yaml"
CLIENT_COMMANDS = [
    *("put color red", "add count 1", "keep count 600", "scan", "ls", "du", "export keys.jsonl", "delete color"),
    *("import keys.jsonl", "lock job -- true", "locks", "status", "health", "tree", "hosts", "shards", "clients"),
    *("plan", "level", "reshape", "expect", "compact", "backup store.backup", "recover"),
    *("archive archive --once", "put color green", "revert color --from store.backup --yes"),
]


@pytest.fixture(scope="module", autouse=True)
def _lab():
    with lab.running():
        yield


def test_one_container_keeps_its_data_in_its_volume():
    start, use, remove = blocks("docker.md", "One container")
    assert "healthy" in shell(start + use + remove)
    assert shell(f"{start}docker exec store shardraft get color\n{remove}").split()[-1] == "blue"


def test_client_commands_work_through_any_port_beside_another_store():
    shell(f"{RUN_STORE} --name usual -p 127.0.0.1:7400:7400 shardraft:local")
    shell(f"{RUN_STORE} --name other -p 127.0.0.1:17400:7400 shardraft:local")
    client = "SHARDRAFT_ENDPOINT=localhost:17400 shardraft"
    failed = [command for command in CLIENT_COMMANDS if lab.attempt(f"{client} {command}").returncode]
    assert shell("docker exec usual shardraft scan") == ""
    assert "healthy" in shell("docker exec usual shardraft health --endpoint other:7400")
    color = shell(f"{client} get color; docker rm -f usual other")
    assert (failed, color.strip()) == ([], "red")


@pytest.mark.parametrize(("user", "image"), [("1000680000", "local"), ("1234:1234", "local"), ("10001", "built")])
def test_the_image_runs_under_any_user_with_a_read_only_root(user, image):
    shell(f"{RUN_STORE} --name any --read-only --user {user} -e SHARDRAFT_HOST_HTTP=0.0.0.0:7480 shardraft:{image}")
    assert "Read-only" in refusal("docker exec any touch /tmp/file")
    until("docker exec any shardraft put color blue")
    shell("docker exec any shardraft backup - | docker exec -i any shardraft restore - --data-dir copy")
    assert shell("docker stop any; docker wait any") == "0\n"


def test_a_host_without_tls_needs_the_variable():
    assert "--insecure" in refusal("docker run shardraft:local")


def test_a_container_stops_while_it_starts():
    assert int(shell(f"docker stop $({RUN_STORE} --name early shardraft:local); docker wait early")) in (0, 143)


def test_compose_serves_without_one_host_and_keeps_its_data():
    start, use, stop = blocks("docker.md", "Three hosts with Compose")
    export = use.splitlines()[0]
    assert "bluehealthy" in shell(start + use)
    assert "learner:7400" in shell(f"{export}; shardraft tree --json")
    read = "import urllib.request as http; print(http.urlopen('http://store-2:7480/v1/kv/color').read())"
    assert "blue" in shell(f'{COMPOSE} exec learner python3 -c "{read}"')
    shell(f"{export}; {COMPOSE} stop store-1; shardraft put color red; shardraft backup compose.backup")
    assert shell(f"{stop}{start}{export}; shardraft get color; {stop}").strip() == "red"
