"""Files of every kind, and a description of them that shares no code with dray's manifests."""

from __future__ import annotations

import contextlib
import os
import random
import shutil
import stat
import struct
from pathlib import Path

SPARSE_BYTES = 2**40
CAPABILITY = struct.pack("<5I", 0x02000001, 1 << 10, 0, 0, 0)  # cap_net_bind_service=ep
ACL = struct.pack("<I", 2) + b"".join(
    struct.pack("<HHi", *entry)
    for entry in ((1, 7, -1), (2, 5, 1234), (4, 5, -1), (16, 5, -1), (32, 0, -1))
)


def fill(root: Path) -> None:
    """Create what a file system can store."""
    for name in ("ledger", "März", os.fsdecode(b"\xff\xfe"), "a\nb", "x" * 255, "setuid", "-"):
        (root / name).write_bytes(os.fsencode(name) * 300)
    (root / "empty").touch()
    (root / "shared").mkdir()
    (root / "shared/before-acl").touch()
    for name, target in (("up", "../etc/hostname"), ("absolute", "/etc"), ("long", "ü/" * 900)):
        (root / name).symlink_to(target)
    os.mkfifo(root / "fifo")
    os.mknod(root / "socket", stat.S_IFSOCK | 0o777)
    os.mknod(root / "null", stat.S_IFCHR | 0o666, os.makedev(1, 3))
    os.mknod(root / "block", stat.S_IFBLK, os.makedev(4000, 70000))
    for name in ("ledger", "up", "fifo", "x" * 255):
        os.link(root / name, root / "shared" / name, follow_symlinks=False)
    with (root / "sparse").open("wb") as file:
        for offset in (5000, 2**33):
            file.seek(offset)
            file.write(b"data" * 20_000)
        file.truncate(SPARSE_BYTES)
    for path in (root, root / "setuid", root / "up"):
        os.chown(path, 3_000_000_000, 999, follow_symlinks=False)
    (root / "setuid").chmod(0o6755)
    os.setxattr(root / "setuid", "security.capability", CAPABILITY)
    os.setxattr(root / "ledger", "user.a=b%3D", b"\0\xff\n")
    os.setxattr(root / "ledger", "user.empty", b"")
    os.setxattr(root / "up", "trusted.note", b"link", follow_symlinks=False)
    for path in (root, root / "shared"):
        os.setxattr(path, "system.posix_acl_access", ACL)
        os.setxattr(path, "system.posix_acl_default", ACL)
    root.chmod(0o3750)
    os.utime(root / "empty", ns=(0, -1_500_000_001))
    os.utime(root / "up", ns=(0, 9_000_000_000_123_456_789), follow_symlinks=False)


def fill_deep(root: Path) -> None:
    """Create a path that is longer than PATH_MAX."""
    parent = os.open(root, os.O_RDONLY)
    for _ in range(20):
        os.mkdir("d" * 250, dir_fd=parent)
        above, parent = parent, os.open("d" * 250, os.O_RDONLY, dir_fd=parent)
        os.close(above)
    os.symlink("bottom", "link", dir_fd=parent)
    os.close(parent)


def describe(root: Path) -> dict[str, object]:
    """Return all that is stored about each path."""
    described = {}
    for directory, directories, files, descriptor in os.fwalk(root):
        for name in (".", *directories, *files):
            path = f"/proc/self/fd/{descriptor}/{name}"
            status = os.lstat(path)
            content: object = os.readlink(path) if stat.S_ISLNK(status.st_mode) else None
            if stat.S_ISREG(status.st_mode):
                with open(path, "rb") as file:
                    parts = [os.pread(file.fileno(), 200_000, at) for at in (0, 2**33 - 9)]
                content = (status.st_size, parts, status.st_blocks < 2_000)
            xattrs = {
                xattr: os.getxattr(path, xattr, follow_symlinks=False)
                for xattr in os.listxattr(path, follow_symlinks=False)
            }
            described[f"{directory.removeprefix(str(root))}/{name}"] = (
                *(status.st_mode, status.st_uid, status.st_gid, status.st_mtime_ns),
                stat.S_ISDIR(status.st_mode) or status.st_nlink,  # btrfs counts no subdirectories
                *(status.st_rdev, xattrs, content),
            )
    return described


def change_randomly(data: Path, rng: random.Random) -> None:
    """Make one change among a few names, so that changes collide."""

    def choose() -> Path:
        return data.joinpath(*rng.choices("abc", k=rng.randint(1, 3)))

    path, action = choose(), rng.randrange(10)
    with contextlib.suppress(OSError):
        if action < 3:
            with open(os.open(path, os.O_RDWR | os.O_CREAT), "r+b") as file:
                file.seek(rng.randrange(100_000))
                file.write(rng.randbytes(rng.randrange(50_000)))
            return
        (
            path.mkdir,
            lambda: shutil.rmtree(path) if path.is_dir() else path.unlink(),
            lambda: path.rename(choose()),
            lambda: os.link(path, choose(), follow_symlinks=False),
            lambda: path.symlink_to("missing/target"),
            lambda: [os.truncate(path, size) for size in rng.choices(range(150_000), k=2)],
            lambda: os.setxattr(path, "user.note", rng.randbytes(4)),
        )[action - 3]()
