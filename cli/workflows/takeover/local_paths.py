"""Lets the local paths of a project mean what its containers mount, whatever a checkout has.

They become what `dray up` makes of them, so that the next one replaces no container: a writable
path is a volume, here in place, and a read-only directory or file stays the live one. The others
stay bind mounts of that node.
"""

from __future__ import annotations

import asyncio
import errno
import posixpath
import stat
from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from dray.cluster.notices import NoticeKind, format_notices
from dray.compose.mounts.directory_plan import DirectoryPlan, plan_directories
from dray.compose.mounts.imported_files import mark_as_imported, replace_bind_mounts
from dray.compose.mounts.local_mounts import (
    LocalFile,
    LocalMountSources,
    MountSource,
    MountSourceKind,
    replace_mounts_with_copies,
)
from dray.compose.mounts.mount_plan import (
    ClusterFacts,
    iter_bind_mounts,
    list_parent_directories,
    plan_mounts,
)
from dray.compose.mounts.places import PLACE_NAMES, record_places
from dray.convert.wire import CONTENT_BYTES_MAX
from dray.deploy.directories.checkout import CheckoutDirectories
from dray.deploy.directories.scan import Status
from dray.deploy.directories.server_directories import (
    describe_server_directory,
    inspect_server_directories,
)
from dray.deploy.file_owners import FileAccess, apply_file_access
from dray.deploy.local_files import fetch_cluster_facts
from dray.deploy.options import DeployOptions, ExistingDirectory
from dray.deploy.trusted_ranges import (
    find_docker_ranges,
    list_untrusting_settings,
    read_local_files,
    read_mounted_files,
)
from dray.model import ProjectSpec
from dray.views import DirectoryClaim

if TYPE_CHECKING:
    from dray.cli.workflows.takeover.node_files import NodeFiles
    from dray.client import Client
    from dray.compose import Loaded
    from dray.deploy.options import DeployOutput
    from dray.views import ComposeProject, HostFile


@dataclass(frozen=True, slots=True)
class LocalPaths:
    """A project without local paths.

    Attributes:
        claims: The paths on the node that its new volumes stand for.
        directories: Sends what tells later edits from what containers have written.
        mounts: For each service, its local paths with their places.
    """

    project: ProjectSpec
    claims: tuple[DirectoryClaim, ...]
    directories: CheckoutDirectories
    mounts: Mapping[str, Mapping[str, str]]


async def resolve_local_paths(
    client: Client,
    output: DeployOutput,
    loaded: Loaded,
    checkout: str | None,
    running: ComposeProject,
    node_files: NodeFiles,
) -> LocalPaths:
    """Return a project with the files of its node; `checkout` is None if it was loaded there."""
    mapping = _NodePaths(loaded, checkout or running.directory, running.directory, node_files)
    this_node = (await fetch_cluster_facts(client, None)).local_node_identifiers
    cluster = ClusterFacts(
        None,
        this_node,
        has_directories=True,
        is_takeover=True,
        server_node=running.node,
        server_path=mapping.there,
    )
    plan, project = await asyncio.to_thread(mapping.plan, cluster, output)
    await inspect_server_directories(client, project.name, list(plan.server_directories.values()))
    options = DeployOptions(existing_directory=ExistingDirectory(running.node, mapping.there))
    source = None if checkout else _SingleFiles(node_files)
    directories = CheckoutDirectories(plan, mapping.files, cluster, options, output, source)
    project = await directories.prepare(client, project, running.services)
    live = map(describe_server_directory, plan.server_directories.values())
    mounted = read_mounted_files(loaded.project, mapping.files, mapping.read_files)
    settings = await asyncio.to_thread(find_docker_ranges, loaded.project, mounted)
    record = (await client.get_cluster_info()).cluster if settings else None
    ranges = list_untrusting_settings(settings, record.range_cidr) if record else ()
    for line in format_notices((*directories.notices, *live, *ranges)):
        output.warn(line)
    volumes = {volume.key: volume for volume in project.volumes}
    claims = (
        DirectoryClaim(volumes[path.key], mapping.locate(path.path))
        for path in plan.paths
        if not path.services.keys().isdisjoint(running.services)
    )
    project = await asyncio.to_thread(record_places, loaded.project, project, mapping.files)
    mounts = {
        service.name: {path.key: PLACE_NAMES[path.place] for path in service.local_paths}
        for service in project.services
        if service.local_paths
    }
    return LocalPaths(project, await asyncio.to_thread(lambda: tuple(claims)), directories, mounts)


