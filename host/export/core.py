"""Decides how a Compose project finds its data on a former node. Pure."""

from __future__ import annotations

import posixpath
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.cluster.directories import (
    is_directory_key,
    make_directory_key,
    make_directory_volume_name,
)
from dray.cluster.docker_sockets import reaches_docker
from dray.compose.mounts.mount_plan import has_config_file_name
from dray.model import (
    Mount,
    MountKind,
    NetworkMode,
    ProjectSpec,
    ServiceSpec,
    StringMap,
    is_everywhere,
    is_in_engine,
)
from dray.names import format_default_hostname

_REPLICA_ENDING: Final = ".replica"  # `dray leave` adds it to the name and the key of a replica


@dataclass(frozen=True, slots=True)
class LeftVolume:
    """A Docker volume that a project had in the cluster.

    Attributes:
        key: Its key under `volumes:`, its local path, or the key of an anonymous volume.
        directory: Where its files are; empty: not on this host's disks.
    """

    name: str
    project: str
    key: str
    directory: str = ""
    used_unix_s: float = 0.0

    @property
    def is_replica(self) -> bool:
        """Whether it is the last snapshot that this host received of another node's volume."""
        return self.name.endswith(_REPLICA_ENDING) and self.key.endswith(_REPLICA_ENDING)

    @property
    def source(self) -> str:
        """The mount whose data it has; see `name_source`."""
        return name_source(self.key.removesuffix(_REPLICA_ENDING) if self.is_replica else self.key)

    @property
    def is_file(self) -> bool:
        """Whether it stands for a single file."""
        return self.name.startswith(
            make_directory_volume_name(self.project, self.source, is_file=True)
        )

    @property
    def data_path(self) -> str:
        """The directory or file that containers have seen."""
        file = posixpath.join(self.directory, posixpath.basename(self.source))
        return file if self.is_file else self.directory


def name_source(key: str) -> str:
    """Return a name that all copies of a volume share: "pgdata", "./uploads" or "db:/data"."""
    anonymous = parse_anonymous_key(key)
    return f"{anonymous.service}:{anonymous.container_path}" if anonymous else key


def _is_within(path: str, parent: str) -> bool:
    """Return whether a normalized path is `parent` or below it."""
    return f"{path}/".startswith(f"{parent.rstrip('/')}/")


@dataclass(slots=True)
class ExportPlan:
    """What Compose needs in order to find a project's data.

    Attributes:
        paths: The volumes of local paths, by absolute path.
        read_only_paths: Those of them that no service writes to.
        override: A Compose file with the volumes, secrets and host names that the others lack.
        notes: One line for each mount that needs no copy.
        problems: One line for each mount whose current data may not be on this host.
    """

    paths: dict[str, LeftVolume] = field(default_factory=dict)
    read_only_paths: set[str] = field(default_factory=set)
    override: dict[str, Any] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)

    def get_service_override(self, service: str) -> dict[str, Any]:
        """Return a service's part of `override`, to add to it."""
        entry: dict[str, Any] = self.override.setdefault("services", {}).setdefault(service, {})
        return entry


def plan_export(
    project: ProjectSpec,
    directory: str,
    local_mounts: Sequence[Mount],
    volumes: Iterable[LeftVolume],
    *,
    existing_names: Collection[str],
    nodes_by_source: Mapping[str, str],
) -> ExportPlan:
    """Match a project's mounts with its volumes on this host.

    Args:
        local_mounts: The project's bind mounts of local paths.
        existing_names: The declared volumes that Docker has, whoever created them.
        nodes_by_source: The other nodes that had current data when this one left.
    """
    plan = ExportPlan()
    # A node has a replica only while another has the volume, so a copy beside it is older.
    ranked = sorted(volumes, key=lambda volume: (volume.is_replica, volume.used_unix_s))
    unused = {volume.source: volume for volume in ranked}
    problems = {
        source: "this host has only a replica, which may lack the last writes"
        for source, volume in unused.items()
        if volume.is_replica
    }
    missing = _add_named_volumes(plan, project, unused, existing_names)
    missing += _add_local_paths(plan, directory, local_mounts, unused)
    for service in project.services:
        _add_anonymous_volumes(plan, service, unused)
    problems |= dict.fromkeys(missing, "this host has no volume for it")
    problems |= {
        source: f"its current data is on {node}" for source, node in nodes_by_source.items()
    }
    plan.problems = [f"{source}: {text}" for source, text in sorted(problems.items())]
    plan.notes += (
        f"{source}: not exported, because no active service can mount it; it is in {volume.name}"
        for source, volume in sorted(unused.items())
    )
    return plan


def index_hostnames(names_by_slot: StringMap) -> dict[str, str]:
    """Return an import's host names by service, given "SERVICE.SLOT"; the first slot's wins."""
    return {slot.rpartition(".")[0]: name for slot, name in reversed(names_by_slot)}


