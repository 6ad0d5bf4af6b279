"""Turns bind mounts of local paths into volumes of the project, or into read-only trees.

A deployed mount keeps its place (`places`). For a new one, two questions decide. A writable path
becomes a volume, and the mounts inside it become parts of that volume. A read-only path on a node
stays the live one, and other nodes mirror it. Any other read-only path is copied: as a tree if it
is too large for configs, else by `mount_plan`. Volumes inside a volume or a tree are mounted over
it.

Pure, except for the reads of `LocalMountSources`.
"""

from __future__ import annotations

import posixpath
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from dray.cluster.directories import make_directory_key, make_directory_volume_name
from dray.cluster.mirrors import mount_server_directory
from dray.compose.mounts.local_mounts import LocalMountSources, MountSourceKind
from dray.compose.mounts.mount_plan import (
    ClusterFacts,
    ServiceBindMount,
    find_deployed_source_path,
    has_config_file_name,
    iter_bind_mounts,
    list_parent_directories,
    looks_like_config_file,
)
from dray.compose.mounts.places import DeployedPlaces
from dray.compose.project.rewrites.placeholders import (
    flag_templated_services,
    with_per_replica_volumes,
)
from dray.model import (
    GLOBAL_KINDS,
    BackupPolicy,
    BindOptions,
    LocalDirectory,
    LocalPlace,
    Mount,
    MountKind,
    ProjectSpec,
    ServerDirectory,
    ServiceSpec,
    TmpfsOptions,
    VolumeLoss,
    VolumeOptions,
    VolumeSpec,
)

_UNLISTED_KINDS: Final = (MountSourceKind.FILE, MountSourceKind.OTHER)
_EMPTY_DIRECTORY: Final = TmpfsOptions(mode=0o755)


@dataclass(slots=True)
class ShippedPath:
    """A local path whose files are sent to the nodes.

    Attributes:
        key: That of its volume; empty: it is a read-only tree.
        services: Those that mount it, or a part of it, by name.
        mounts: Those of the path itself, as (service, target).
        parts: The relative paths inside it that are mounted too.
        volumes: Those that are volumes of their own, each with whether it is a file.
        mount_points: Likewise, those at which a container has another mount.
    """

    path: str
    key: str = ""
    is_file: bool = False
    services: dict[str, ServiceSpec] = field(default_factory=dict)
    mounts: set[tuple[str, str]] = field(default_factory=set)
    parts: set[str] = field(default_factory=set)
    volumes: dict[str, bool] = field(default_factory=dict)
    mount_points: dict[str, bool] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class DirectoryPlan:
    """A project with volumes and trees in place of bind mounts; they have no versions yet."""

    project: ProjectSpec
    paths: tuple[ShippedPath, ...] = ()
    server_directories: Mapping[str, ServerDirectory] = field(default_factory=dict)  # by local path


def plan_directories(
    project: ProjectSpec,
    files: LocalMountSources,
    cluster: ClusterFacts,
    excluded: Collection[str] = (),
) -> DirectoryPlan:
    """Return a project's volumes and trees; the `excluded` sources become neither."""
    if not cluster.has_directories:
        return DirectoryPlan(project)
    return _DirectoryPlanner(project, files, cluster, excluded).plan()