class _NodePaths:
    """Reads the local paths of a project from its node. It blocks."""

    def __init__(self, loaded: Loaded, here: str, there: str, node_files: NodeFiles) -> None:
        self._loaded = loaded
        self._node_files = node_files
        self._here, self.there = here, there or here
        self.files = LocalMountSources(here, self._read, loaded.local_sources, self._is_link)
        written = (b.path for b in iter_bind_mounts(loaded.project) if not b.mount.read_only)
        self._above_written = {above for path in written for above in list_parent_directories(path)}

    def locate(self, path: str) -> str:
        """Return the path on the node that a local one stands for."""
        return posixpath.normpath(posixpath.join(self.there, posixpath.relpath(path, self._here)))

    def read_files(self, path: str) -> Iterator[tuple[str, bytes]]:
        """Yield the node's files at a path if they are few; otherwise some that this host has."""
        if (files := self.files.read_source(path).files) is None:
            return read_local_files(path)
        return ((posixpath.join(path, name), file.content) for name, file in files.items())

    def plan(
        self, cluster: ClusterFacts, output: DeployOutput
    ) -> tuple[DirectoryPlan, ProjectSpec]:
        """Return the volumes, and the project with them and with its copies."""
        loaded = self._loaded
        project, _ = apply_file_access(loaded.project, loaded.config, None, self._read_access)
        plan = plan_directories(project, self.files, cluster)
        # A tree would have to be uploaded, and a file that cannot be linked would be an old copy.
        unfit = {
            path.path
            for path in plan.paths
            if not path.key or (path.is_file and not self._can_be_linked(path.path))
        }
        if excluded := {b.mount.source for b in iter_bind_mounts(project) if b.path in unfit}:
            plan = plan_directories(project, self.files, cluster, excluded)
        # A container may write to such a file, so no read-only copy takes its place.
        written = {b.path for b in iter_bind_mounts(project) if not b.mount.read_only} & unfit
        cluster = replace(cluster, node_paths=frozenset(written))
        mounts = plan_mounts(plan.project, self._loaded.config, self.files, cluster)
        copies = (NoticeKind.COPIED, NoticeKind.COPIED_READ_ONLY)
        for line in format_notices(item for item in mounts.notices if item.kind in copies):
            output.warn(line)
        project = replace_mounts_with_copies(plan.project, self.files, mounts.copied_mounts)
        return plan, self._rebase(project, written, output)

    def _rebase(self, project: ProjectSpec, written: Set[str], output: DeployOutput) -> ProjectSpec:
        """Return the project with the node's paths in the local bind mounts that are left."""
        mounts = {}
        for bind in iter_bind_mounts(project):
            if self.files.is_local_bind_mount(bind.mount):
                mount = replace(bind.mount, source=self.locate(bind.path))
                is_written = bind.path in written and not mount.read_only
                key = (bind.service.name, mount.target)
                mounts[key] = mark_as_imported(mount) if is_written else mount
        unlinkable = set(map(self.locate, written))
        for path in sorted({mount.source for mount in mounts.values()}):
            text = f"warning: {path} stays a bind mount, which keeps its services on the node"
            if path in unlinkable:
                text += (
                    ": it is not on the same mount as Docker's volumes. If they only read it, "
                    "add `:ro`"
                )
            output.warn(text)
        return replace_bind_mounts(project, mounts)

    def _fetch(self, path: str) -> HostFile | None:
        return self._node_files.fetch(self.locate(path), is_mounted=True)

    def _read_access(self, path: str) -> FileAccess | None:
        """Return what the containers see of a file; one outside a checkout may be absolute."""
        file = self._node_files.fetch(self.locate(path)) or self._node_files.fetch(path)
        if file is None or not stat.S_ISREG(file.mode):
            return None
        return FileAccess(file.mode, file.uid, file.gid, is_chosen=True)

    def _is_link(self, path: str) -> bool:
        return (file := self._node_files.fetch(self.locate(path))) is not None and file.is_link

    def _can_be_linked(self, path: str) -> bool:
        file = self._fetch(path)
        return file is not None and file.mount is not None and file.mount.can_be_linked

    def _read(self, path: str) -> MountSource:
        if (file := self._fetch(path)) is None or (mount := file.mount) is None:
            return MountSource(MountSourceKind.MISSING, not_copyable_reason="does not exist")
        kind = MountSourceKind.FILE if stat.S_ISREG(file.mode) else MountSourceKind.OTHER
        if stat.S_ISDIR(file.mode):
            kind = MountSourceKind.EMPTY_DIRECTORY if mount.is_empty else MountSourceKind.DIRECTORY
        if posixpath.normpath(path) in self._above_written:  # then one volume has both
            return MountSource(kind, not_copyable_reason="contains a path that is written to")
        if mount.not_copyable_reason:
            return MountSource(
                kind,
                not_copyable_reason=mount.not_copyable_reason,
                has_outside_links=mount.has_outside_links,
            )
        files = {f.path: LocalFile(f.content, f.mode, f.uid, f.gid) for f in mount.files}
        return MountSource(kind, files)


class _SingleFiles:
    """The `SourceFiles` of a node. Its directories are not listed: they may be full of data."""

    def __init__(self, node_files: NodeFiles) -> None:
        self._node_files = node_files

    def read_status(self, path: str, *, follows_links: bool = False) -> Status:
        file = self._fetch(path)
        return Status(file.mode, file.size_bytes, (file.uid, file.gid))

    def list_names(self, path: str) -> list[str]:
        raise OSError(errno.ENOTSUP, "it is not read")

    def read_link(self, path: str) -> str:
        raise OSError(errno.ENOTSUP, "it is not read")

    def read_pieces(self, path: str) -> Iterator[bytes]:
        yield self._fetch(path).content

    def _fetch(self, path: str) -> HostFile:
        file = self._node_files.fetch(path, CONTENT_BYTES_MAX)
        if file is None or (stat.S_ISREG(file.mode) and file.size_bytes > CONTENT_BYTES_MAX):
            raise OSError(errno.ENOTSUP, "it is not read")
        return file
