"""Reads the local files that services bind-mount, and copies those that the nodes lack."""

from __future__ import annotations

import asyncio
import dataclasses
import os
import stat
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import filterfalse
from typing import TYPE_CHECKING

from dray.addresses import is_loopback
from dray.cluster.directories import PLACEHOLDER_FILE_NAMES, SHARED_WRITE_BITS
from dray.cluster.litter import is_litter
from dray.cluster.notices import Notice, NoticeKind
from dray.compose.mounts.directory_plan import (
    list_server_directories,
    plan_directories,
)
from dray.compose.mounts.generated_files import mount_generated_files
from dray.compose.mounts.imported_files import find_imported_mounts, replace_bind_mounts
from dray.compose.mounts.local_mounts import (
    COPIED_DIRECTORY_BYTES_MAX,
    COPIED_DIRECTORY_FILES_MAX,
    LocalFile,
    LocalMountSources,
    MountSource,
    MountSourceKind,
    make_config_key,
    replace_mounts_with_copies,
)
from dray.compose.mounts.mount_plan import ClusterFacts, iter_bind_mounts, plan_mounts
from dray.compose.mounts.places import PLACE_NAMES, record_places
from dray.convert.wire import CONTENT_BYTES_MAX
from dray.deploy.directories.modes import (
    find_strict_umask,
    find_uniform_mode,
    guess_mode,
    is_mode_unknown,
    is_only_masked,
)
from dray.deploy.directories.owners import settle_copy_owners
from dray.deploy.submission import read_host
from dray.errors import DrayError, UsageError
from dray.files import DiskFiles
from dray.model import LocalPlace
lazy from dray.deploy.directories.checkout import CheckoutDirectories
lazy from dray.deploy.directories.server_directories import check_server_directories
lazy from dray.deploy.home_paths import find_home_mounts
lazy from dray.deploy.mount_notes import list_mount_notes

if TYPE_CHECKING:
    from dray.client import Client
    from dray.compose import Loaded, Problem
    from dray.deploy.options import DeployOptions, DeployOutput
    from dray.model import ProjectSpec
    from dray.views import Node


_COPY_MODE_BITS = 0o555  # a copy is never writable
_SUBDIRECTORIES_MAX = 1000  # that are walked below one mounted directory


class _NotCopyableError(Exception):
    """A source cannot be copied; the message completes a sentence that begins with its path."""


class _OutsideLinkError(_NotCopyableError):
    """A directory has a link that leads to no file inside it."""


def read_mount_source(path: str) -> MountSource:
    """Inspect a bind mount's local source, and read its files if they are small enough to copy."""
    try:
        mode = os.stat(path).st_mode
    except FileNotFoundError, NotADirectoryError:
        if os.path.islink(path):
            obstacle = f"is a link to {os.readlink(path)}, which does not exist"
            return MountSource(MountSourceKind.OTHER, not_copyable_reason=obstacle)
        return MountSource(MountSourceKind.MISSING, not_copyable_reason="does not exist")
    except OSError as error:
        return MountSource(
            MountSourceKind.OTHER, not_copyable_reason=f"cannot be read: {error.strerror}"
        )
    if not stat.S_ISREG(mode) and not stat.S_ISDIR(mode):
        return MountSource(
            MountSourceKind.OTHER, not_copyable_reason="is a socket, a pipe or a device"
        )
    kind = MountSourceKind.FILE if stat.S_ISREG(mode) else MountSourceKind.DIRECTORY
    try:
        if kind is MountSourceKind.FILE:
            return MountSource(kind, {"": _read_file(path)})
        if all(name in PLACEHOLDER_FILE_NAMES or is_litter(name) for name in os.listdir(path)):
            kind = MountSourceKind.EMPTY_DIRECTORY
        files = _read_directory(path)
        return MountSource(kind, files, has_only_files=_has_only_files(path))
    except _NotCopyableError as error:
        is_small = isinstance(error, _OutsideLinkError) and _is_copyable_without_links(path)
        return MountSource(kind, not_copyable_reason=str(error), has_outside_links=is_small)
    except OSError as error:
        return MountSource(kind, not_copyable_reason=f"cannot be read: {error.strerror}")


