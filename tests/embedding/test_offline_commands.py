"""The offline commands accept the path that is given to ``open_local``, and a store works under ``ulimit -v``."""

import shlex
import subprocess
import sys

import pytest

from shardraft import open_local, testing
from shardraft_router.blocking import open_router

pytestmark = pytest.mark.slow


def python(folder, arguments, before=""):
    command = f"{before}{shlex.quote(sys.executable)} {arguments}"
    return subprocess.run(command, shell=True, cwd=folder, capture_output=True, text=True, timeout=120, check=False)


@pytest.mark.nightly
def test_a_local_store_is_shrunk_verified_and_restored_by_its_path(tmp_path):
    with open_local(tmp_path / "shop") as store:
        store.put("key", b"value")
        target = f"--endpoint {store.host.endpoint} --certificates shop/certificates/admin"
        assert python(tmp_path, f"-m shardraft backup file {target}").returncode == 0
    assert python(tmp_path, "-m shardraft shrink --data-dir shop").returncode == 0
    assert python(tmp_path, "-m shardraft.storage.verify shop").returncode == 0
    assert "shop/host is not empty" in python(tmp_path, "-m shardraft restore file --data-dir shop").stderr
    (tmp_path / "shop" / "host").rename(tmp_path / "damaged")
    for name, flag in (("shop", ""), ("new", "--local")):
        assert f"open_local('{name}')" in python(tmp_path, f"-m shardraft restore file --data-dir {name} {flag}").stdout
        assert (tmp_path / name).stat().st_mode & 0o777 == 0o700
        with open_local(tmp_path / name) as store:
            assert store.get("key") == b"value"


def test_the_backup_of_a_cluster_opens_as_a_local_store_that_leaves_the_cluster_alone(tmp_path):
    items = {b"key/%d" % number: b"saved" for number in range(20)}
    with testing.cluster(hosts=3, shards=4) as cluster, open_router(cluster.endpoints, timeout_seconds=60) as router:
        router.put_many(items)
        assert python(tmp_path, f"-m shardraft backup file --endpoint {cluster.endpoint}").returncode == 0
        assert "open_local('copy')" in python(tmp_path, "-m shardraft restore file --data-dir copy --local").stdout
        for before in (b"saved", b"changed"):
            with open_local(tmp_path / "copy", timeout_seconds=60) as store:
                assert store.get_many(items) == dict.fromkeys(items, before)
                store.put_many(dict.fromkeys(items, b"changed"))
                assert [each.endpoint for each in store.admin.survey()[0].shard_map.hosts] == [store.host.endpoint]
        assert router.get_many(items) == items


def test_a_store_opens_and_shrinks_with_little_address_space(tmp_path):
    program = "import shardraft\nwith shardraft.open_local('shop') as store: store.put('key', b'value')"
    for arguments in (f"-c {shlex.quote(program)}", "-m shardraft shrink --data-dir shop"):
        finished = python(tmp_path, arguments, f"ulimit -v {2 << 20}; ")
        assert finished.returncode == 0, finished.stderr
    assert "quota-lowered" in (tmp_path / "shop" / "host.log").read_text()
