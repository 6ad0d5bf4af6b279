"""Says for each mount of a deployment where its files will be, and why."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Final

from dray.cluster.directories import make_directory_key
from dray.cluster.notices import Notice, NoticeKind
from dray.compose.mounts.local_mounts import LocalMountSources, MountSourceKind
from dray.data.kinds import DataKind, classify_mount
from dray.model import Mount, MountKind, ProjectSpec
from dray.views import DirectoryReport

_PLACES_BY_KIND: Final = {
    DataKind.NAMED_VOLUME: "on the node of its services, because it is a named volume",
    DataKind.EXTERNAL_VOLUME: "on the node that has it, because it is an external volume",
    DataKind.ANONYMOUS_VOLUME: "in a volume of each replica, because it has no source",
    DataKind.HOST_PATH: "at that path on the service's node, because the path is absolute",
    DataKind.SYSTEM_PATH: "at that path on whichever node runs it, because every host has it",
    DataKind.TMPFS: "in memory until the container stops, because it is a tmpfs",
    DataKind.READ_ONLY_FILES: "in that image, because it is an image mount",
}
_DRIVER_PLACE: Final = "where its driver keeps it, because it has a driver or driver options"


def list_mount_notes(
    written: ProjectSpec,
    planned: ProjectSpec,
    files: LocalMountSources,
    locations: Mapping[str, DirectoryReport],
    services: Collection[str],
) -> Iterator[Notice]:
    """Yield a note for each mount of some services.

    Args:
        written: The project as its file has it.
        planned: The same with its local paths resolved.
        locations: Where the volumes of local paths are, by key.
    """
    volumes = {volume.key: volume for volume in planned.volumes}
    results = {(s.name, m.target): m for s in planned.services for m in s.task.container.mounts}
    for service in (service for service in written.services if service.name in services):
        for mount in service.task.container.mounts:
            source, result = mount.source, results.get((service.name, mount.target))
            if not files.is_local_bind_mount(mount):
                kind = classify_mount(mount, volumes.get(source))
                place = _PLACES_BY_KIND.get(kind, _DRIVER_PLACE)
            else:
                source = make_directory_key(source, files.project_directory)
                if result is not None and result.kind is MountKind.VOLUME:
                    location = locations.get(result.source, DirectoryReport())
                    place = _explain_volume(planned.name, source, result, location)
                else:
                    place = _explain_path(files, mount, result)
            subject = f"{service.name}: {source}{':' if source else ''}{mount.target}"
            yield Notice(NoticeKind.MOUNT_PLACE, subject, f"{subject} is {place}")


def _explain_volume(project: str, source: str, mount: Mount, location: DirectoryReport) -> str:
    volume = f"in volume {project}/{mount.source}"
    if location.host_path:
        place = f"{volume}, which is {location.host_path} on {location.node}"
        cause = "it is the server's own"
    else:
        place = f"{volume} on {location.node or 'the node of its services'}"
        cause = "that volume has its data" if location.node else "a service may write to it"
    if source != mount.source:
        cause = f"it is inside {mount.source}"
    return f"{place}, because {cause}"


def _explain_path(files: LocalMountSources, mount: Mount, result: Mount | None) -> str:
    """Explain a local path that is no volume; without `result`, it is a config or a secret."""
    if result is not None and (directory := result.server_directory) is not None:
        return (
            f"{directory.path} on {directory.node}, and a mirror of that on other nodes, because "
            "it is read-only and the server's own"
        )
    if result is not None and result.kind is MountKind.BIND:
        bind = mount.bind
        has_options = bind and (bind.propagation or bind.recursive or not bind.create_host_path)
        cause = "it has `bind` options" if has_options else "that node has its files already"
        return f"{result.source} on the service's node, because {cause}"
    if files.read_source(mount.source).kind is MountSourceKind.MISSING:
        return "an empty directory, because it is read-only and does not exist"
    cause = "it is read-only"
    if not mount.read_only:
        cause = "it looks like configuration, and a volume would tie the service to one node"
    return f"a read-only copy of this checkout on any node, because {cause}"
