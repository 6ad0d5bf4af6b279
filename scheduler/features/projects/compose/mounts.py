"""Resolves a bundle's relative bind mounts by the rules of `dray up`.

One thing differs: a bundle has no project directory that a node could have too. So a mount that
becomes no volume, tree or copy keeps the path that is deployed, or is refused.
"""

from __future__ import annotations

import dataclasses
import posixpath
from collections.abc import Iterator, Mapping
from typing import Final

from dray.cluster.directories import PLACEHOLDER_FILE_NAMES, make_directory_key
from dray.cluster.litter import is_litter
from dray.cluster.notices import Notice, NoticeKind
from dray.compose import Loaded, Problem
from dray.compose.mounts.directory_plan import DirectoryPlan, ShippedPath, plan_directories
from dray.compose.mounts.generated_files import mount_generated_files
from dray.compose.mounts.local_mounts import (
    COPIED_DIRECTORY_BYTES_MAX,
    COPIED_DIRECTORY_FILES_MAX,
    LocalFile,
    LocalMountSources,
    MountSource,
    MountSourceKind,
    replace_mounts_with_copies,
)
from dray.compose.mounts.mount_plan import (
    ClusterFacts,
    ServiceBindMount,
    iter_bind_mounts,
    make_mount_problem,
    plan_mounts,
)
from dray.compose.mounts.places import record_places
from dray.compose.types import CONFIG_OR_SECRET_BYTES_MAX
from dray.deploy.directories.checkout import describe_new_volumes
from dray.deploy.directories.scan import LocalVersion, ScanOptions, read_version
from dray.deploy.directories.versions import Shipment, attach_versions
from dray.errors import FailedPrecondition, InvalidRequest
from dray.model import FileMount, ProjectSpec, ServiceSpec
from dray.scheduler.features.projects.compose.bundle import ROOT, BundleFiles, ComposeBundle

_ORIGIN: Final = "bundle"  # all bundles count as one checkout
_COPY_KINDS: Final = (NoticeKind.COPIED, NoticeKind.COPIED_READ_ONLY)


def resolve_bundle_mounts(
    loaded: Loaded, reader: BundleSources, deployed: ProjectSpec, bundle: ComposeBundle
) -> tuple[Loaded, tuple[Shipment, ...], list[Notice]]:
    """Return the project with its mounted files or with refusals, its directories and notices.

    Args:
        deployed: The project as the cluster has it; without services if it is new.
    """
    binds, sources, files = reader.binds, reader.sources, reader.files
    directory, is_recreated = sources.project_directory, bundle.force_replace
    node_paths = dict(_match_deployed_paths(binds, directory, deployed))
    # The planner must recognize the deployed mounts, or a copy could hide a node's data.
    cluster = ClusterFacts(
        _replace_sources(deployed, {node: path for path, node in node_paths.items()}),
        has_directories=bundle.has_directories,
        stored_volumes=bundle.stored_volumes,
        is_tenant=bundle.is_tenant,
    )
    written = loaded.project
    project = mount_generated_files(written, loaded.config, sources, cluster, node_paths)
    directories = plan_directories(project, sources, cluster, node_paths)
    loaded = dataclasses.replace(loaded, project=directories.project)
    left = {(bind.service.name, bind.mount.target) for bind in iter_bind_mounts(loaded.project)}
    binds = [bind for bind in binds if (bind.service.name, bind.mount.target) in left]
    plan = plan_mounts(loaded.project, loaded.config, sources, cluster, is_recreated=is_recreated)
    refusals, warnings = list(loaded.refusals), list(loaded.warnings)
    for path, live in directories.server_directories.items():
        if sources.read_source(path).has_content:
            text = f"{live.key} is not sent: containers read {live.path} on {live.node}"
            hint = f"`dray up --place {live.key}=copy` switches to copies of the project's files"
            warnings.append(Problem(None, "", text, hint))
    for bind in binds:
        source = sources.read_source(bind.mount.source)
        if (bind.service.name, bind.mount.target) in plan.copied_mounts:
            continue
        if bind.mount.source not in node_paths:
            refusals.append(make_mount_problem(loaded.config, bind, *_explain(bind, source)))
        elif source.has_content:
            text = f"{bind.path} is not copied: the node's {node_paths[bind.mount.source]} stays"
            warnings.append(make_mount_problem(loaded.config, bind, f"{text} mounted", ""))
    notices = [notice for notice in plan.notices if notice.kind in _COPY_KINDS]
    notices += describe_new_volumes(directories, sources, cluster, frozenset())
    project = replace_mounts_with_copies(loaded.project, sources, plan.copied_mounts)
    project, shipments = _attach_bundle_versions(
        dataclasses.replace(directories, project=project), files, directory, deployed, notices
    )
    loaded = dataclasses.replace(
        loaded,
        project=_replace_sources(record_places(written, project, sources), node_paths),
        refusals=tuple(refusals),
        warnings=tuple(warnings),
    )
    return loaded, tuple(shipments), notices


def _attach_bundle_versions(
    plan: DirectoryPlan,
    files: BundleFiles,
    directory: str,
    deployed: ProjectSpec,
    notices: list[Notice],
) -> tuple[ProjectSpec, list[Shipment]]:
    """Return the project with the versions of its directories, and add to `notices`."""

    def label(path: str) -> str:
        return make_directory_key(path, directory)

    def read(path: ShippedPath) -> LocalVersion | None:
        if path.key and not files.exists(path.path):
            return None
        try:
            version = read_version(files, path, ScanOptions(directory, _ORIGIN))
        except FailedPrecondition as error:
            raise InvalidRequest(f"{label(path.path)} {error.message}", hint=error.hint) from None
        notices.extend(Notice(NoticeKind.DATA_NOT_SENT, label(data)) for data in version.data_paths)
        return version

    return attach_versions(plan, plan.project, deployed, None, read, label)


