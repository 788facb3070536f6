"""The commands that use a cluster, each run as a subprocess against a real cluster."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
from pathlib import Path

import pytest

from tests.dev_cluster import SHARDRAFT, DevCluster
from tests.eventually import eventually

pytestmark = pytest.mark.slow

BINARY = bytes(range(256))


def out(ran: subprocess.CompletedProcess[bytes]) -> str:
    assert ran.returncode == 0, ran.stderr.decode()
    return ran.stdout.decode()


def refused(ran: subprocess.CompletedProcess[bytes], code: int) -> str:
    """Check that a command failed with exit code ``code`` and a single error line, and return that line."""
    assert (ran.returncode, ran.stdout) == (code, b"")
    line = ran.stderr.decode()
    assert line.startswith("error: ")
    assert line.count("\n") == 1
    return line


def revision_of(ran: subprocess.CompletedProcess[bytes]) -> int:
    word, number = out(ran).split()
    assert word == "revision"
    return int(number)


def test_get_returns_a_put_value_until_it_is_deleted(cluster: DevCluster) -> None:
    revision_of(cluster.shardraft("put", "life/a", "hello, wörld"))
    assert out(cluster.shardraft("get", "life/a")) == "hello, wörld\n"
    assert out(cluster.shardraft("delete", "life/a")).startswith("deleted at revision ")
    assert "no such key: life/a" in refused(cluster.shardraft("get", "life/a"), 1)
    assert out(cluster.shardraft("delete", "life/a")) == "no such key\n"


def test_compare_and_set_by_revision_and_by_absence(cluster: DevCluster) -> None:
    first = revision_of(cluster.shardraft("put", "cas/a", "1", "--if-absent"))
    refused(cluster.shardraft("put", "cas/a", "2", "--if-absent"), 1)
    second = revision_of(cluster.shardraft("put", "cas/a", "2", "--if-revision", str(first)))
    assert second > first
    refused(cluster.shardraft("put", "cas/a", "3", "--if-revision", str(first)), 1)
    refused(cluster.shardraft("delete", "cas/a", "--if-revision", str(first)), 1)
    assert out(cluster.shardraft("get", "cas/a")) == "2\n"


def test_binary_values_round_trip_through_files_and_pipes(cluster: DevCluster, tmp_path: Path) -> None:
    source, copy = tmp_path / "source", tmp_path / "copy"
    source.write_bytes(BINARY)
    out(cluster.shardraft("put", "bin/file", "--file", str(source)))
    out(cluster.shardraft("get", "bin/file", "--file", str(copy)))
    assert copy.read_bytes() == BINARY
    out(cluster.shardraft("put", "bin/pipe", "--file", "-", stdin=BINARY))
    assert cluster.shardraft("get", "bin/pipe", "--file", "-").stdout == BINARY


def test_non_ascii_arguments_keep_their_bytes_in_an_ascii_locale(cluster: DevCluster, tmp_path: Path) -> None:
    ascii_only = cluster.environment | {"LC_ALL": "C", "PYTHONCOERCECLOCALE": "0", "PYTHONUTF8": "0"}

    def run(*arguments: str | bytes) -> str:
        return out(subprocess.run([*SHARDRAFT, *arguments], env=ascii_only, capture_output=True, check=False))

    source = os.fsencode(tmp_path) + b"/\xff\xc3\xb6"
    Path(os.fsdecode(source)).write_bytes(b"file")
    assert json.loads(run("put", "ascii/ö".encode(), "wörld".encode(), "--json"))["key"] == "ascii/ö"
    run("put", b"ascii/\xff", "--file", source)
    run("import", str(tmp_path), "--prefix", "ascii/ä/".encode())
    assert json.loads(run("get", "ascii/ö".encode(), "--json"))["value"] == "wörld"
    assert run("status")
    assert out(cluster.shardraft("scan", "ascii/")) == "ascii/ä/\\xffö\tfile\nascii/ö\twörld\nascii/\\xff\tfile\n"


def test_a_successful_write_exits_with_0_even_if_printing_fails(cluster: DevCluster) -> None:
    for arguments in (["put", "full/a", "1"], ["put", "full/a", "1", "--json"], ["delete", "full/a"]):
        with open("/dev/full", "wb") as full:
            command = [*SHARDRAFT, *arguments]
            ran = subprocess.run(command, env=cluster.environment, stdout=full, stderr=subprocess.PIPE, check=False)
        assert ran.returncode == 0, ran.stderr
        assert ran.stderr.startswith(
            b"the operation succeeded, but writing to standard output failed (No space left on device): "
        )


def test_get_refuses_to_print_a_binary_value_as_text(cluster: DevCluster) -> None:
    out(cluster.shardraft("put", "bin/raw", "--file", "-", stdin=b"\xff\xfe"))
    assert "use --file PATH, --file - or --base64" in refused(cluster.shardraft("get", "bin/raw"), 1)


def test_keys_and_values_in_base64(cluster: DevCluster) -> None:
    out(cluster.shardraft("put", "--base64", "/wA=", "/v8="))
    assert out(cluster.shardraft("get", "--base64", "/wA=")) == "/v8=\n"
    record = json.loads(out(cluster.shardraft("get", "--base64", "/wA=", "--json")))
    assert (record["key_base64"], record["value_base64"]) == ("/wA=", "/v8=")


def test_a_stale_read_is_served_by_a_learner_and_reports_it(cluster: DevCluster) -> None:
    revision = revision_of(cluster.shardraft("put", "stale/a", "1"))

    def arrived() -> bool:
        record = json.loads(cluster.shardraft("get", "stale/a", "--stale", "--json").stdout)
        learners = [(each["endpoint"], each["tier"]) for each in cluster.ready_info["learners"]]
        return (record["served_by"], record["tier"]) in learners and record["revision"] == revision

    eventually(arrived)


def test_json_of_an_absent_key_has_no_value(cluster: DevCluster) -> None:
    ran = cluster.shardraft("get", "absent", "--json")
    record = json.loads(ran.stdout)
    assert ran.returncode == 1
    assert "value" not in record
    assert record["revision"] is None


def test_a_scan_lists_in_order_within_bounds(cluster: DevCluster) -> None:
    for name in ("b", "a", "c", "d"):
        out(cluster.shardraft("put", f"scan/{name}", name.upper()))
    assert out(cluster.shardraft("scan", "scan/")) == "scan/a\tA\nscan/b\tB\nscan/c\tC\nscan/d\tD\n"
    assert out(cluster.shardraft("scan", "scan/", "--keys-only", "--limit", "2")) == "scan/a\nscan/b\n"
    bounded = cluster.shardraft("scan", "scan/", "--start", "scan/b", "--end", "scan/d", "--keys-only")
    assert out(bounded) == "scan/b\nscan/c\n"
    assert out(cluster.shardraft("scan", "scan/", "--reverse", "--limit", "2")) == "scan/d\tD\nscan/c\tC\n"
    assert out(cluster.shardraft("scan", "scan/", "--count", "--start", "scan/b")) == "3\n"
    assert json.loads(out(cluster.shardraft("scan", "scan/", "--count", "--json", "--max-age", "0"))) == {"count": 4}
    assert cluster.shardraft("scan", "--count", "--limit", "1").returncode == 2
    unordered = out(cluster.shardraft("scan", "scan/", "--unordered", "--keys-only"))
    assert sorted(unordered.split()) == ["scan/a", "scan/b", "scan/c", "scan/d"]


def test_a_scan_escapes_unprintable_characters(cluster: DevCluster) -> None:
    out(cluster.shardraft("put", "lines/a", "--file", "-", stdin=b"1\n2\t\x1b\xff"))
    assert out(cluster.shardraft("scan", "lines/")) == "lines/a\t1\\n2\\t\\x1b\\xff\n"
    (line,) = out(cluster.shardraft("scan", "lines/", "--json")).splitlines()
    assert json.loads(line).items() >= {"key": "lines/a", "value_base64": "MQoyCRv/"}.items()


def test_export_then_import_then_export_gives_the_same_bytes(cluster: DevCluster, tmp_path: Path) -> None:
    tree = tmp_path / "tree"
    (tree / "deep").mkdir(parents=True)
    (tree / "deep" / "binary").write_bytes(BINARY)
    (tree / "empty").write_bytes(b"")
    for number in range(300):
        (tree / f"text-{number}").write_text(f"number {number}\nwörld\u2028")
    assert "written 302 keys" in out(cluster.shardraft("import", str(tree), "--prefix", "tree/"))
    assert cluster.shardraft("get", "tree/deep/binary", "--file", "-").stdout == BINARY
    first, second = tmp_path / "first", tmp_path / "second"
    out(cluster.shardraft("export", str(first), "--prefix", "tree/"))
    assert first.read_bytes().count(b"\n") == 302
    for line in first.read_bytes().splitlines()[:3]:
        out(cluster.shardraft("delete", json.loads(line)["key"]))
    assert "written 302 keys" in out(cluster.shardraft("import", str(first)))
    out(cluster.shardraft("export", str(second), "--prefix", "tree/"))
    assert second.read_bytes() == first.read_bytes()
    assert cluster.shardraft("export", "--prefix", "tree/").stdout == first.read_bytes()


def test_an_import_from_a_pipe_reports_written_and_failed_records(cluster: DevCluster, tmp_path: Path) -> None:
    large = json.dumps({"key": "part/large", "value": "x" * (1 << 20 | 1)}).encode()
    lines = b"\n".join([b'{"key": "part/a", "value": "1"}', large, b'{"key_base64": "cGFydC9i", "value": "2"}'])
    failed = tmp_path / "failed"
    ran = cluster.shardraft("import", "-", "--failed", str(failed), stdin=lines)
    assert ran.returncode == 2
    assert "written 2 keys" in ran.stdout.decode()
    said = ran.stderr.decode()
    assert "not written: part/large: " in said
    assert "error: incomplete import: 2 written, 1 not written, 0 unknown" in said
    assert json.loads(failed.read_text())["key"] == "part/large"
    assert out(cluster.shardraft("scan", "part/")) == "part/a\t1\npart/b\t2\n"


def test_an_import_reports_the_line_number_of_an_invalid_record(cluster: DevCluster) -> None:
    ran = cluster.shardraft("import", "-", stdin=b'{"key": "bad/a", "value": "1"}\nnonsense\n')
    assert ran.returncode == 2
    assert "not written: line 2: not JSON" in ran.stderr.decode()


def test_the_status_names_every_leader_and_every_learner(cluster: DevCluster) -> None:
    value = json.loads(out(cluster.shardraft("status", "--json")))
    assert [host["id"] for host in value["hosts"]] == [1, 2, 3]
    assert [shard["shard"] for shard in value["shards"]] == [1, 2, 3, 4]
    assert all(shard["leader"] in (1, 2, 3) and shard["term"] >= 1 for shard in value["shards"])
    assert [(learner["id"], learner["tier"]) for learner in value["learners"]] == [(101, 1), (201, 2)]
    assert value["unreachable"] == []
    shown = out(cluster.shardraft("status"))
    assert {"leader", "term", "commit", "learner", "tier"} <= set(shown.split())


@pytest.mark.parametrize("key", ["", "k" * 481])
def test_a_key_of_an_impossible_length_is_a_usage_error(cluster: DevCluster, key: str) -> None:
    refused(cluster.shardraft("put", key, "v"), 2)


def test_a_value_that_is_too_large_is_a_usage_error(cluster: DevCluster) -> None:
    refused(cluster.shardraft("put", "large", "--file", "-", stdin=bytes(1 << 20 | 1)), 2)


@pytest.mark.parametrize("arguments", [("get", "k"), ("put", "k", "v"), ("scan",), ("export",)])
def test_an_unreachable_cluster_gives_exit_code_3(arguments: tuple[str, ...]) -> None:
    ran = subprocess.run(
        [*SHARDRAFT, *arguments, "--endpoint", "127.0.0.1:1", "--timeout", "0.5"],
        capture_output=True,
        timeout=30,
        check=False,
    )
    refused(ran, 3)


def test_the_status_lists_unreachable_endpoints() -> None:
    ran = subprocess.run(
        [*SHARDRAFT, "status", "--json", "--endpoint", "127.0.0.1:1", "--timeout", "0.5"],
        capture_output=True,
        timeout=30,
        check=False,
    )
    assert ran.returncode == 3
    assert json.loads(ran.stdout)["unreachable"][0]["endpoint"] == "127.0.0.1:1"


def test_a_scan_exits_quietly_when_its_output_pipe_is_closed(cluster: DevCluster, tmp_path: Path) -> None:
    for number in range(300):
        (tmp_path / str(number)).write_bytes(b"x" * 2000)
    out(cluster.shardraft("import", str(tmp_path), "--prefix", "pipe/"))
    command = f"{' '.join(SHARDRAFT)} scan pipe/ | head -n 1"
    ran = subprocess.run(
        ["bash", "-o", "pipefail", "-c", command], capture_output=True, env=cluster.environment, timeout=60, check=False
    )
    assert (ran.returncode, ran.stderr) == (0, b"")
    assert ran.stdout.count(b"\n") == 1


def test_an_interrupted_import_prints_its_record_counts_in_one_line(cluster: DevCluster) -> None:
    command = [*SHARDRAFT, "import", "-"]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=cluster.environment
    ) as process:
        assert process.stdin is not None
        assert process.stderr is not None
        for number in range(2000):
            process.stdin.write(b'{"key": "interrupted/%d", "value": "1"}\n' % number)
        process.stdin.flush()
        eventually(lambda: bool(out(cluster.shardraft("scan", "interrupted/", "--limit", "1"))))
        process.send_signal(signal.SIGINT)
        said = process.stderr.read().decode()
        assert process.wait(30) == 130
    assert re.fullmatch(r"error: interrupted: \d+ written, 0 not written, \d+ unknown; importing again is safe\n", said)


def test_add_scan_and_delete_with_a_prefix(cluster):
    assert out(cluster.shardraft("add", "hits/a")) == "1\n"
    assert json.loads(out(cluster.shardraft("add", "hits/a", "-3", "--json"))) == {"key": "hits/a", "total": -2}
    assert out(cluster.shardraft("scan", "--prefix", "hits/")) == "hits/a\t-2\n"
    assert "every key" in refused(cluster.shardraft("delete", "--prefix", ""), 2)
    terminal, other_end = os.openpty()
    for answer, code in ((b"n\n", 1), (b"y\n", 0)):
        os.write(terminal, answer)
        command = [*SHARDRAFT, "delete", "--prefix", "hits/"]
        ran = subprocess.run(command, stdin=other_end, env=cluster.environment, capture_output=True)
        assert ran.returncode == code
    os.close(terminal)
    os.close(other_end)
    assert ran.stdout.strip() == b"deleted 1 key"


def test_lock_passes_on_the_options_after_the_first_word_of_its_command(cluster):
    assert out(cluster.shardraft("lock", "--ttl", "9", "job", "--wait=9", "echo", "--ttl", "0")) == "--ttl 0\n"
    assert out(cluster.shardraft("lock", "job", "echo", "--", "--ttl", "--")) == "-- --ttl --\n"
