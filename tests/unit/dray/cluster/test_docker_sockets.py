"""A container that mounts Docker's socket gets the cluster's, and may do what its file says."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.docker_sockets import Access, ClusterSockets, access_of, with_cluster
from dray.model import BindOptions, Mount, MountKind
from tests.support.builders import a_container

SOCKETS = ClusterSockets("/c/all", "/c/ask")


def bind(source: str, target: str, *, ro: bool = False, propagation: str = "") -> Mount:
    """Return a mount of the node."""
    options = BindOptions(propagation=propagation) if propagation else None
    return Mount(MountKind.BIND, source, target, read_only=ro, bind=options)


SOCKET = bind("/var/run/docker.sock", "/var/run/docker.sock")
ASKING = bind("/run/docker.sock", "/asked.sock", ro=True)
FOLDER = bind("/var/run/", "/host/run", ro=True)


@pytest.mark.parametrize(
    ("mounts", "found"),
    [
        ((SOCKET,), [replace(SOCKET, source="/c/all")]),
        ((ASKING,), [replace(ASKING, source="/c/ask")]),
        ((FOLDER,), [FOLDER, bind("/c/ask", "/host/run/docker.sock", ro=True)]),
        (
            (bind("//var/run/docker.sock", "/a", ro=True), bind("//run", "//b", ro=True)),
            [
                bind("/c/ask", "/a", ro=True),
                bind("//run", "//b", ro=True),
                bind("/c/ask", "/b/docker.sock", ro=True),
            ],
        ),
        (
            (bind("/run", "/var/run"), SOCKET),
            [bind("/run", "/var/run"), replace(SOCKET, source="/c/all")],
        ),
    ],
    ids=["all", "questions", "folder", "two-slashes", "folder-and-socket"],
)
def test_a_docker_socket_mount_is_replaced_by_the_cluster_socket(
    mounts: tuple[Mount, ...], found: list[Mount]
) -> None:
    """In a folder it lies over the engine's; `:ro` gets the one that only answers questions."""
    assert list(with_cluster(mounts, SOCKETS, in_folders=True)) == found
    is_read_only = all(each.read_only for each in mounts)
    assert access_of(replace(a_container(), mounts=mounts)) == Access(is_read_only)


@pytest.mark.parametrize(
    "mount",
    [
        bind("/", "/rootfs", ro=True),
        bind("/var/run", "/var/run", propagation="rshared"),
        Mount(MountKind.VOLUME, "/var/run/docker.sock", "/data"),
        bind("/srv/docker.sock", "/var/run/docker.sock"),
    ],
    ids=["whole-disk", "shared", "volume", "another"],
)
def test_unrelated_mounts_are_unchanged(mount: Mount) -> None:
    """What is mounted below a shared folder would be in the node's own."""
    assert with_cluster((mount,), SOCKETS, in_folders=True) == (mount,)
    assert access_of(replace(a_container(), mounts=(mount,))) is None


def test_a_directory_mount_gets_no_socket_when_in_folders_is_off() -> None:
    """A mount in a folder without the socket would make one there."""
    assert with_cluster((FOLDER,), SOCKETS, in_folders=False) == (FOLDER,)


def test_choosing_the_engine_socket_gives_no_cluster_access() -> None:
    """`x-dray: {docker_socket: engine}`."""
    assert access_of(replace(a_container(), mounts=(SOCKET,), engine_socket=True)) is None