def _match_deployed_paths(
    binds: list[ServiceBindMount], directory: str, deployed: ProjectSpec
) -> Iterator[tuple[str, str]]:
    """Yield each source that is deployed already, with its path on the nodes."""
    by_target = {(old.service.name, old.mount.target): old for old in iter_bind_mounts(deployed)}
    candidates: dict[str, set[str]] = {}
    for bind in binds:
        parts = posixpath.relpath(bind.path, directory).split("/")
        tail = "".join(f"/{part}" for part in parts if part not in (".", ".."))
        old = by_target.get((bind.service.name, bind.mount.target))
        if old is not None and old.path.endswith(tail):
            candidates.setdefault(bind.mount.source, set()).add(old.mount.source)
    return ((source, min(paths)) for source, paths in candidates.items() if len(paths) == 1)


def _replace_sources(project: ProjectSpec, paths: Mapping[str, str]) -> ProjectSpec:
    def convert(service: ServiceSpec) -> ServiceSpec:
        mounts = tuple(
            dataclasses.replace(mount, source=paths.get(mount.source, mount.source))
            for mount in service.task.container.mounts
        )
        container = dataclasses.replace(service.task.container, mounts=mounts)
        task = dataclasses.replace(service.task, container=container)
        return dataclasses.replace(service, task=task)

    return dataclasses.replace(project, services=tuple(map(convert, project.services)))


def _explain(bind: ServiceBindMount, source: MountSource) -> tuple[str, str]:
    """Return why a mount is not copied, and what to do."""
    if source.files is not None:
        cause, fix = "may be written to", "add `:ro` to its mounts if it is only read"
    elif source.kind is MountSourceKind.MISSING:
        cause, fix = source.not_copyable_reason, "add it"
    else:
        cause, fix = source.not_copyable_reason, "put it into the image"
    return (
        f"{bind.path} {cause}, so it cannot be copied to the nodes",
        f"{fix}; for data, use a named volume or an absolute path on the nodes",
    )


class BundleSources:
    """Reads mount sources from a bundle, with the limits that apply to a disk.

    Attributes:
        binds: The project's bind mounts of local paths.
    """

    def __init__(
        self, loaded: Loaded, files: BundleFiles, directory: str, deployed: ProjectSpec
    ) -> None:
        self.binds = [
            bind
            for bind in iter_bind_mounts(loaded.project)
            if bind.mount.source in loaded.local_sources or f"{bind.path}/".startswith(f"{ROOT}/")
        ]
        local = {bind.mount.source for bind in self.binds}
        self.sources = LocalMountSources(directory, self._read_source, local)
        self.files = files
        self._deployed_copies = {
            copy.source: copy
            for service in deployed.services
            for copy in (*service.task.container.configs, *service.task.container.secrets)
        }

    def read_files(self, path: str) -> Iterator[tuple[str, bytes]]:
        """Yield the files at or below a path."""
        paths = self.files.paths_by_directory.get(path, (path,))
        return ((one, self.files.files[one].content) for one in paths if one in self.files.files)

    def _read_source(self, source: str) -> MountSource:
        path = posixpath.normpath(source)
        if path in self.files.paths_by_directory:
            return self._read_directory(path)
        if path not in self.files.files and path not in self.files.omitted:
            return MountSource(MountSourceKind.MISSING, None, "is not among the project's files")
        if obstacle := self._find_obstacle(path):
            return MountSource(MountSourceKind.FILE, None, obstacle)
        return MountSource(MountSourceKind.FILE, {"": self._read_file(path)})

    def _read_directory(self, directory: str) -> MountSource:
        kind, below = MountSourceKind.DIRECTORY, self.files.paths_by_directory[directory]
        paths = [path for path in below if not is_litter(path.removeprefix(directory))]
        if len(paths) > COPIED_DIRECTORY_FILES_MAX:
            return MountSource(kind, None, f"has more than {COPIED_DIRECTORY_FILES_MAX} files")
        files = {}
        for path in paths:
            name = posixpath.relpath(path, directory)
            if obstacle := self._find_obstacle(path):
                return MountSource(kind, None, f"contains {name}, which {obstacle}")
            files[name] = self._read_file(path)
        if sum(len(file.content) for file in files.values()) > COPIED_DIRECTORY_BYTES_MAX:
            size_mb = COPIED_DIRECTORY_BYTES_MAX // 1_000_000
            return MountSource(kind, None, f"is larger than {size_mb} MB")
        is_empty = PLACEHOLDER_FILE_NAMES.issuperset(files)
        return MountSource(MountSourceKind.EMPTY_DIRECTORY if is_empty else kind, files)

    def _find_obstacle(self, path: str) -> str:
        if path in self.files.omitted:
            return self.files.omitted[path]
        is_large = len(self.files.files[path].content) > CONFIG_OR_SECRET_BYTES_MAX
        return f"is larger than {CONFIG_OR_SECRET_BYTES_MAX // 1000} kB" if is_large else ""

    def _read_file(self, path: str) -> LocalFile:
        file = self.files.files[path]
        old = self._deployed_copies.get(self.sources.make_config_key(path))
        if old is None or not (old.uid.isdecimal() and old.gid.isdecimal()):
            old = FileMount("", "", "0", "0", 0o444)
        return LocalFile(
            file.content,
            (old.mode if file.mode is None else file.mode) & 0o555,
            int(old.uid) if file.uid is None else file.uid,
            int(old.gid) if file.gid is None else file.gid,
        )
