"""Deploys the local directories of this host: uses data where a node has it, and ships the rest."""

from __future__ import annotations

import asyncio
import contextlib
import os
import posixpath
import re
from collections.abc import Collection, Iterator, Mapping, Set
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from dray.cluster.directories import (
    RECOVERY_DAYS,
    RETIRED_NOTE,
    EntryFlag,
    ModeTable,
    identify_checkout,
    make_directory_key,
)
from dray.cluster.notices import Notice, NoticeKind
from dray.compose.mounts.directory_plan import DirectoryPlan, ShippedPath
from dray.compose.mounts.local_mounts import LocalMountSources, MountSourceKind
from dray.compose.mounts.mount_plan import (
    ClusterFacts,
    get_pinned_nodes,
    has_config_file_name,
    looks_like_config_file,
    runs_on_this_host,
)
from dray.data.kinds import DataKind, classify_mount
from dray.deploy.directories.scan import (
    DiskSource,
    LocalVersion,
    ScanOptions,
    SourceFiles,
    read_version,
)
from dray.deploy.directories.shipping import Shipping, inspect_version
from dray.deploy.directories.versions import (
    assign_overwritten_paths,
    attach_versions,
    list_tree_digests,
)
from dray.errors import FailedPrecondition
from dray.model import (
    GLOBAL_KINDS,
    Mount,
    MountKind,
    ProjectSpec,
    ServiceSpec,
    VolumeSpec,
)
from dray.units import format_size
from dray.views import DirectoryClaim, DirectoryReport

if TYPE_CHECKING:
    from dray.client import Client
    from dray.compose import Problem
    from dray.deploy.options import DeployOptions, DeployOutput

_ANNOUNCED_BYTES_MIN: Final = 1_000_000  # smaller uploads take no time
_OWN_FILE_NAME: Final = re.compile(r".*\.(ya?ml|env)|\.env\..*")


