"""Stores with each service where the files of its local paths are, and looks that up. Pure.

The field does not count as a change of a service, so an unchanged one keeps its older record.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Final

from dray.cluster.directories import make_directory_key
from dray.compose.mounts.local_mounts import LocalMountSources
from dray.model import LocalPath, LocalPlace, Mount, MountKind, ProjectSpec, ServiceSpec

PLACE_NAMES: Final = {  # for users; `dray up --place` takes two of them
    LocalPlace.VOLUME: "volume",
    LocalPlace.SERVER: "server",
    LocalPlace.COPY: "copy",
    LocalPlace.EMPTY: "empty",
    LocalPlace.NODE_PATH: "bind mount",
}


def record_places(
    written: ProjectSpec, planned: ProjectSpec, files: LocalMountSources
) -> ProjectSpec:
    """Return the planned project with the places of the local paths that its file has."""
    keys = _list_keys(written, files)
    services = []
    for service in planned.services:
        paths = {
            target: LocalPath(target, place, keys[service.name, target])
            for target, place in _derive_places(service)
            if (service.name, target) in keys
        }
        services.append(replace(service, local_paths=tuple(paths[t] for t in sorted(paths))))
    return replace(planned, services=tuple(services))


def list_local_paths(service: ServiceSpec) -> tuple[LocalPath, ...]:
    """Return a stored service's local paths.

    An earlier release stored none. Then any mount may have been one, and its key is unknown.
    """
    return service.local_paths or tuple(LocalPath(*entry) for entry in _derive_places(service))


class DeployedPlaces:
    """The places that the deployed project has given to the local paths of a file."""

    def __init__(
        self, deployed: ProjectSpec | None, written: ProjectSpec, files: LocalMountSources
    ) -> None:
        """Index the places by mount and by path."""
        self._keys = _list_keys(written, files)
        self._by_mount: dict[tuple[str, str], LocalPlace] = {}
        self._by_key: dict[str, set[LocalPlace]] = {}
        for service in deployed.services if deployed else ():
            for path in list_local_paths(service):
                mount = (service.name, path.target)
                self._by_mount[mount] = path.place
                self._by_key.setdefault(self._keys.get(mount, path.key), set()).add(path.place)

    def find(self, service: ServiceSpec, mount: Mount) -> LocalPlace | None:
        """Return the place of a local mount; None: it is not decided yet.

        A new read-only mount, as of a renamed service, gets the place that its path has.
        """
        if place := self._by_mount.get((service.name, mount.target)):
            return place
        places = self._by_key.get(self._keys[service.name, mount.target], set())
        return next(iter(places)) if mount.read_only and len(places) == 1 else None


def _list_keys(project: ProjectSpec, files: LocalMountSources) -> Mapping[tuple[str, str], str]:
    """Return the relative path of each local mount, by service and target."""
    return {
        (service.name, mount.target): make_directory_key(mount.source, files.project_directory)
        for service in project.services
        for mount in service.task.container.mounts
        if files.is_local_bind_mount(mount)
    }


def _derive_places(service: ServiceSpec) -> Iterator[tuple[str, LocalPlace]]:
    """Yield each target with the place that its form stands for, as in every release."""
    container = service.task.container
    files = [file.target for file in (*container.configs, *container.secrets)]
    yield from ((target, LocalPlace.COPY) for target in files)
    for mount in container.mounts:
        inside = f"{mount.target.rstrip('/')}/"
        if mount.kind is MountKind.BIND:
            place = LocalPlace.NODE_PATH
        elif mount.kind is not MountKind.TMPFS:
            place = LocalPlace.VOLUME
        elif mount.server_directory is not None:
            place = LocalPlace.SERVER
        elif mount.files_digest or any(target.startswith(inside) for target in files):
            place = LocalPlace.COPY
        else:
            place = LocalPlace.EMPTY
        yield mount.target, place
