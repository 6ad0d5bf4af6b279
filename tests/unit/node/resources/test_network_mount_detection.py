"""Which of a machine's mounts are network file systems, as the kernel lists them."""

from __future__ import annotations

import pytest

from dray.node.resources.core.mounts import MOUNTS_MAX, parse_network_mounts

ROOT = "22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw"


def found(*lines: str) -> dict[str, str]:
    """Return the exports by path."""
    return {
        each.path: each.export for each in parse_network_mounts("\n".join((ROOT, *lines)) + "\n")
    }


@pytest.mark.parametrize(
    ("kind", "source", "export"),
    [
        ("nfs4", "files:/srv", "nfs4 files:/srv"),
        ("nfs", "10.0.0.1:/srv/", "nfs 10.0.0.1:/srv"),
        ("cifs", "//files/srv", "cifs //files/srv"),
        ("ceph", "10.0.0.1:6789,10.0.0.2:6789:/", "ceph 10.0.0.1:6789,10.0.0.2:6789:"),
        ("lustre", "10.0.0.1@tcp:/fs", "lustre 10.0.0.1@tcp:/fs"),
        ("fuse.juicefs", "JuiceFS:shop", "fuse.juicefs JuiceFS:shop"),
        ("fuse.glusterfs", "localhost:/gv0", "fuse.glusterfs localhost:/gv0"),
        ("nfs4", "localhost:/srv", None),
        ("nfs4", "127.0.0.1:/srv", None),
        ("nfs4", "[::1]:/srv", None),
        ("cifs", "//localhost/srv", None),
        ("fuse.sshfs", "root@localhost:/srv", None),
        ("fuse.rclone", "remote:srv", None),
        ("ext4", "/dev/sdb1", None),
        ("nfsd", "nfsd", None),
    ],
)
def test_a_network_mount_is_identified_by_its_source(
    kind: str, source: str, export: str | None
) -> None:
    """A server that each machine calls its own is not the same one; other types tell too little."""
    line = f"30 22 0:50 / /srv rw,relatime shared:2 master:3 - {kind} {source} rw,vers=4.2"
    assert found(line) == ({} if export is None else {"/srv": export})


def test_export_subdirectories_and_spaces_in_paths_are_parsed() -> None:
    """A bind mount of a folder of it is that folder."""
    lines = (
        "30 22 0:50 / /srv rw - nfs4 files:/srv rw",
        "31 22 0:50 /shop /opt/my\\040shop rw - nfs4 files:/srv rw",
    )
    assert found(*lines) == {"/srv": "nfs4 files:/srv", "/opt/my shop": "nfs4 files:/srv/shop"}


def test_local_submounts_are_listed_and_shadowed_mounts_are_not() -> None:
    """What is mounted over a path hides everything below it."""
    nfs = "30 22 0:50 / /srv/files rw - nfs4 files:/srv rw"
    disk = "31 30 8:17 / /srv/files/fast rw - ext4 /dev/sdb1 rw"
    assert found(nfs, disk) == {"/srv/files": "nfs4 files:/srv", "/srv/files/fast": ""}
    assert found(nfs, disk, "32 22 8:33 / /srv rw - ext4 /dev/sdc1 rw") == {}
    assert found(nfs, disk, "33 30 8:33 / /srv/files rw - ext4 /dev/sdc1 rw") == {}


def test_a_mount_with_too_many_submounts_counts_as_local() -> None:
    """One that has too much below it counts as local, whole."""
    many = [f"{n} 30 8:{n} / /a/{n} rw - ext4 /dev/sdb{n} rw" for n in range(100, 100 + MOUNTS_MAX)]
    first, other = ("30 22 0:50 / /a rw - nfs4 a:/ rw", "31 22 0:51 / /b rw - nfs4 b:/srv rw")
    assert found(first, *many, other) == {"/b": "nfs4 b:/srv"}


def test_a_malformed_mount_list_gives_no_mounts() -> None:
    """A short line, and a list without a root."""
    assert parse_network_mounts("") == ()
    assert parse_network_mounts("30 22 0:50 - nfs4 files:/srv rw\n") == ()


def test_an_unchanged_mount_list_is_parsed_once() -> None:
    """A machine with thousands of mounts is looked at every few seconds."""
    text = f"{ROOT}\n30 22 0:50 / /srv rw - nfs4 files:/srv rw\n"
    assert parse_network_mounts(text) is parse_network_mounts(str(text.encode(), "ascii"))