def add_hostnames(
    plan: ExportPlan, project: ProjectSpec, declared: Collection[str], recorded: Mapping[str, str]
) -> None:
    """Keep the host names of the services with data: RabbitMQ, for one, stores it under that name.

    Args:
        declared: The services of the Compose files.
        recorded: The names that differ from the default, by service.
    """
    owners = set()
    for service in project.services:
        task, override = service.task, plan.override.get("services", {}).get(service.name, {})
        if "volumes" in override or any(map(_may_have_data, task.container.mounts)):
            is_guest = task.network_mode is NetworkMode.SERVICE  # it has the other's name
            owners.add(task.network_mode_target if is_guest else service.name)
    for service in project.services:
        name, container = service.name, service.task.container
        has_own_name = service.task.network_mode in (NetworkMode.CLUSTER, NetworkMode.NONE)
        has_own_name &= container.security.uts_mode != "host"
        # Compose does not expand a placeholder. With Docker's socket, the name is the id.
        is_open = (
            "{{" in container.hostname if container.hostname else not reaches_docker(container)
        )
        if not (name in owners and name in declared and has_own_name and is_open):
            continue
        if service.mode.replicas > 1:
            plan.notes.append(f"warning: {name}: Compose cannot give replicas their host names")
        elif name in recorded or not container.hostname:
            hostname = recorded.get(name) or format_default_hostname(name, 1)
            plan.get_service_override(name)["hostname"] = hostname
            plan.notes.append(f"{name}: keeps its host name {hostname}")


def _may_have_data(mount: Mount) -> bool:
    is_path = mount.kind is MountKind.BIND and not is_everywhere(posixpath.normpath(mount.source))
    return not mount.read_only and (is_path or mount.kind is MountKind.VOLUME)


def _add_named_volumes(
    plan: ExportPlan,
    project: ProjectSpec,
    unused: dict[str, LeftVolume],
    existing_names: Collection[str],
) -> list[str]:
    """Take the named volumes out of `unused`, and return the keys of those that are missing."""
    mounted = {mount.source for spec in project.services for mount in spec.task.container.mounts}
    missing = []
    for spec in project.volumes:
        if spec.key not in mounted:
            continue
        # After an export, the override file declares volumes under other keys.
        source = next((item.source for item in unused.values() if item.name == spec.name), spec.key)
        volume = unused.pop(source, None)
        is_renamed = volume is not None and volume.name != spec.name
        if volume and is_renamed and (volume.is_replica or spec.name not in existing_names):
            plan.override.setdefault("volumes", {})[spec.key] = {"name": volume.name}
            plan.notes.append(f"{spec.key}: Compose uses the volume {volume.name}")
        elif spec.name in existing_names:
            plan.notes.append(f"{source}: Compose uses the volume {spec.name}")
        elif is_in_engine(spec.driver or "local", spec.driver_opts):
            missing.append(spec.key)
    return missing


def _add_local_paths(
    plan: ExportPlan, directory: str, mounts: Sequence[Mount], unused: dict[str, LeftVolume]
) -> list[str]:
    """Take the volumes of local paths out of `unused`, and return the writable paths without one.

    A key comes from the cluster, so it selects only a path that the project's files mount.
    """
    paths = {mount: posixpath.normpath(mount.source) for mount in mounts}
    for key in sorted(filter(is_directory_key, unused)):
        root = _locate_key(key, directory, set(paths.values()))
        users = [mount for mount, path in paths.items() if _is_within(path, root)]
        is_allowed = _is_within(root, directory) or root in paths.values()
        if users and is_allowed and unused[key].directory:
            plan.paths[root] = unused.pop(key)
            if all(mount.read_only for mount in users):
                plan.read_only_paths.add(root)
    return [
        make_directory_key(path, directory)
        for mount, path in paths.items()
        if not (mount.read_only or has_config_file_name(mount))  # dray may have mounted copies
        and not any(_is_within(path, root) for root in plan.paths)
    ]


def _locate_key(key: str, directory: str, mounted: Collection[str]) -> str:
    """Return the absolute path of a key. The key of `~/data` depends on where a checkout is."""
    path = posixpath.normpath(posixpath.join(directory, key))
    if path in mounted or not key.startswith("../"):
        return path
    tail = f"/{key.replace('../', '')}"
    outside = [item for item in mounted if item.endswith(tail) and not _is_within(item, directory)]
    return outside[0] if len(outside) == 1 else path


def _add_anonymous_volumes(
    plan: ExportPlan, service: ServiceSpec, unused: dict[str, LeftVolume]
) -> None:
    """Take a service's anonymous volumes out of `unused`, and mount them by name."""
    if service.mode.replicas > 1:  # the replicas would share one volume
        return
    covered = {
        posixpath.normpath(mount.target)
        for mount in service.task.container.mounts
        if mount.source or mount.kind is not MountKind.VOLUME
    }
    for source in sorted(unused):
        owner, _, target = source.partition(":")
        if owner != service.name or not target or target in covered:
            continue
        name = unused.pop(source).name
        mount = {"type": "volume", "source": name, "target": target.replace("$", "$$")}
        plan.get_service_override(service.name).setdefault("volumes", []).append(mount)
        plan.override.setdefault("volumes", {})[name] = {"name": name, "external": True}
        plan.notes.append(f"{source}: Compose uses the volume {name}")
