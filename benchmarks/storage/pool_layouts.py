"""Builds variants of a storage pool, each of which removes or changes one layer."""

from __future__ import annotations

import contextlib
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

_BTRFS: Final = "mkfs.btrfs -q -K -m single"
# Zeroing its tables would turn parts of the file back into unwritten extents.
_EXT4: Final = "mkfs.ext4 -q -E nodiscard,lazy_itable_init=1,lazy_journal_init=1"


@dataclass(frozen=True, slots=True)
class Layout:
    """A file system in a preallocated file. The defaults are those of a pool that has been in use.

    Attributes:
        is_written: The file is filled first, so that no write changes the outer file system's
            extents. btrfs reuses its blocks, so a pool gets there by itself.
        inside: The layout that holds the file, and is the baseline; empty: the disk's file system.
    """

    mkfs: str = _BTRFS
    options: str = "noatime,nodiscard"
    is_written: bool = True
    is_direct: bool = True
    has_snapshots: bool = True
    inside: str = ""

    @property
    def is_btrfs(self) -> bool:
        """Whether it has subvolumes."""
        return self.mkfs.startswith("mkfs.btrfs")


LAYOUTS: Final = {
    "ext4_in_file": Layout(_EXT4, "noatime,noinit_itable", has_snapshots=False),
    "written": Layout(),
    "no_snapshots": Layout(has_snapshots=False),
    "nodatacow": Layout(options="noatime,nodiscard,nodatacow"),
    "no_direct_io": Layout(is_direct=False),
    "nodes_of_4k": Layout(f"{_BTRFS} -n 4096"),
    "duplicate_metadata": Layout("mkfs.btrfs -q -K -m dup"),
    "new_on_journal": Layout(is_written=False, inside="ext4_in_file"),
    "written_on_journal": Layout(inside="ext4_in_file"),
}


def run(*command: object) -> str:
    """Run a program, and return its output."""
    arguments = list(map(str, command))
    return subprocess.run(arguments, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


@contextlib.contextmanager
def mount_layout(layout: Layout, mount_point: Path, size_mib: int) -> Iterator[None]:
    """Create a file beside the mount point, and keep it mounted."""
    file = mount_point.with_suffix(".img")
    run("fallocate", "--length", f"{size_mib}MiB", file)
    if layout.is_written:
        flags = ("oflag=direct", "conv=notrunc,fsync", "status=none")
        run("dd", "if=/dev/zero", f"of={file}", "bs=1M", f"count={size_mib}", *flags)
    direct = f"--direct-io={'on' if layout.is_direct else 'off'}"
    device = run("losetup", "--find", "--show", "--sector-size=4096", direct, file)
    try:
        run(*layout.mkfs.split(), device)
        run("mount", "--mkdir", "-o", layout.options, device, mount_point)
    finally:
        run("losetup", "--detach", device)  # takes effect with the unmount
    try:
        yield
    finally:
        run("umount", mount_point)