class CheckoutDirectories:
    """The local directories of one deployment: call `prepare`, `send`, and later `update`."""

    def __init__(
        self,
        plan: DirectoryPlan,
        files: LocalMountSources,
        cluster: ClusterFacts,
        options: DeployOptions,
        output: DeployOutput,
        source: SourceFiles | None = None,
        uniform_mode: int = 0,
        umask: int = 0,
    ) -> None:
        """Read nothing yet; without `source`, the files are this host's.

        Args:
            uniform_mode: As in `ScanOptions`.
            umask: As in `ScanOptions`.
        """
        self._plan, self._files, self._cluster = plan, files, cluster
        self._options, self._output = options, output
        self._project, self._source = plan.project.name, source or DiskSource()
        origin = identify_checkout(files.project_directory)
        self._scan_options = ScanOptions(
            files.project_directory,
            origin,
            options.send_data,
            uniform_mode=uniform_mode,
            umask=umask,
        )
        self._deployed_modes: dict[str, ModeTable] = {}  # of trees, by path
        self._scans: dict[tuple[str, ScanOptions], LocalVersion] = {}
        self._volumes = {volume.key: volume for volume in plan.project.volumes}
        self._selected: list[ShippedPath] | None = None  # the volumes that were located
        self._claims: list[DirectoryClaim] = []
        self._withheld: set[str] = set()  # paths
        self._locations: dict[str, DirectoryReport] = {}
        self._shipping = Shipping(self._project, (), self._source, output.warn)
        self.notices: list[Notice] = []  # of `prepare`

    async def locate(self, client: Client, services: Collection[str]) -> frozenset[str]:
        """Return the paths of new volumes at which another node has the project's data."""
        if self._selected is None:
            self._selected = [
                path
                for path in self._plan.paths
                if path.key and path.services.keys() & set(services)
            ]
            paths = self._selected
            claims = await asyncio.to_thread(lambda: [self._claim(path) for path in paths])
            self._claims = [claim for claim in claims if claim is not None]
            if self._claims:
                found = await client.locate_directories(self._project, self._claims, dry_run=True)
                keys = (claim.volume.key for claim in self._claims)
                self._locations = dict(zip(keys, found.locations, strict=True))
        return frozenset(
            claim.path
            for claim in self._claims
            if (location := self._locations[claim.volume.key]).node
            and not (location.is_in_place or self._is_known(claim.volume))
        )

    def withhold(
        self, private: Mapping[tuple[str, str], Problem], services: Collection[str]
    ) -> tuple[Problem, ...]:
        """Send no files for some mounts, and return the refusals of those that would need them.

        A volume that exists is not refused, because another source would name another volume.
        """
        refusals = []
        volume_keys = {
            (service.name, mount.target): mount.source
            for service in self._plan.project.services
            for mount in service.task.container.mounts
            if mount.kind is MountKind.VOLUME
        }
        for path in self._plan.paths:
            # A volume is sent whole, even if only a part of it is mounted.
            mounts = [
                key for key in private if key in path.mounts or volume_keys.get(key) == path.key
            ]
            if not mounts or path.services.keys().isdisjoint(services):
                continue
            if path.key and self._is_known(self._volumes[path.key]):
                self._withheld.add(path.path)
                self._output.warn(
                    f"warning: {path.path} is not sent, because it is in your home directory, "
                    "outside the checkout; its volume keeps its files, and `dray volume cp` "
                    "changes them"
                )
            else:
                refusals.append(private[mounts[0]])
        return tuple(refusals)

    async def prepare(
        self,
        client: Client,
        project: ProjectSpec,
        services: Collection[str],
        own_files: Collection[str] = (),
    ) -> ProjectSpec:
        """Return the project with the versions of some services' directories; nothing changes.

        Args:
            own_files: The files that the project was loaded from.

        Raises:
            FailedPrecondition: A directory cannot be read, or its data cannot be located.
        """
        await self.locate(client, services)
        await asyncio.to_thread(self._refuse_foreign_retired)
        deployed = self._cluster.deployed_project
        if self._scan_options.uniform_mode or self._scan_options.umask:
            await self._fetch_deployed_modes(client)
        project, shipments = await asyncio.to_thread(
            attach_versions, self._plan, project, deployed, services, self._read, self._label
        )
        directory = self._files.project_directory
        overwritten = [*self._list_overwritten(), *self._list_edited(own_files)]
        shipments = assign_overwritten_paths(shipments, overwritten, directory)
        self._shipping = Shipping(self._project, shipments, self._source, self._output.warn)
        if not self._options.force_recreate:
            project = await self._shipping.keep_equal_trees(client, project)
        self._describe_new()
        self._describe_outdated()
        self._describe_retired()
        self._describe_copied()
        if not self._cluster.is_takeover:
            paths = (path for item in shipments for path in item.version.data_paths)
            data = await asyncio.to_thread(lambda: [self._label(path) for path in paths])
            self.notices += [Notice(NoticeKind.DATA_NOT_SENT, path) for path in data]
        return project

    async def send(self, client: Client) -> None:
        """Upload the files that the cluster lacks, and claim the data that nodes have.

        Raises:
            FailedPrecondition: A file has changed both here and in its volume.
        """
        is_dry_run = self._options.dry_run
        if not is_dry_run and (claims := self._list_adoptions()):
            await client.locate_directories(self._project, claims)
        from dray.deploy.images.transfers import TransferDisplay

        with TransferDisplay(self._output.err, is_color=self._output.is_color) as display:
            announced = set()

            def show(label: str, node: str, done_bytes: int, total_bytes: int) -> None:
                if total_bytes < _ANNOUNCED_BYTES_MIN:
                    return
                if label not in announced:
                    announced.add(label)
                    text = f"sending {label} to {node}: {format_size(total_bytes)}"
                    display.print_line(text, is_progress=True)
                display.record_progress("sending", label, node, done_bytes, total_bytes)
                if done_bytes == total_bytes:
                    display.mark_finished(label, node)

            await self._shipping.send(client, is_dry_run=is_dry_run, progress=show)

    async def update(self, client: Client, applied: ProjectSpec) -> None:
        """Bring the edits to the running containers of the volumes that were applied."""
        if not self._options.dry_run:
            await self._shipping.update(client, applied.volumes)

    @property
    def locations(self) -> Mapping[str, DirectoryReport]:
        """Where the volumes are that `locate` has found, by key."""
        return self._locations

    def list_outdated_services(self) -> set[str]:
        """Return the services whose containers have a file that its server has replaced."""
        return {
            name
            for path in self._selected or ()
            if self._locations.get(path.key, DirectoryReport()).is_outdated
            for name in path.services
        }

    async def _fetch_deployed_modes(self, client: Client) -> None:
        for path in self._plan.paths:
            if digests := list_tree_digests(path, self._cluster.deployed_project):
                report = await inspect_version(client, self._project, digests[0])
                self._deployed_modes[path.path] = ModeTable(report.modes)

    def _list_overwritten(self) -> list[str]:
        """Return the paths of `--overwrite`, without those that only ask for a read-only copy."""
        volumes = tuple(f"{path.path}/" for path in self._plan.paths if path.key)
        copies = {path for path in self._cluster.copied_paths if not f"{path}/".startswith(volumes)}
        named = (posixpath.join(self._files.project_directory, p) for p in self._options.overwrite)
        return [path for path in map(posixpath.normpath, named) if path not in copies]

    def _list_edited(self, own_files: Collection[str]) -> list[str]:
        """Return the project's own files that were edited in a retired directory.

        Users write those, so the volume's are only what the server had before the data left.
        """
        retired = {path.path for path in self._selected or () if self._is_retired(path)}
        return [
            path
            for (root, _), version in self._scans.items()
            if root in retired
            for entry in version.manifest.entries
            if (path := posixpath.join(root, entry.path)) in own_files
            if _OWN_FILE_NAME.fullmatch(posixpath.basename(path))  # containers may write a secret
        ]

    def _list_adoptions(self) -> list[DirectoryClaim]:
        """Return the claims that were granted; their nodes are final, as scans depend on them."""
        return [
            replace(claim, nodes=(location.node,), is_required=True)
            for claim in self._claims
            if (location := self._locations[claim.volume.key]).is_in_place
            and claim.volume.name not in self._cluster.stored_volumes
        ]

    def _claim(self, path: ShippedPath) -> DirectoryClaim | None:
        """Return where a node may have a volume's data; None: it is no volume of a single node."""
        cluster, services, volume = self._cluster, path.services.values(), self._volumes[path.key]
        is_spread = "{{" in volume.name or any(s.mode.kind in GLOBAL_KINDS for s in services)
        if cluster.is_tenant or (is_spread and not cluster.is_takeover):
            return None
        if (existing := self._options.existing_directory) is not None:
            relative = posixpath.relpath(path.path, self._files.project_directory)
            there = posixpath.normpath(posixpath.join(existing.path, relative))
            plain = replace(volume, name=volume.name.partition("{{")[0])
            return DirectoryClaim(plain, there, (existing.node,), is_required=True)
        pinned = sorted({name for service in services for name in get_pinned_nodes(service)})
        here = [name.lower() for name in cluster.local_node_identifiers]
        has_content = self._files.read_source(path.path).has_content
        prefers_here = any(runs_on_this_host(cluster, service) for service in services)
        if here and has_content and not (pinned or prefers_here):
            prefers_here = volume.name not in cluster.stored_volumes and self._has_data(path)
        may_use_here = bool(here) and all(map(_runs_anywhere, services))
        return DirectoryClaim(
            volume,
            path.path,
            tuple(pinned),
            caller_node=cluster.local_node_identifiers[1] if here else "",
            prefers_caller_node=prefers_here,
            has_local_content=has_content,
            may_use_caller_node=may_use_here,
            other_data=tuple(sorted(set(self._list_other_data(path)))) if may_use_here else (),
        )

    def _list_other_data(self, path: ShippedPath) -> Iterator[str]:
        """Yield the named volumes and the host paths that the services of a path also need."""
        for service in path.services.values():
            for mount in service.task.container.mounts:
                if mount.kind is MountKind.VOLUME and mount.source in self._volumes:
                    yield self._volumes[mount.source].name
                elif classify_mount(mount) is DataKind.HOST_PATH:
                    yield mount.source

    def _has_data(self, path: ShippedPath) -> bool:
        try:
            return bool(self._scan(path, replace(self._scan_options, sends_data=False)).data_paths)
        except FailedPrecondition:  # too large or private: it can only be used where it is
            return True

    def _read(self, path: ShippedPath) -> LocalVersion | None:
        location, options = self._locations.get(path.key, DirectoryReport()), self._scan_options
        is_here = location.node in self._cluster.local_node_identifiers[:1]
        is_missing = self._files.read_source(path.path).kind is MountSourceKind.MISSING
        if path.key and (is_missing or path.path in self._withheld):
            return None
        is_adopted = location.is_in_place and not self._is_known(self._volumes[path.key])
        is_new_config = is_adopted and looks_like_config_file(self._files, path.path)
        if path.key and (self._cluster.is_takeover or is_new_config):
            try:  # what the server has stays; this tells a later edit from a conflict
                baseline = replace(options, is_baseline=True, sends_data=False)
                return None if is_here and not path.is_file else self._scan(path, baseline)
            except FailedPrecondition:  # a later `up` reports it
                return None
        if location.is_in_place and is_here:
            return None
        if location.left_unix_s and self._find_seal_note(path):
            return None
        if self._is_retired(path):
            return self._read_edits(path, location.left_unix_s)
        deployed_modes = self._deployed_modes.get(path.path)
        return self._scan(path, replace(options, deployed_modes=deployed_modes))

    def _read_edits(self, path: ShippedPath, left_unix_s: float) -> LocalVersion | None:
        """Return what has changed in a retired directory; its other files may be outdated."""
        since_unix_s = left_unix_s
        with contextlib.suppress(OSError):  # the note is written after the node's own last change
            note = self._source.read_status(posixpath.join(path.path, RETIRED_NOTE))
            since_unix_s = note.written_unix_s
        # As a checkout of its own, it never removes the files that an earlier one has sent.
        origin = identify_checkout(f"{path.path}\0{since_unix_s}")
        options = replace(self._scan_options, origin=origin, changed_since_unix_s=since_unix_s)
        version = self._scan(path, replace(options, sends_data=False))
        has_edits = any(
            entry.path and not entry.flags & EntryFlag.PLACEHOLDER
            for entry in version.manifest.entries
        )
        return version if has_edits else None

    def _refuse_foreign_retired(self) -> None:
        """Refuse a directory whose data has left it under another project's name."""
        for path in self._selected or ():
            note = self._find_seal_note(path) or posixpath.join(path.path, RETIRED_NOTE)
            is_new = not (path.is_file or self._is_known(self._volumes[path.key]))
            if is_new and self._files.read_source(note).kind is MountSourceKind.FILE:
                raise FailedPrecondition(
                    f"{path.key} is retired: its current data is in another project's volume, "
                    f"which {self._label(note)} names",
                    hint="deploy under that project's name with `-p NAME`; or bring the data back "
                    "with `dray volume move` first. To use it as it is, remove that file",
                )

    def _find_seal_note(self, path: ShippedPath) -> str:
        """Return the note beside a retired path that its node has made unreadable; empty: none."""
        note = f"{path.path}.{RETIRED_NOTE}"
        has_note = self._files.read_source(note).kind is MountSourceKind.FILE
        return note if has_note and not os.access(path.path, os.R_OK) else ""

    def _is_retired(self, path: ShippedPath) -> bool:
        """Return whether a directory of this host was its volume, until the data left it."""
        location = self._locations.get(path.key, DirectoryReport())
        # A file is still sent, so that an edit reaches its volume or is reported as a conflict.
        return bool(location.left_unix_s) and not path.is_file

    def _scan(self, path: ShippedPath, options: ScanOptions) -> LocalVersion:
        if (path.path, options) not in self._scans:
            try:
                self._scans[path.path, options] = read_version(self._source, path, options)
            except FailedPrecondition as error:
                error.message = f"{self._label(path.path)} {error.message}"
                raise
        return self._scans[path.path, options]

    def _label(self, path: str) -> str:
        return make_directory_key(path, self._files.project_directory)

    def _is_known(self, volume: VolumeSpec) -> bool:
        return _is_known(self._cluster, volume)

    def _describe_outdated(self) -> None:
        for key, location in self._locations.items():
            if location.is_outdated:
                self._output.warn(
                    f"note: new containers get the edited {key}; {location.node} keeps the "
                    f"earlier file for {RECOVERY_DAYS} days, in {location.recovery_path}"
                )

    def _describe_retired(self) -> None:
        for path in filter(self._is_retired, self._selected or ()):
            text = (
                f"{path.key} is retired: its data is now in volume {self._project}/{path.key} on "
                f"{self._locations[path.key].node}. "
            )
            if note := self._find_seal_note(path):
                text += f"It cannot be read here, so nothing is sent: see {self._label(note)}"
            else:
                text += (
                    "Files that you add or edit here are sent there, but deleting one of its old "
                    "files has no effect"
                )
            self.notices.append(Notice(NoticeKind.RETIRED_PATH, path.key, text))

    def _describe_copied(self) -> None:
        """Name the directories of this node that users could mistake for their volumes on it."""
        for path in self._selected or ():
            location = self._locations.get(path.key, DirectoryReport())
            is_here = location.node in self._cluster.local_node_identifiers[:1]
            is_copy = not (location.is_in_place or location.host_path or location.left_unix_s)
            is_directory = self._files.read_source(path.path).kind is MountSourceKind.DIRECTORY
            if is_here and is_copy and is_directory:
                self.notices.append(Notice(NoticeKind.SERVER_DIRECTORY_COPIED, path.key))
            elif is_here and location.host_path not in ("", path.path) and not location.is_in_place:
                self._output.warn(
                    f"note: volume {self._project}/{path.key} is {location.host_path}, and stays "
                    "there; containers do not write to this checkout"
                )

    def _describe_new(self) -> None:
        claims = self._list_adoptions()
        for claim in claims:
            label = f"{self._project}/{claim.volume.key}"
            verb = "starts as" if claim.volume.local and claim.volume.local.is_file else "is"
            self._output.warn(f"note: volume {label} {verb} {claim.path} on {claim.nodes[0]}")
        plan = replace(self._plan, paths=tuple(self._selected or ()))
        adopted = {claim.volume.key for claim in claims}
        self.notices += describe_new_volumes(plan, self._files, self._cluster, adopted)