class _DirectoryPlanner:
    def __init__(
        self,
        project: ProjectSpec,
        files: LocalMountSources,
        cluster: ClusterFacts,
        excluded: Collection[str],
    ) -> None:
        self._project, self._files, self._cluster = project, files, cluster
        deployed = cluster.deployed_project or ProjectSpec(project.name)
        self._deployed_mounts = {
            (service.name, mount.target): mount
            for service in deployed.services
            for mount in service.task.container.mounts
        }
        self._places = DeployedPlaces(deployed, project, files)
        self._known_names = {*cluster.stored_volumes}
        self._known_names |= {volume.name.partition("{{")[0] for volume in deployed.volumes}
        self._is_replicated = any(volume.copies > 1 for volume in project.volumes)
        self._roots: dict[str, ShippedPath] = {}
        self._trees: dict[str, ShippedPath] = {}
        self._deployed_directories = {d.key: d for d in list_server_directories(deployed)}
        self._server_directories: dict[str, ServerDirectory] = {}
        local = [
            bind for bind in iter_bind_mounts(project) if files.is_local_bind_mount(bind.mount)
        ]
        self._binds = [b for b in local if _is_plain(b.mount) and b.mount.source not in excluded]
        self._on_nodes = _PathSet(
            bind.path
            for bind in iter_bind_mounts(deployed)
            if files.is_local_bind_mount(bind.mount)
        )
        self._written_on_nodes = _PathSet(
            bind.path
            for bind in iter_bind_mounts(deployed)
            if files.is_local_bind_mount(bind.mount) and not bind.mount.read_only
        )
        for bind in local:
            old = self._deployed_mounts.get((bind.service.name, bind.mount.target))
            is_moved = find_deployed_source_path(bind, old, files.project_directory)
            if is_moved or bind.path in cluster.node_paths:
                self._on_nodes.add(bind.path)
                self._written_on_nodes.add(bind.path)

    def plan(self) -> DirectoryPlan:
        self._find_known_roots()
        copied = {bind.path for bind in self._binds if self._prefers_copy(bind)}
        binds = [bind for bind in self._binds if bind.path not in copied]
        wanted = {bind.path for bind in binds if self._is_written(bind)}
        wanted |= {bind.path for bind in binds if self._is_read_in_place(bind, wanted)}
        for path in sorted(wanted):  # parents first
            if self._find_root(path) is None and not self._on_nodes.overlaps(path):
                is_file = self._files.read_source(path).kind is MountSourceKind.FILE
                self._roots[path] = ShippedPath(path, self._make_key(path), is_file)
        self._roots_by_parent: dict[str, list[ShippedPath]] = {}
        for root in self._roots.values():
            for parent in filter(
                lambda p: self._contains(p, root.path), list_parent_directories(root.path)
            ):
                self._roots_by_parent.setdefault(parent, []).append(root)
        replaced = {(b.service.name, b.mount.target): self._convert(b) for b in self._binds}
        roots = [root for _, root in sorted(self._roots.items()) if root.services]
        project = replace(
            self._project,
            services=tuple(_replace_mounts(spec, replaced) for spec in self._project.services),
        )
        return DirectoryPlan(
            self._add_volumes(project, roots),
            (*roots, *self._trees.values()),
            self._server_directories,
        )

    def _find_known_roots(self) -> None:
        """Find the volumes that exist: whatever is mounted around them now, their data stays."""
        for bind in self._binds:
            old = self._deployed_mounts.get((bind.service.name, bind.mount.target))
            # To add `:ro` to a mount is how a user asks for a copy of it.
            is_asked = self._was_shipped(bind) or (old is not None and not old.read_only)
            if bind.mount.read_only and is_asked and self._files.read_source(bind.path).has_content:
                continue
            for path in (*list_parent_directories(bind.path), bind.path):
                keys = [self._make_key(path)]
                # The way from a checkout to `~/data` depends on where the checkout is.
                old_key = old.source if old and old.kind is MountKind.VOLUME else ""
                if path == bind.path and _is_same_outside_path(old_key, keys[0]):
                    keys.insert(0, old_key)
                for key, is_file in ((key, is_file) for key in keys for is_file in (False, True)):
                    name = make_directory_volume_name(self._project.name, key, is_file=is_file)
                    if name in self._known_names and self._may_be(path, is_file=is_file):
                        self._roots.setdefault(path, ShippedPath(path, key, is_file))

    def _may_be(self, path: str, *, is_file: bool) -> bool:
        kind = self._files.read_source(path).kind
        return kind is MountSourceKind.MISSING or is_file == (kind is MountSourceKind.FILE)

    def _prefers_copy(self, bind: ServiceBindMount) -> bool:
        """Return whether a writable file is better a read-only copy, which ties down no service."""
        service = bind.service
        if bind.mount.read_only or not looks_like_config_file(self._files, bind.path):
            return False
        is_mobile = service.replicas_most > 1 or service.mode.kind in GLOBAL_KINDS
        is_mobile |= self._is_replicated or service.dray.volume_loss is VolumeLoss.ACCEPT
        return is_mobile or self._was_copied(bind) or self._cluster.is_tenant

    def _is_written(self, bind: ServiceBindMount) -> bool:
        is_special = self._files.read_source(bind.path).kind is MountSourceKind.OTHER
        return not (bind.mount.read_only or is_special or self._is_missing_file(bind))

    def _is_read_in_place(self, bind: ServiceBindMount, written: Collection[str]) -> bool:
        """Return whether a node's read-only directory needs a volume, since no mirror would do."""
        cluster, kind = self._cluster, self._files.read_source(bind.path).kind
        is_placed = self._was_shipped(bind) or self._find_deployed_directory(bind)
        is_on_node = cluster.is_takeover or cluster.server_node
        if not (bind.mount.read_only and is_on_node) or is_placed or _is_global(bind):
            return False
        if bind.path in cluster.copied_paths or kind in _UNLISTED_KINDS:
            return False
        if kind is MountSourceKind.MISSING:  # the node creates it, for others to fill
            return not (self._stays_empty(bind) or self._is_missing_file(bind))
        inner = (path for path in written if bind.path in list_parent_directories(path))
        return self._is_backed_up(bind) or any(self._contains(bind.path, path) for path in inner)

    def _is_backed_up(self, bind: ServiceBindMount) -> bool:
        policies = (policy for policy in self._project.backups if not policy.is_opt_out)
        return any(policy.volume == bind.mount.source for policy in policies)

    def _is_missing_file(self, bind: ServiceBindMount) -> bool:
        """Return whether an empty directory would take the place of files that a service reads."""
        if self._files.read_source(bind.path).kind is not MountSourceKind.MISSING:
            return False
        if not bind.mount.read_only:
            return self._was_copied(bind)
        return self._was_shipped(bind) or has_config_file_name(bind.mount)

    def _find_deployed_directory(self, bind: ServiceBindMount) -> ServerDirectory | None:
        """Return the server's directory that a local path stands for in the deployed project."""
        key = self._make_key(bind.path)
        old = self._deployed_mounts.get((bind.service.name, bind.mount.target))
        if old and old.server_directory and _is_same_outside_path(old.server_directory.key, key):
            return old.server_directory
        return self._deployed_directories.get(key)

    def _choose_server_directory(self, bind: ServiceBindMount) -> ServerDirectory | None:
        """Return the server's directory that a read-only mount shows; None: it gets a copy."""
        cluster = self._cluster
        if bind.path in cluster.copied_paths:
            return None
        if bind.path not in cluster.moved_paths:
            if self._was_copied(bind) or self._stays_empty(bind):
                return None  # its containers stay
            if deployed := self._find_deployed_directory(bind):
                return deployed
        if not cluster.server_node or not self._can_be_mirrored(bind):
            return None
        key = self._make_key(bind.path)
        path = posixpath.join(cluster.server_path or self._files.project_directory, key)
        return ServerDirectory(cluster.server_node, posixpath.normpath(path), key)

    def _can_be_mirrored(self, bind: ServiceBindMount) -> bool:
        read = self._files.read_source
        if read(bind.path).kind in (MountSourceKind.MISSING, MountSourceKind.OTHER):
            return False
        if any(policy.volume == bind.mount.source for policy in self._project.backups):
            return False
        points = (posixpath.join(bind.path, name) for name, _ in self._list_mount_points(bind))
        return all(read(path).kind is not MountSourceKind.MISSING for path in points)

    def _was_copied(self, bind: ServiceBindMount) -> bool:
        return self._places.find(*bind) is LocalPlace.COPY

    def _stays_empty(self, bind: ServiceBindMount) -> bool:
        """Return whether a directory was deployed without files, and still has none."""
        was_empty = self._places.find(*bind) is LocalPlace.EMPTY
        return was_empty and not self._files.read_source(bind.path).has_content

    def _was_shipped(self, bind: ServiceBindMount) -> bool:
        """Return whether a path is deployed as read-only files that any node can get."""
        return self._places.find(*bind) in (LocalPlace.COPY, LocalPlace.SERVER)

    def _make_key(self, path: str) -> str:
        return make_directory_key(path, self._files.project_directory)

    def _contains(self, parent: str, path: str) -> bool:
        """Return whether a path is a part of a directory above it, and not behind a link."""
        between = (item for item in (*list_parent_directories(path), path) if item > parent)
        return not any(map(self._files.is_link, between))

    def _find_root(self, path: str) -> ShippedPath | None:
        above = reversed((*list_parent_directories(path), path))
        root = next((self._roots[item] for item in above if item in self._roots), None)
        return root if root is not None and self._contains(root.path, path) else None

    def _convert(self, bind: ServiceBindMount) -> list[Mount]:
        """Return the mounts that take the place of one."""
        mount, source = bind.mount, self._files.read_source(bind.path)
        nested = self._roots_by_parent.get(bind.path, [])
        is_small_file = source.kind is MountSourceKind.FILE and source.files is not None
        stays_copy = self._was_copied(bind) and bind.path not in self._cluster.moved_paths
        if bind.path in self._on_nodes or (is_small_file and stays_copy):
            return [mount]
        if (shipped := self._find_root(bind.path)) is not None:
            part = posixpath.relpath(bind.path, shipped.path)
            shipped.parts |= {part} - {"."}
            first = _mount_volume(shipped, bind, mount.target, part)
        elif not mount.read_only or self._written_on_nodes.overlaps(bind.path):
            return [mount]
        elif not nested and (directory := self._choose_server_directory(bind)):
            self._server_directories[bind.path] = directory
            return [mount_server_directory(directory, mount)]
        elif source.kind is MountSourceKind.MISSING and not nested:
            empty = Mount(MountKind.TMPFS, "", mount.target, True, tmpfs=_EMPTY_DIRECTORY)
            return [mount if self._is_missing_file(bind) else empty]  # `mount_plan` refuses it
        elif nested or self._needs_tree(bind):
            is_file = source.kind is MountSourceKind.FILE
            shipped = self._trees.setdefault(bind.path, ShippedPath(bind.path, "", is_file))
            shipped.services[bind.service.name] = bind.service
            shipped.mounts.add((bind.service.name, mount.target))
            shipped.mount_points.update(self._list_mount_points(bind))
            first = Mount(MountKind.TMPFS, "", mount.target, True)
        else:
            return [mount]
        return [first, *self._mount_nested(bind, shipped, nested)]

    def _needs_tree(self, bind: ServiceBindMount) -> bool:
        """Return whether configs cannot stand in for a read-only source."""
        source = self._files.read_source(bind.path)
        if source.files is None:
            return source.kind is not MountSourceKind.OTHER
        old = self._deployed_mounts.get((bind.service.name, bind.mount.target))
        if old is not None and old.kind is MountKind.TMPFS:
            return bool(old.files_digest)  # its containers stay
        return not source.has_only_files and not self._cluster.is_only_this_host

    def _list_mount_points(self, bind: ServiceBindMount) -> Iterator[tuple[str, bool]]:
        """Yield the other mounts inside one: the engine cannot create them in a read-only tree."""
        container, top = bind.service.task.container, f"{bind.mount.target.rstrip('/')}/"
        targets = {file.target: True for file in (*container.configs, *container.secrets)}
        for mount in container.mounts:
            if self._files.is_local_bind_mount(mount):
                kind = self._files.read_source(mount.source).kind
                targets[mount.target] = kind is MountSourceKind.FILE
            elif mount.kind is not MountKind.BIND:
                targets[mount.target] = False
        for target, is_file in targets.items():
            if (normal := posixpath.normpath(target)).startswith(top) and normal != top:
                yield normal.removeprefix(top), is_file

    def _mount_nested(
        self, bind: ServiceBindMount, outer: ShippedPath, roots: list[ShippedPath]
    ) -> Iterator[Mount]:
        targets = {posixpath.normpath(m.target) for m in bind.service.task.container.mounts}
        top = posixpath.normpath(bind.mount.target)
        for root in roots:
            outer.volumes[posixpath.relpath(root.path, outer.path)] = root.is_file
            target = posixpath.join(top, posixpath.relpath(root.path, bind.path))
            covering = (path for path in (*list_parent_directories(target), target) if path > top)
            if targets.isdisjoint(covering):
                yield _mount_volume(root, bind, target, ".")

    def _add_volumes(self, project: ProjectSpec, roots: list[ShippedPath]) -> ProjectSpec:
        if not roots:
            return project
        volumes = tuple(
            VolumeSpec(
                root.key,
                make_directory_volume_name(project.name, root.key, is_file=root.is_file),
                local=LocalDirectory(is_file=root.is_file),
            )
            for root in roots
        )
        volumes = with_per_replica_volumes(replace(project, volumes=volumes)).volumes
        policies: dict[str, BackupPolicy] = {}
        for policy in project.backups:
            root = self._find_root(posixpath.normpath(policy.volume)) if policy.is_bind else None
            key = root.key if root is not None and root.services else policy.volume
            is_part = root is not None and root.path != posixpath.normpath(policy.volume)
            if not (policy.is_opt_out and is_part and key != policy.volume):  # not for all of it
                policies.setdefault(key, replace(policy, volume=key))
        return flag_templated_services(
            replace(
                project,
                volumes=tuple(sorted((*project.volumes, *volumes), key=lambda v: v.key)),
                backups=tuple(policy for _, policy in sorted(policies.items())),
            )
        )


