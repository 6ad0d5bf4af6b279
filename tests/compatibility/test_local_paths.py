"""The local paths that earlier releases have deployed keep their place, from any checkout."""

from __future__ import annotations

import base64
import json
import posixpath
from dataclasses import replace
from pathlib import Path

import pytest

from dray.cluster.directories import is_directory_key
from dray.compose.mounts.directory_plan import plan_directories
from dray.compose.mounts.local_mounts import (
    LocalFile,
    LocalMountSources,
    MountSource,
    MountSourceKind,
)
from dray.compose.mounts.mount_plan import ClusterFacts, plan_mounts
from dray.data.kinds import DataKind, classify_mount
from dray.model import Mount, MountKind, ServiceRecord, StoreRevision
from dray.scheduler.store.core.codec import decode
from dray.scheduler.store.core.records import ProjectRecord
from dray.scheduler.store.interface import Item

RELEASES = sorted(file.parent for file in Path(__file__).parent.glob("format_*/stored.json"))
CHECKOUT = "/srv"  # the recorded bind mounts are below it
CALLERS = {
    "laptop": {},
    "node": {"local_node_identifiers": ("host1", "id"), "server_node": "host1"},
    "only node": {
        "local_node_identifiers": ("host1", "id"),
        "server_node": "host1",
        "has_one_node": True,
    },
}


def read_projects(release):
    """Return the projects of a recording, with their services."""
    records = {}
    for key, value in json.loads((release / "stored.json").read_text())["store"]:
        name = base64.b64decode(key).decode()
        decoded = decode(Item(name, base64.b64decode(value), StoreRevision(5), StoreRevision(2)))
        records[name] = decoded and decoded[1]
    services = [record for record in records.values() if isinstance(record, ServiceRecord)]
    newest = {(r.project, r.spec.name): r.spec for r in sorted(services, key=lambda r: r.revision)}
    return [
        replace(r.spec, services=tuple(s for (p, _), s in newest.items() if p == r.spec.name))
        for r in records.values()
        if isinstance(r, ProjectRecord)
    ]


def restore_source(mount):
    """Return the path that a file has written for a stored mount; empty: it was no local one."""
    if mount.kind is MountKind.VOLUME and is_directory_key(mount.source):
        return posixpath.normpath(f"{CHECKOUT}/{mount.source}")
    if mount.files_digest or mount.server_directory:
        return CHECKOUT + mount.target
    is_local = classify_mount(mount) is DataKind.HOST_PATH and mount.source.startswith(CHECKOUT)
    return mount.source if is_local else ""


def map_mounts(project, convert):
    """Return a project with other mounts."""
    services = []
    for service in project.services:
        container = service.task.container
        container = replace(container, mounts=tuple(map(convert, container.mounts)))
        services.append(replace(service, task=replace(service.task, container=container)))
    return replace(project, services=tuple(services))


@pytest.mark.parametrize("caller", CALLERS)
@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_an_unchanged_file_gives_the_recorded_mounts(release, is_large, caller):
    """Another mount would replace the containers, and another volume would lack their files."""

    def read(path):
        file = LocalFile(b"a", 0o444)
        if path.endswith(".ini"):
            return MountSource(MountSourceKind.FILE, {"": file})
        files = None if is_large else {"a": file}
        return MountSource(MountSourceKind.DIRECTORY, files, has_only_files=False)

    def restore(mount):
        source = restore_source(mount)
        is_converted = source and mount.kind is not MountKind.BIND
        return (
            Mount(MountKind.BIND, source, mount.target, mount.read_only) if is_converted else mount
        )

    def drop_version(mount):
        return replace(mount, files_digest="")

    count = 0
    for deployed in read_projects(release):
        mounts = [mount for spec in deployed.services for mount in spec.task.container.mounts]
        count += sum(bool(restore_source(mount)) for mount in mounts)
        named = tuple(volume for volume in deployed.volumes if not volume.local)
        written = replace(map_mounts(deployed, restore), volumes=named)
        files = LocalMountSources(CHECKOUT, read)
        facts = ClusterFacts(deployed, has_directories=True, **CALLERS[caller])
        planned = plan_directories(written, files, facts).project
        planned, expected = (map_mounts(item, drop_version) for item in (planned, deployed))
        assert planned.services == expected.services
        assert {v.name for v in planned.volumes} == {v.name for v in deployed.volumes}
        rest = plan_mounts(planned, {"services": {}}, files, facts)
        assert (rest.copied_mounts, rest.refusals) == (set(), [])
    assert count or release.name == "format_1"  # its sample has no bind mount