def list_copyable_files(directory: str) -> tuple[str, ...] | None:
    """Return the relative paths of all files below a directory; None if it cannot be copied."""
    try:
        return _list_files(directory)
    except _NotCopyableError, OSError:  # the caller treats the directory as not copyable
        return None


def _read_file(path: str) -> LocalFile:
    try:
        content = DiskFiles().read(path, CONTENT_BYTES_MAX)
    except DrayError:  # raised below
        content = None
    if content is None:
        raise _NotCopyableError("cannot be read")
    if len(content) > CONTENT_BYTES_MAX:
        raise _NotCopyableError(f"is larger than {CONTENT_BYTES_MAX // 1000} kB")
    status = os.stat(path)
    return LocalFile(content, status.st_mode & _COPY_MODE_BITS, status.st_uid, status.st_gid)


def _is_copyable_without_links(directory: str) -> bool:
    try:
        _read_directory(directory, skips_links=True)
    except _NotCopyableError, OSError:  # the caller already has a reason to report
        return False
    return True


def _read_directory(directory: str, *, skips_links: bool = False) -> dict[str, LocalFile]:
    files: dict[str, LocalFile] = {}
    size_bytes = 0
    for name in _list_files(directory, skips_links=skips_links):
        try:
            files[name] = _read_file(os.path.join(directory, name))
        except _NotCopyableError as error:
            raise _NotCopyableError(f"contains {name}, which {error}") from None
        size_bytes += len(files[name].content)
        if size_bytes > COPIED_DIRECTORY_BYTES_MAX:
            raise _NotCopyableError(f"is larger than {COPIED_DIRECTORY_BYTES_MAX // 1_000_000} MB")
    return files


def _has_only_files(directory: str) -> bool:
    for parent, subdirectories, all_names in os.walk(directory):
        subdirectories[:] = filterfalse(is_litter, subdirectories)
        names = list(filterfalse(is_litter, all_names))
        is_empty = parent != directory and not (names or subdirectories)
        if is_empty or any(os.path.islink(os.path.join(parent, name)) for name in names):
            return False
    return True


def _build_reader(
    directory: str, cluster: ClusterFacts, uniform_mode: int, umask: int
) -> Callable[[str], MountSource]:
    """Return how to read mount sources; without real modes, a copy keeps its deployed one."""
    if not (uniform_mode or umask):
        return read_mount_source
    deployed_modes = {
        copy.source: copy.mode
        for service in (cluster.deployed_project.services if cluster.deployed_project else ())
        for copy in (*service.task.container.configs, *service.task.container.secrets)
    }

    def settle_mode(path: str, file: LocalFile) -> LocalFile:
        mode = deployed_modes.get(make_config_key(os.path.normpath(path), directory))
        if is_mode_unknown(file.mode, uniform_mode & _COPY_MODE_BITS):
            mode = guess_mode(file.mode, file.content) if mode is None else mode
        elif mode is None or not is_only_masked(file.mode, mode, umask):
            return file
        return dataclasses.replace(file, mode=mode)

    def read(path: str) -> MountSource:
        if not (source := read_mount_source(path)).files:
            return source
        files = {n: settle_mode(os.path.join(path, n), file) for n, file in source.files.items()}
        return dataclasses.replace(source, files=files)

    return read


