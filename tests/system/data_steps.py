"""The operator's steps that save data and bring it back."""

import json
import re
import shutil
import time
from datetime import UTC, datetime

from shardraft_router.blocking import ShardraftError
from tests.system import keyspace
from tests.system.clock import now, pause, wait_until
from tests.system.cluster import PATIENCE_SECONDS
from tests.system.operating import NotPossible
from tests.system.world import id_of

DATE_ERROR_SECONDS = 1
"""Allows for the conversion between the archiver's clock and the history's."""


def back_up(operator):
    """Return the file, and its contents."""
    cluster, file, began = operator.cluster, operator.new_file("backup"), now()
    (marker := cluster.directory / "backing-up").touch()
    try:
        if operator.random.random() < 0.5:
            cluster.command("backup", file)
        else:
            file.write_bytes(cluster.command("backup", "-").stdout)
    finally:
        marker.unlink()
    checked = cluster.command("backup", "--check", file, accepted_codes=range(5))
    operator.expect_effect(f"the exit code of backup --check {file}", checked.returncode, 0)
    contents = operator.contents_of(file)
    operator.record_snapshot(file.name, contents, began)
    return file, contents


def check_archive(operator):
    """Return the report of ``archive --check``, with each period as two timestamps."""
    report = operator.cluster.query("archive", operator.cluster.archive, "--check", accepted_codes=(0, 1))
    operator.recorder.expect("restores_are_whole", "the problems of the archive", report["problems"], [])
    periods = [
        [datetime.fromisoformat(each[end]).timestamp() for end in ("start", "end")] for each in report["periods"]
    ]
    return report | {"periods": periods}


def replay_archive(operator, periods=None):
    """Write a backup of a random time in the archive. Return the file, and its contents."""
    periods = periods or check_archive(operator)["periods"]
    if not periods:
        raise NotPossible
    file, timestamp = operator.new_file("backup"), operator.random.uniform(*operator.random.choice(periods))
    done = operator.cluster.command("backup", file, "--from", operator.cluster.archive, "--at", _date(timestamp))
    uncertainty = float(re.search(r"uncertainty by the archiver's clock: ([\d.]+) s", done.stderr.decode())[1])
    contents = operator.contents_of(file)
    moment = now() - (time.time() - timestamp)
    as_of, until = moment - uncertainty - DATE_ERROR_SECONDS, moment + DATE_ERROR_SECONDS  # A date is never early.
    operator.record_snapshot(f"the archive at {_date(timestamp)}", contents, as_of, until)
    return file, contents


def _date(timestamp):
    return datetime.fromtimestamp(timestamp, UTC).isoformat()


def rehearse_restore(operator):
    restore(operator, *operator.random.choice([back_up, replay_archive])(operator), {"rehearsal": "host-1"})


def restore(operator, file, contents, identities):
    """Restore a backup on stopped nodes, and compare. ``identities`` names the host that each node becomes."""
    cluster, ticket, found = operator.cluster, [], {}
    peers = [f"--peer={id_of(host)}={cluster.endpoints([node])}" for node, host in identities.items()]
    for node, host in identities.items():
        data = cluster.disk(node) / "data"
        shutil.rmtree(data, ignore_errors=True)
        done = cluster.query("restore", file, "--id", id_of(host), *peers, "--data-dir", data, *ticket)
        ticket = ["--ticket", done["ticket"]]
    for node, host in identities.items():
        cluster.upgrade(node)  # A restored directory has the highest feature level of the command's version.
        cluster.start(node, [*cluster.server_command(node, host), *peers, *cluster.layout])

    def read_back():
        try:
            with cluster.open_router(identities, 30) as router:
                rewrite_accounts(router)
                found.update(operator.contents(router))
        except ShardraftError:
            return False
        return True

    wait_until(read_back, PATIENCE_SECONDS)
    operator.recorder.expect("restores_are_whole", f"the cluster that was restored from {file.name}", found, contents)
    for node in identities:
        cluster.kill(node)


def rewrite_accounts(router):
    """Write each account's value again, which fails if an unfinished transaction still holds one."""
    router.transact(lambda transaction: [transaction.put(*each) for each in transaction.scan(prefix=keyspace.ACCOUNTS)])


def _new_records(operator):
    """Return a prefix and keys for it. It is new, because the writes of a failed step may still be applied."""
    prefix = f"operator/{operator.recorder.unique()}/"
    return prefix, {f"{prefix}{number}": f"välue {number}" for number in range(operator.random.choice([3, 30, 200]))}


def import_and_export(operator):
    (prefix, records), file = _new_records(operator), operator.new_file("jsonl")
    file.write_text("".join(json.dumps({"key": key, "value": value}) + "\n" for key, value in records.items()))
    operator.cluster.command("import", file)
    operator.expect_effect(f"the imported {prefix}", operator.scanned(prefix), records)
    operator.expect_effect(f"the exported {prefix}", operator.exported("--prefix", prefix), records)
    operator.cluster.command("delete", "--prefix", prefix, "--yes")
    operator.expect_effect(f"the deleted {prefix}", operator.scanned(prefix), {})


def revert(operator):
    (prefix, records), router = _new_records(operator), operator.router
    router.put_many({key: value.encode() for key, value in records.items()})
    file, _ = back_up(operator)
    router.delete(f"{prefix}0")
    router.put_many({f"{prefix}1": b"overwritten", f"{prefix}new": b"created"})
    operator.cluster.command("revert", "--prefix", prefix, "--from", file, "--yes")
    operator.expect_effect(f"the reverted {prefix}", operator.scanned(prefix), records)


def undelete(operator):
    (prefix, records), since = _new_records(operator), _date(time.time() - DATE_ERROR_SECONDS)
    operator.router.put_many({key: value.encode() for key, value in records.items()})
    operator.router.delete_prefix(prefix)
    deleted = time.time()
    pause(DATE_ERROR_SECONDS + 2)  # The archiver copies once a second.
    if not any(end > deleted + DATE_ERROR_SECONDS for _, end in check_archive(operator)["periods"]):
        raise NotPossible
    source = ["--from", operator.cluster.archive, "--undelete", "--since", since]
    operator.cluster.command("revert", "--prefix", prefix, *source, "--yes")
    operator.expect_effect(f"the undeleted {prefix}", operator.scanned(prefix), records)


STEPS = [back_up, replay_archive, rehearse_restore, import_and_export, revert, undelete]
