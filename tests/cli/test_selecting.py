"""Commands that are given several hosts, several shards, or a failure domain."""

import json

import pytest

from shardraft.cli.main import run
from shardraft.testing import cluster
from tests.eventually import eventually


@pytest.mark.parametrize(
    "line",
    [
        "member add --host 4 --host 5",
        "member add --at 127.0.0.1:1 --at 127.0.0.1:2",
        "member remove --host 4 --host 5",
        "member remove --shard 1 --shard 2",
        "member replace --host 1 --host 2",
        "member replace --by 4 --by 5",
        "transfer --shard 1 --shard 2",
        "transfer --to 1 --to 2",
        "compact --shard 1 --shard 2",
        "split --at a --at b",
        "restore --id 1 --id 2",
        "host --id 1 --id 2",
        "learner --id 1 --id 2",
        "gateway --near 127.0.0.1:1 --near 127.0.0.1:2",
    ],
)
def test_a_repeated_host_or_shard_is_refused(line, capsys):
    # The surplus arguments keep the command from running if it accepts the repetition.
    assert run([*line.split(), "surplus", "arguments"]) == 2
    assert f"'{line.split()[-2]}': it takes one value" in capsys.readouterr().err


@pytest.mark.slow
def test_several_hosts_and_domains_are_handled_together(capsys):
    with cluster(shards=2) as hosts:

        def command(line):
            code = run([*line.split(), "--endpoint", hosts.endpoint])
            return code, "".join(capsys.readouterr())

        eventually(lambda: command("health --can-stop 2")[0] == 0 and command("hosts")[0] == 0)
        for line, expected_code, text in [
            ("health --can-stop 1 --can-stop 2", 1, "not safe to stop hosts 1, 2"),
            ("health --can-stop 127.0.0.1", 1, "not safe to stop hosts 1"),
            ("health --can-stop 1,3", 1, "not safe to stop hosts 1, 3"),
            ("health --can-stop 1,rack", 1, "no failure domain 'rack'"),
            ("away 1,2 --for 1h", 1, "would have no majority"),
            ("health --can-stop rack", 1, "its domains are '127.0.0.1'"),
            ("health --can-stop 0", 2, "not in the range"),
            ("away 1 2 --for 1h", 1, "would have no majority"),
            ("away 127.0.0.1 --undo", 0, "host 3 is not in maintenance"),
            ("drain 127.0.0.1", 1, "would leave 0 live hosts"),
            ("drain 1 2 --undo", 0, "host 2 was not drained"),
            ("plan", 0, "3 hosts outnumber the 2 shards"),
        ]:
            code, output = command(line)
            assert (code, text in output) == (expected_code, True), output
        eventually(lambda: json.loads(command("hosts --json")[1])["hosts"][0]["busy_percent"] in range(101))