def _list_files(directory: str, *, skips_links: bool = False) -> tuple[str, ...]:
    """List the files below a directory; a link counts if it leads to one of them.

    Any other link would lead elsewhere in a container, and a copy of its target could expose a
    file that was never mounted.
    """
    inside = os.path.join(os.path.realpath(directory), "")
    names: list[str] = []
    pending = [directory]
    for count, parent in enumerate(pending):
        if count > _SUBDIRECTORIES_MAX:
            raise _NotCopyableError(f"has more than {_SUBDIRECTORIES_MAX:,} directories")
        with os.scandir(parent) as entries:
            for entry in (entry for entry in entries if not is_litter(entry.name)):
                name = os.path.relpath(entry.path, directory)
                if entry.is_dir(follow_symlinks=False):
                    pending.append(entry.path)
                elif skips_links and entry.is_symlink():
                    continue
                elif entry.is_file() and os.path.realpath(entry.path).startswith(inside):
                    names.append(name)
                elif entry.is_symlink():
                    raise _OutsideLinkError(
                        f"contains {name}, a link that points to no file inside it"
                    )
                else:
                    raise _NotCopyableError(f"contains {name}, a socket, a pipe or a device")
                if len(names) > COPIED_DIRECTORY_FILES_MAX:
                    raise _NotCopyableError(f"has more than {COPIED_DIRECTORY_FILES_MAX} files")
    return tuple(sorted(names))


async def resolve_local_mounts(
    client: Client,
    output: DeployOutput,
    notices: list[Notice],
    loaded: Loaded,
    deployed: ProjectSpec | None,
    directory: str,
    services: frozenset[str],
    *,
    is_recreated: bool,
    options: DeployOptions,
    kept_sources: Collection[str] = (),
) -> tuple[Loaded, CheckoutDirectories | None]:
    """Return the project with this host's files or with refusals, and the directories to ship.

    Args:
        deployed: The project as the cluster has it.
        is_recreated: All tasks are replaced anyway.
        kept_sources: They do not become volumes of the project.
    """
    written = loaded.project
    files = LocalMountSources(directory, read_mount_source, loaded.local_sources, os.path.islink)
    if not await asyncio.to_thread(_has_local_mounts, written, files):
        _check_requested_places(written, files, options)
        if options.all_notices:
            notices.extend(list_mount_notes(written, written, files, {}, services))
        return loaded, None
    cluster = await fetch_cluster_facts(client, deployed)
    uniform_mode, umask = await asyncio.to_thread(_check_modes, notices, directory, cluster)
    read = _build_reader(directory, cluster, uniform_mode, umask)
    files = LocalMountSources(directory, read, loaded.local_sources, os.path.islink)
    loaded = await asyncio.to_thread(
        _keep_imported_mounts, notices, loaded, files, deployed, services
    )
    cluster = await _add_directory_facts(client, written.name, cluster, options)
    cluster = _add_requested_places(cluster, written, files, options)
    while True:  # until the nodes report nothing that changes the plan
        project = await asyncio.to_thread(
            mount_generated_files, loaded.project, loaded.config, files, cluster, kept_sources
        )
        plan = await asyncio.to_thread(plan_directories, project, files, cluster, kept_sources)
        directories = CheckoutDirectories(
            plan, files, cluster, options, output, None, uniform_mode, umask
        )
        node_paths = await directories.locate(client, services) | cluster.node_paths
        found, notes = await check_server_directories(client, plan, files, cluster, services)
        if (found := dataclasses.replace(found, node_paths=node_paths)) == cluster:
            break
        cluster = found
    notices.extend(notes)
    private = await asyncio.to_thread(find_home_mounts, written, loaded.config, files, cluster)
    if refusals := directories.withhold(private, services):
        return dataclasses.replace(loaded, refusals=refusals), None
    loaded = dataclasses.replace(loaded, project=plan.project)
    loaded = await asyncio.to_thread(
        _apply_mount_plan, notices, loaded, files, cluster, services, private, is_recreated
    )
    if loaded.refusals:
        return loaded, None
    project = loaded.project
    if options.all_notices:
        places = list_mount_notes(written, project, files, directories.locations, services)
        notices.extend(await asyncio.to_thread(lambda: list(places)))
    if plan.paths:
        project = await directories.prepare(client, project, services, loaded.used_files)
        notices.extend(directories.notices)
    project = await asyncio.to_thread(record_places, written, project, files)
    _check_requested_places(project, files, options)
    return dataclasses.replace(loaded, project=project), directories if plan.paths else None


