"""Small file systems for one test: a tmpfs, or ext4 on an image file whose blocks can be deallocated.

They need root. If they cannot be created, the test is skipped.
"""

from __future__ import annotations

import ctypes
import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

BLOCK_BYTES = 4096
KEEP_SIZE_AND_PUNCH_HOLE = 3
"""The mode flags for fallocate(2), which Python does not expose."""


def system(*words: object) -> str:
    """Run a system command and return its output. Skips the test if the command is missing or fails."""
    try:
        return subprocess.run(list(map(str, words)), check=True, capture_output=True, text=True).stdout.strip()
    except FileNotFoundError:
        pytest.skip(f"{words[0]} is not installed")
    except subprocess.CalledProcessError as error:
        pytest.skip(f"{words[0]} fails, which needs root and mounts: {error.stderr.strip()}")


class Disk:
    """A file system that is mounted at ``path``."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._ballast = path / "ballast"

    def fill(self, leave_megabytes: int = 0) -> None:
        """Fill the disk with a ballast file, leaving ``leave_megabytes`` free."""
        status = os.statvfs(self.path)
        with self._ballast.open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, status.f_bavail * status.f_frsize - (leave_megabytes << 20))

    def free_space(self) -> None:
        self._ballast.unlink()

    def grow(self, megabytes: int) -> None:
        """Enlarge a tmpfs, as an operator enlarges a volume."""
        status = os.statvfs(self.path)
        system("mount", "-o", f"remount,size={status.f_blocks * status.f_frsize + (megabytes << 20)}", self.path)


class BlockDisk(Disk):
    """An ext4 file system whose blocks are stored in ``image``, a file on a backing disk."""

    def __init__(self, path: Path, image: Path, device: str) -> None:
        super().__init__(path)
        self.image = image
        self.device = device

    def mount(self) -> None:
        system("mount", self.device, self.path)

    def mount_again(self) -> None:
        """Remount the file system, which drops its cached state as a reboot does."""
        system("umount", self.path)
        self.mount()

    def blocks(self, file: Path) -> list[int]:
        """Return the physical block numbers of a file, in file order."""
        extents = re.findall(r"^ *\d+: +\d+\.\. *\d+: +(\d+)\.\. *(\d+):", system("filefrag", "-v", file), re.MULTILINE)
        return [block for first, last in extents for block in range(int(first), int(last) + 1)]

    def free_blocks(self) -> list[int]:
        """Return the numbers of the unallocated blocks."""
        groups = re.findall(r"^  Free blocks: (.+)$", system("dumpe2fs", self.device), re.MULTILINE)
        extents = re.findall(r"(\d+)(?:-(\d+))?", " ".join(groups))
        return [block for first, last in extents for block in range(int(first), int(last or first) + 1)]

    def punch_holes(self, blocks: list[int]) -> None:
        """Punch holes in the image at these blocks, so that writing them needs free space on the backing disk."""
        with self.image.open("r+b") as image:
            for block in blocks:
                extent = ctypes.c_long(block * BLOCK_BYTES), ctypes.c_long(BLOCK_BYTES)
                assert ctypes.CDLL(None).fallocate(image.fileno(), KEEP_SIZE_AND_PUNCH_HOLE, *extent) == 0


@contextmanager
def small_disk(path: Path, megabytes: int) -> Iterator[Disk]:
    """Mount a tmpfs of the given size."""
    path.mkdir()
    system("mount", "-t", "tmpfs", "-o", f"size={megabytes}m", "tmpfs", path)
    try:
        yield Disk(path)
    finally:
        system("umount", path)


@contextmanager
def block_disk(below: Disk, megabytes: int, *options: str) -> Iterator[BlockDisk]:
    """Mount an ext4 file system whose image is stored on the disk ``below``. ``options`` are passed to mkfs."""
    image, path = below.path / "image", below.path / "mounted"
    path.mkdir()
    with image.open("wb") as file:
        file.truncate(megabytes << 20)
    made_at_once = "lazy_itable_init=0,lazy_journal_init=0,nodiscard"
    system("mkfs.ext4", "-q", "-b", BLOCK_BYTES, "-E", made_at_once, *options, image)
    with image.open("r+b") as file:
        for offset in range(0, megabytes << 20, 1 << 20):  # Allocate every block on the backing disk.
            content = file.read(1 << 20)
            file.seek(offset)
            file.write(content)
    disk = BlockDisk(path, image, system("losetup", "--find", "--show", image))
    try:
        disk.mount()
        yield disk
    finally:
        subprocess.run(["umount", path], check=False, capture_output=True)
        system("losetup", "--detach", disk.device)