class _PathSet:
    """Paths, and the directories above them."""

    def __init__(self, paths: Iterator[str]) -> None:
        self._paths: set[str] = set()
        self._parents: set[str] = set()
        for path in paths:
            self.add(path)

    def __contains__(self, path: str) -> bool:
        return path in self._paths

    def add(self, path: str) -> None:
        self._paths.add(path)
        self._parents.update(list_parent_directories(path))

    def overlaps(self, path: str) -> bool:
        above = (*list_parent_directories(path), path)
        return path in self._parents or not self._paths.isdisjoint(above)


def _is_plain(mount: Mount) -> bool:
    """Return whether a mount has no option that only a path of the node can have."""
    bind = mount.bind or BindOptions()
    is_default = bind.propagation in ("", "rprivate", "private") and bind.recursive in (
        "",
        "enabled",
    )
    is_text = mount.source.isprintable() and "{{" not in mount.source
    return is_default and is_text and bind.create_host_path


def _is_global(bind: ServiceBindMount) -> bool:
    return bind.service.mode.kind in GLOBAL_KINDS


def list_server_directories(
    project: ProjectSpec | None, services: Collection[str] | None = None
) -> list[ServerDirectory]:
    """Return the servers' directories that some services mount; None: all services."""
    return [
        mount.server_directory
        for service in (project.services if project else ())
        if services is None or service.name in services
        for mount in service.task.container.mounts
        if mount.server_directory is not None
    ]