def _has_local_mounts(project: ProjectSpec, files: LocalMountSources) -> bool:
    return any(files.is_local_bind_mount(bind.mount) for bind in iter_bind_mounts(project))


def _check_modes(notices: list[Notice], directory: str, cluster: ClusterFacts) -> tuple[int, int]:
    """Return a checkout's `uniform_mode` and strict umask, and say which modes are ignored."""
    uniform_mode = find_uniform_mode(directory)
    umask = 0 if uniform_mode else find_strict_umask(directory)
    if uniform_mode and not cluster.is_only_this_host:
        notices.extend([Notice(NoticeKind.UNKNOWN_MODES, f"{uniform_mode:o}")])
    elif umask and cluster.deployed_project:
        notices.extend([Notice(NoticeKind.STRICT_UMASK, f"{umask | SHARED_WRITE_BITS:03o}")])
    return uniform_mode, umask


def _keep_imported_mounts(
    notices: list[Notice],
    loaded: Loaded,
    files: LocalMountSources,
    deployed: ProjectSpec | None,
    services: frozenset[str],
) -> Loaded:
    if not (imported := find_imported_mounts(loaded.project, files, deployed)):
        return loaded
    for path in sorted({mount.source for (name, _), mount in imported.items() if name in services}):
        text = f"{path} stays mounted from its node; with `:ro`, it is copied"
        notices.extend([Notice(NoticeKind.IMPORTED_PATH, path, text)])
    return dataclasses.replace(loaded, project=replace_bind_mounts(loaded.project, imported))


def _add_requested_places(
    cluster: ClusterFacts, project: ProjectSpec, files: LocalMountSources, options: DeployOptions
) -> ClusterFacts:
    """Add the read-only paths that a user turns into copies, or into this server's own."""
    read_only = {bind.path for bind in iter_bind_mounts(project) if bind.mount.read_only}
    # `--overwrite` was the earlier way to ask for a copy.
    requested = dict.fromkeys(options.overwrite, PLACE_NAMES[LocalPlace.COPY]) | {**options.places}
    places = {_resolve(files, path): place for path, place in requested.items()}

    def select(place: LocalPlace) -> frozenset[str]:
        return frozenset(path for path in read_only if places.get(path) == PLACE_NAMES[place])

    copied, moved = select(LocalPlace.COPY), select(LocalPlace.SERVER)
    return dataclasses.replace(cluster, copied_paths=copied, moved_paths=moved)


def _check_requested_places(
    planned: ProjectSpec, files: LocalMountSources, options: DeployOptions
) -> None:
    """Refuse a `--place` that has had no effect."""
    stored = [path for service in planned.services for path in service.local_paths]
    for path, place in options.places.items():
        entries = (entry for entry in stored if _resolve(files, entry.key) == _resolve(files, path))
        if {PLACE_NAMES[entry.place] for entry in entries} != {place}:
            raise UsageError(
                f"--place: {path} cannot be switched to `{place}`",
                hint="it must be mounted only with `:ro`, and be no volume or bind mount; `server` "
                "needs a directory on a node. `dray up --dry-run --notes` shows where it is",
            )


def _resolve(files: LocalMountSources, path: str) -> str:
    return os.path.normpath(os.path.join(files.project_directory, path))


async def _add_directory_facts(
    client: Client, project: str, cluster: ClusterFacts, options: DeployOptions
) -> ClusterFacts:
    is_takeover = options.existing_directory is not None
    deployed = cluster.deployed_project.volumes if cluster.deployed_project else ()
    is_needed = is_takeover or any(volume.local for volume in deployed)
    is_needed |= bool(list_server_directories(cluster.deployed_project))
    addresses = cluster.local_node_identifiers[2:]
    is_dev = cluster.is_only_this_host and all(map(is_loopback, addresses))  # no node can join it
    if is_dev and not is_needed:
        return cluster
    response = await client.locate_directories(project)
    node = next(iter(cluster.local_node_identifiers), "")
    existing = options.existing_directory
    return dataclasses.replace(
        cluster,
        server_node=existing.node if existing else node,
        server_path=existing.path if existing else "",
        is_only_this_host=is_dev and not is_takeover,
        has_directories=True,
        stored_volumes=frozenset(response.volumes),
        is_tenant=response.is_tenant,
        is_takeover=is_takeover,
    )