def describe_new_volumes(
    plan: DirectoryPlan, files: LocalMountSources, cluster: ClusterFacts, adopted: Set[str]
) -> list[Notice]:
    """Return the notices about paths that become volumes; those `adopted` stay where they are."""
    volumes = {volume.key: volume for volume in plan.project.volumes}
    new = [path for path in plan.paths if path.key and not _is_known(cluster, volumes[path.key])]
    notices = []
    for path in new:
        is_missing = files.read_source(path.path).kind is MountSourceKind.MISSING
        mounts = (Mount(MountKind.BIND, path.path, target) for _, target in path.mounts)
        if is_missing and any(map(has_config_file_name, mounts)):
            notices.append(Notice(NoticeKind.MISSING_FILE, path.key))
    keys = sorted({path.key for path in new} - adopted)
    return [*notices, *(Notice(NoticeKind.DIRECTORY_VOLUME, key) for key in keys)]


def _is_known(cluster: ClusterFacts, volume: VolumeSpec) -> bool:
    services = cluster.deployed_project.services if cluster.deployed_project else ()
    is_deployed = any(m.source == volume.key for s in services for m in s.task.container.mounts)
    return is_deployed or volume.name in cluster.stored_volumes


def _runs_anywhere(service: ServiceSpec) -> bool:
    """Return whether a service's file has no rule that may exclude a node."""
    placement = service.placement
    has_rules = placement.constraints or placement.replicas_per_node_max or service.dray.affinities
    return not has_rules and service.dray.member_set is None