def _is_same_outside_path(old_key: str, key: str) -> bool:
    is_outside = old_key[:3] == key[:3] == "../"
    tails = sorted(("/" + path.replace("../", "") for path in (old_key, key)), key=len)
    return is_outside and tails[0] != "/" and tails[1].endswith(tails[0])


def _mount_volume(root: ShippedPath, bind: ServiceBindMount, target: str, part: str) -> Mount:
    root.services[bind.service.name] = bind.service
    if part == ".":
        root.mounts.add((bind.service.name, target))
        part = posixpath.basename(root.key) if root.is_file else ""
    selinux = bind.mount.bind.selinux if bind.mount.bind else ""
    return Mount(
        MountKind.VOLUME,
        root.key,
        target,
        bind.mount.read_only,
        bind=BindOptions(selinux=selinux) if selinux else None,
        volume=VolumeOptions(nocopy=True, subpath=part),
    )


def _replace_mounts(
    service: ServiceSpec, replaced: Mapping[tuple[str, str], list[Mount]]
) -> ServiceSpec:
    container = service.task.container
    mounts = tuple(
        new for old in container.mounts for new in replaced.get((service.name, old.target), [old])
    )
    return replace(service, task=replace(service.task, container=replace(container, mounts=mounts)))


def set_mount_versions(project: ProjectSpec, digests: Mapping[tuple[str, str], str]) -> ProjectSpec:
    """Return a project whose mounts have these `files_digest`s, by service and target."""
    replaced = {
        (service.name, mount.target): [replace(mount, files_digest=digest)]
        for service in project.services
        for mount in service.task.container.mounts
        if (digest := digests.get((service.name, mount.target)))
    }
    return replace(project, services=tuple(_replace_mounts(s, replaced) for s in project.services))