async def fetch_cluster_facts(client: Client, deployed: ProjectSpec | None) -> ClusterFacts:
    """Return what decides whether the caller's containers can mount this host's paths."""
    is_direct = all(is_loopback(address.host) for address in client.channels.hosts)
    nodes = (await client.list_nodes()).nodes
    cluster = await asyncio.to_thread(_read_cluster_facts, nodes, deployed, is_direct=is_direct)
    if (cluster.is_only_this_host or cluster.local_node_identifiers) and await _is_tenant(client):
        # It may not mount this host's paths, so its files are copied as from any other computer.
        cluster = dataclasses.replace(cluster, is_only_this_host=False, local_node_identifiers=())
    return cluster


async def _is_tenant(client: Client) -> bool:
    from dray.views import Role

    users = (await client.list_users()).users  # only an admin gets more than itself
    return [user.role for user in users] == [Role.TENANT]


def _read_cluster_facts(
    nodes: Sequence[Node], deployed: ProjectSpec | None, *, is_direct: bool
) -> ClusterFacts:
    host = read_host(is_direct=is_direct)
    return build_cluster_facts(nodes, deployed, host.boot_id, host.addresses, is_direct=is_direct)


def _apply_mount_plan(
    notices: list[Notice],
    loaded: Loaded,
    files: LocalMountSources,
    cluster: ClusterFacts,
    services: frozenset[str],
    private: Mapping[tuple[str, str], Problem],
    is_recreated: bool,
) -> Loaded:
    project = loaded.project
    plan = plan_mounts(
        project, loaded.config, files, cluster, is_recreated=is_recreated, services=services
    )
    for service, target in sorted(plan.copied_mounts & private.keys()):
        plan.copied_mounts.remove((service, target))  # the request has unselected services too
        if service in services:
            plan.refusals.append(private[service, target])
    if plan.refusals:
        return dataclasses.replace(loaded, refusals=tuple(plan.refusals))
    notices.extend(plan.notices)
    if cluster.is_only_this_host and not plan.copied_mounts:
        return loaded
    copied = replace_mounts_with_copies(project, files, plan.copied_mounts)
    if plan.copied_mounts:
        checkout = os.stat(files.project_directory)
        deployed = None if is_recreated else cluster.deployed_project
        copied = settle_copy_owners(copied, project, deployed, (checkout.st_uid, checkout.st_gid))
    return dataclasses.replace(loaded, project=copied)


def build_cluster_facts(
    nodes: Sequence[Node],
    deployed: ProjectSpec | None,
    boot_id: str,
    addresses: Collection[str],
    *,
    is_direct: bool,
) -> ClusterFacts:
    """Return the facts of a cluster, as seen from this host.

    A node is this host if it has the same kernel and network. The kernel alone is shared with
    containers, such as those of a CI runner, whose files the node does not see.

    Args:
        deployed: The project as the cluster has it.
        boot_id: Of this host's kernel; empty: unknown.
        is_direct: The cluster is reached on a loopback address, which may be an SSH tunnel too.
    """
    connected = [node.info for node in nodes if node.info is not None and node.info.boot_id]
    has_one_node = len(nodes) <= 1
    is_local = is_direct and has_one_node and all(info.boot_id == boot_id for info in connected)
    local_nodes = (
        (info.name, info.node_id, info.advertise_address)
        for info in connected
        if info.boot_id == boot_id and (is_direct or info.advertise_address in addresses)
    )
    return ClusterFacts(deployed, next(local_nodes, ()), has_one_node, is_local)
