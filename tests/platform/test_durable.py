"""The atomic replacement of a file."""

from __future__ import annotations

import errno
import os
import stat

import pytest

from shardraft.platform.durable import replace_file, replacing


@pytest.mark.parametrize("prefix", [None, ".partial-"])
def test_the_content_is_synced_before_the_rename_and_the_directory_after_it(tmp_path, monkeypatch, prefix):
    (path := tmp_path / "file").write_bytes(b"old")
    syncs = []

    def record(descriptor):
        status = os.fstat(descriptor)
        syncs.append(("directory" if stat.S_ISDIR(status.st_mode) else status.st_size, path.read_bytes()))

    monkeypatch.setattr(os, "fsync", record)
    replace_file(path, b"newer", temporary_prefix=prefix)
    assert syncs == [(5, b"old"), ("directory", b"newer")]
    assert list(tmp_path.iterdir()) == [path]


def test_a_failed_block_leaves_only_the_old_file(tmp_path):
    (path := tmp_path / "file").write_bytes(b"old")
    with pytest.raises(KeyboardInterrupt), replacing(path):
        raise KeyboardInterrupt
    assert [each.read_bytes() for each in tmp_path.iterdir()] == [b"old"]


def test_a_file_is_private_although_a_crash_has_left_a_public_temporary_file(tmp_path):
    (tmp_path / "file.tmp").touch(0o666)
    replace_file(tmp_path / "file", b"secret")
    assert [stat.S_IMODE(each.stat().st_mode) for each in tmp_path.iterdir()] == [0o600]


def test_two_writers_with_a_prefix_do_not_mix_their_contents(tmp_path):
    path = tmp_path / "file"
    with replacing(path, temporary_prefix=".") as first:
        first.write(b"first")
        replace_file(path, b"the second", temporary_prefix=".")
    assert path.read_bytes() == b"first"


def test_an_error_names_the_file_and_not_its_temporary_name(tmp_path):
    with pytest.raises(FileNotFoundError, match=r"missing/file'$"):
        replace_file(tmp_path / "missing" / "file", b"")


@pytest.mark.parametrize("code", [errno.EINVAL, errno.EIO])
def test_only_a_directory_that_does_not_support_syncs_is_excused(tmp_path, monkeypatch, code):
    def fail_for_directories(descriptor):
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "fsync", fail_for_directories)
    if code == errno.EIO:
        with pytest.raises(OSError, match=os.strerror(code)):
            replace_file(tmp_path / "file", b"new")
    else:
        replace_file(tmp_path / "file", b"new")
    assert (tmp_path / "file").read_bytes() == b"new"
