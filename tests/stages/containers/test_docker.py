"""Runs docs/deploy/docker.md in the lab, and checks that the image behaves as a container should."""

import re

import pytest

from tests.containers import lab
from tests.containers.lab import awaiting_health, refusal, shell, until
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
    start, use, remove = blocks("deploy/docker.md", "One container")
    start += awaiting_health("docker exec store shardraft health\n")
    assert shell(start + use + remove).split()[-2:] == ["blue", "healthy"]
    assert shell(f"{start}docker exec store shardraft get color\n{remove}").split()[-1] == "blue"


def test_a_bind_mount_must_belong_to_the_images_user():
    start, use, remove = blocks("deploy/docker.md", "One container")
    page = (lab.ROOT / "docs/deploy/docker.md").read_text().replace("/srv/", f"{lab.HOME}/srv/")
    mount, create = re.search(r"A bind mount, such as `(.+?)`[^`]+`sudo (.+?)`", page).groups()
    start = re.sub(r"-v \S+", mount, start)
    shell("mkdir -p srv/store")  # Docker creates a missing directory for root.
    assert "Permission denied" in refusal(start.replace(" -d ", " "))
    start += awaiting_health("docker exec store shardraft health\n")
    shell(f"docker rm store; {create}; {start}{use}{remove}")
    assert shell(f"{start}docker exec store shardraft get color\n{remove}").split()[-1] == "blue"
    assert (lab.HOME / "srv/store/data").is_dir()


def test_client_commands_work_through_any_port_beside_another_store():
    shell(f"{RUN_STORE} --name usual -p 127.0.0.1:7400:7400 shardraft:local")
    shell(f"{RUN_STORE} --name other -p 127.0.0.1:17400:7400 shardraft:local")
    client = "SHARDRAFT_ENDPOINT=localhost:17400 shardraft"
    until(f"{client} health && docker exec usual shardraft health")
    failed = [command for command in CLIENT_COMMANDS if lab.attempt(f"{client} {command}").returncode]
    assert shell("docker exec usual shardraft scan") == ""
    assert "healthy" in until("docker exec usual shardraft health --endpoint other:7400")
    color = shell(f"{client} get color; docker rm -f usual other")
    assert (failed, color.strip()) == ([], "red")


def test_membership_commands_work_through_a_published_port():
    shell(f"{RUN_STORE} --name named -p 127.0.0.1:27400:7400 shardraft:local")
    client = "SHARDRAFT_ENDPOINT=localhost:27400 shardraft"
    until(f"{client} health && docker exec named shardraft health --endpoint named:7400")
    shell(f"{client} member add --host 1")
    refusal(f"{client} member set-address --host 1 --at mistyped:7400 --timeout 3")
    # Only containers can resolve this name.
    shell(f"{client} member set-address --host 1 --at named:7400")
    assert "named:7400" in shell(f"{client} hosts")
    shell(f"{client} put color red; {client} backup named.backup; {client} drain 1 --undo")
    until(f"{client} health")
    shell(f"{client} member set-address --host 1 --at 127.0.0.1:7400")
    assert "127.0.0.1:7400" in shell(f"{client} hosts; docker rm -f named")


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
    start, use, stop = blocks("deploy/docker.md", "Three hosts with Compose")
    export = use.splitlines()[0]
    assert "bluehealthy" in shell(start + awaiting_health(use))
    until(f"{export}; shardraft tree --json | grep learner:7400")
    read = "import urllib.request as http; print(http.urlopen('http://store-2:7480/v1/kv/color').read())"
    assert "blue" in shell(f'{COMPOSE} exec learner python3 -c "{read}"')
    shell(f"{export}; {COMPOSE} stop store-1; shardraft put color red; shardraft backup compose.backup")
    assert shell(f"{stop}{start}{export}; shardraft get color; {stop}").strip() == "red"
