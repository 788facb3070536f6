"""Certificates and revocation lists that are mounted alone stay in use, with a warning."""

import shutil
import subprocess
import sys

import pytest

from shardraft.tls import file_mounts
from shardraft.tls.authority import Authority
from shardraft.tls.credentials import Credentials
from shardraft.tls.https_certificate import HttpsCertificate
from tests.tls.mounts import mounted_alone

FILES = ["ca.crt", "tls.crt", "tls.key", "ca.crl"]


def replace(path):
    shutil.copy(path, path.with_suffix(".new"))
    path.with_suffix(".new").replace(path)


@pytest.fixture
def outside(tmp_path):
    Authority.create(tmp_path / "pki", "shardraft", 3650)
    authority = Authority(tmp_path / "pki")
    folder = authority.issue("shop", "write", serves=["127.0.0.1"])
    authority.revoke([1])
    return folder


@pytest.mark.parametrize("name", FILES)
@pytest.mark.linux
def test_a_tls_file_that_is_mounted_alone_only_warns(outside, tmp_path, name):
    inside = shutil.copytree(outside, tmp_path / "inside", ignore=shutil.ignore_patterns(name))
    assert Credentials(outside).warning() == ""
    with mounted_alone({inside / name: outside / name}):
        credentials = Credentials(inside)
        assert f"{inside / name} is mounted alone, so this process would miss" in credentials.warning()
        replace(outside / name)
        credentials.refresh()
        assert credentials.warning().endswith("has missed a replacement: mount the directory instead")
        assert (credentials.fault, credentials.gauges()["certificate_warning"]) == ("", 1)
        assert credentials.revocations.current()


@pytest.mark.linux
def test_an_https_certificate_that_is_mounted_alone_only_warns(outside, tmp_path):
    certificate, key = tmp_path / "chain.pem", tmp_path / "key.pem"
    with mounted_alone({certificate: outside / "tls.crt", key: outside / "tls.key"}):
        https = HttpsCertificate(certificate, key, None)
        assert f"{certificate}, {key} are mounted alone" in https.warning()
        replace(outside / "tls.crt")
        assert https.context()
        assert f"{certificate} is mounted alone, so this process has missed" in https.warning()


def test_the_mount_table_names_the_file_but_not_its_directory(tmp_path, monkeypatch):
    alone, beside = tmp_path / "a b\\c", tmp_path / "beside"
    alone.touch()
    beside.touch()
    points = [tmp_path, f"{tmp_path}/a\\040b\\134c"]
    (tmp_path / "table").write_text("".join(f"7 1 8:1 {beside} {each} rw - ext4 /dev/sda1 rw\n" for each in points))
    monkeypatch.setattr(file_mounts, "_MOUNT_TABLE", tmp_path / "table")
    assert file_mounts.mount_warning("file", alone, beside, tmp_path / "absent").startswith(f"the file {alone} is ")


@pytest.mark.slow
def test_a_real_mount_is_recognized_before_and_after_a_replacement(tmp_path):
    outside, inside = tmp_path / "outside", tmp_path / "in side"
    outside.touch()
    inside.touch()
    container = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" "$1" && shift && exec "$@"', outside, inside]
    if subprocess.run([*container, "true"], capture_output=True, check=False).returncode:
        pytest.skip("only root can mount a file")
    program = (
        "import sys, pathlib; from shardraft.tls.file_mounts import mount_warning\n"
        "outside, inside = map(pathlib.Path, sys.argv[1:])\n"
        "print(mount_warning('file', inside)); outside.unlink(); print(mount_warning('file', inside))"
    )
    before, after = subprocess.check_output([*container, sys.executable, "-c", program, outside, inside]).splitlines()
    assert b"would miss" in before
    assert b"has missed" in after
