"""Decides whether each bind mount of a local path is copied to the nodes, kept, or refused.

These are the mounts that `directory_plan` has left: small read-only sources, paths that are
deployed already, and all of them in a cluster that cannot ship directories.

A kept bind mount refers to the path on the task's node, and Docker creates an empty directory if
the node lacks it. So a mount is kept only if the local source is empty too, if the service runs on
this host, or if the mount is already deployed: then the node may hold data that containers wrote,
which no copy may replace.

Pure, except for the reads of `LocalMountSources`.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from dray.cluster.notices import Notice, NoticeKind
from dray.compose import Position, Problem
from dray.compose.mounts.local_mounts import LocalMountSources, MountSourceKind
from dray.compose.mounts.places import DeployedPlaces
from dray.compose.parse.tree import mark_at
from dray.data.catalogue import is_data_file
from dray.data.databases import find_database_mounts
from dray.model import (
    GLOBAL_KINDS,
    ConstraintOp,
    LocalPlace,
    Mount,
    MountKind,
    ProjectSpec,
    ServiceSpec,
)

_NODE_IDENTITY_KEYS: Final = frozenset({"node.hostname", "node.name", "node.id", "node.ip"})
_CONFIG_FILE_NAME_PATTERN: Final = re.compile(
    r".*\.(cfg|cnf|conf|crt|env|ini|js|json|key|pem|properties|py|sh|sql|toml|xml|ya?ml)|Caddyfile"
)


@dataclass(frozen=True, slots=True)
class ClusterFacts:
    """The facts about the cluster that the plan depends on.

    Attributes:
        deployed_project: The project as the cluster has it; None: it is new.
        local_node_identifiers: Name, id and address of the node that this host is; empty: it is
            none.
        has_one_node: The cluster has at most one node.
        is_only_this_host: The cluster is this host alone, as with `dray dev`: files are not copied.
        has_directories: Local paths may become volumes and trees; not with `dray dev`.
        stored_volumes: Docker's names of the project's volumes that have a node.
        is_tenant: The caller may use no path of a node.
        is_takeover: The project starts on the directories of a Compose project on a node.
        node_paths: Local paths at which a node has the project's data; they count as deployed.
        server_node: The node on which the project's directory is; empty: none.
        server_path: The project's directory there; empty: the local one.
        copied_paths: Read-only directories that are copied, although a server has them.
        moved_paths: Read-only directories of `server_node` that replace what is deployed.
    """

    deployed_project: ProjectSpec | None = None
    local_node_identifiers: tuple[str, ...] = ()
    has_one_node: bool = False
    is_only_this_host: bool = False
    has_directories: bool = False
    stored_volumes: frozenset[str] = frozenset()
    is_tenant: bool = False
    is_takeover: bool = False
    node_paths: frozenset[str] = frozenset()
    server_node: str = ""
    server_path: str = ""
    copied_paths: frozenset[str] = frozenset()
    moved_paths: frozenset[str] = frozenset()


@dataclass(slots=True)
class MountPlan:
    """The decisions for a project's local bind mounts.

    Attributes:
        copied_mounts: Mounts that travel as read-only copies, as (service, target).
        notices: What was decided, for the user.
        refusals: Mounts that would be an empty directory in place of what the user means.
    """

    copied_mounts: set[tuple[str, str]] = field(default_factory=set)
    notices: list[Notice] = field(default_factory=list)
    refusals: list[Problem] = field(default_factory=list)


class ServiceBindMount(NamedTuple):
    """A bind mount and its service."""

    service: ServiceSpec
    mount: Mount

    @property
    def path(self) -> str:
        """The normalized source."""
        return posixpath.normpath(self.mount.source)


def plan_mounts(
    project: ProjectSpec,
    config: Mapping[str, object],
    files: LocalMountSources,
    cluster: ClusterFacts,
    *,
    is_recreated: bool = False,
    services: frozenset[str] | None = None,
) -> MountPlan:
    """Decide for each local bind mount whether it is copied, kept or refused.

    Args:
        project: The whole project.
        config: Its canonical config, for positions.
        is_recreated: All tasks are replaced anyway, so deployed read-only mounts may be copied.
        services: Only these get notices and refusals; None: all.
    """
    planner = _MountPlanner(project, files, cluster, is_recreated)
    plan = MountPlan()
    refused: set[str] = set()
    backed_up = {policy.volume for policy in project.backups}
    for bind in planner.local_binds:
        if is_copied := planner.is_copied(bind):
            plan.copied_mounts.add((bind.service.name, bind.mount.target))
        if services is not None and bind.service.name not in services:
            continue
        path = files.format_path(bind.path)
        if is_copied and bind.mount.source in backed_up:
            message = f"{path} is copied to the containers, so no node has it to back up"
            plan.refusals.append(make_mount_problem(config, bind, message, "remove x-dray.backup"))
        elif is_copied:
            is_plain = bind.mount.read_only and files.is_in_project_directory(bind.path)
            kind = NoticeKind.COPIED if is_plain else NoticeKind.COPIED_READ_ONLY
            plan.notices.append(Notice(kind, path, is_deployed=planner.was_copied(bind)))
        elif refusal := planner.find_refusal(bind):
            if path not in refused:
                plan.refusals.append(
                    make_mount_problem(config, bind, f"{path} {refusal[0]}", refusal[1])
                )
            refused.add(path)
        elif notice := planner.find_notice(bind):
            plan.notices.append(notice)
    return plan


class _MountPlanner:
    """Decides one bind mount at a time, from indexes of the new and the deployed project."""

    def __init__(
        self,
        project: ProjectSpec,
        files: LocalMountSources,
        cluster: ClusterFacts,
        is_recreated: bool,
    ) -> None:
        self._sources = files
        self._cluster_facts = cluster
        self.local_binds = [
            bind for bind in iter_bind_mounts(project) if files.is_local_bind_mount(bind.mount)
        ]
        deployed = (
            list(iter_bind_mounts(cluster.deployed_project)) if cluster.deployed_project else []
        )
        self._deployed_binds_by_target = {
            (bind.service.name, bind.mount.target): bind for bind in deployed
        }
        self._deployed_paths = {bind.path for bind in deployed} | cluster.node_paths
        self._places = DeployedPlaces(cluster.deployed_project, project, files)
        # To add `:ro` to a mount is how a user asks for a copy of it.
        read_only = {
            (bind.service.name, bind.path) for bind in self.local_binds if bind.mount.read_only
        }
        writing = [
            bind
            for bind in deployed
            if not bind.mount.read_only and (bind.service.name, bind.path) not in read_only
        ]
        reading = [bind for bind in deployed if bind.mount.read_only and not is_recreated]
        self._paths_kept_on_nodes = {bind.path for bind in (*writing, *reading)}
        if cluster.is_takeover:
            self._paths_kept_on_nodes |= cluster.node_paths
        writing += [
            bind
            for bind in self.local_binds
            if not bind.mount.read_only and not looks_like_config_file(self._sources, bind.path)
        ]
        self._writable_binds_by_path: dict[str, ServiceBindMount] = {}  # by path
        self._writable_binds_by_ancestor: dict[
            str, ServiceBindMount
        ] = {}  # by each directory above that path
        for bind in writing:
            if files.is_local_bind_mount(bind.mount):
                self._writable_binds_by_path.setdefault(bind.path, bind)
                for parent in list_parent_directories(bind.path):
                    self._writable_binds_by_ancestor.setdefault(parent, bind)

    def was_copied(self, bind: ServiceBindMount) -> bool:
        """Return whether a local path is deployed as a copy."""
        return self._places.find(*bind) is LocalPlace.COPY

    def is_copied(self, bind: ServiceBindMount) -> bool:
        """Return whether a read-only copy takes the place of a mount."""
        source = self._sources.read_source(bind.mount.source)
        if source.files is None or not (
            bind.mount.read_only or looks_like_config_file(self._sources, bind.path)
        ):
            return False
        if is_mounted_directly(self._cluster_facts, bind):
            return False
        is_file = source.kind is MountSourceKind.FILE
        if is_file and self.was_copied(bind):
            return True
        if bind.path in self._paths_kept_on_nodes:
            return False
        return (
            bind.path not in self._writable_binds_by_path
            if is_file
            else self._find_overlapping_writable_bind(bind) is None
        )

    def find_refusal(self, bind: ServiceBindMount) -> tuple[str, str] | None:
        """Return why a mount that is not copied cannot stay either, and what to do; or None."""
        mount, source = bind.mount, self._sources.read_source(bind.mount.source)
        if bind.path in self._deployed_paths or not _creates_missing_source(mount):
            return None
        if not source.has_content and (previous_path := self._find_deployed_source_path(bind)):
            return (
                f"would start empty: {bind.service.name} keeps its data in {previous_path}, and "
                "this project directory is another one",
                f"write {previous_path} as the source, or run `dray up` from where it ran before",
            )
        if runs_on_this_host(self._cluster_facts, bind.service):
            return None
        if source.has_content:
            cause, fix = self._explain_not_copied(bind)
            return (
                f"{cause}; on another node it would be an empty directory",
                self._build_refusal_hint(bind, fix),
            )
        writer = self._find_overlapping_writable_bind(bind)
        if writer is None or (writer.service is bind.service and writer.path == bind.path):
            if source.kind is MountSourceKind.MISSING and (
                mount.read_only or self.was_copied(bind)
            ):
                cause = "does not exist; on a node it would be an empty directory"
                return cause, self._build_refusal_hint(bind, "create it or correct the path")
        elif writer.path != bind.path and not self._always_share_node(bind.service, writer.service):
            return (
                f"overlaps {self._sources.format_path(writer.path)}, which {writer.service.name} "
                "writes to; on different nodes they would not see each other's files",
                "give both services the same `deploy.placement.constraints: [node.hostname == "
                "NAME]`, or share a named volume",
            )
        return None

    def find_notice(self, bind: ServiceBindMount) -> Notice | None:
        """Return a warning about a mount that is kept, if one is needed."""
        if runs_on_this_host(self._cluster_facts, bind.service) or not _creates_missing_source(
            bind.mount
        ):
            return None
        source = self._sources.read_source(bind.mount.source)
        path = self._sources.format_path(bind.path)
        if bind.path not in self._deployed_paths:
            return Notice(NoticeKind.EMPTY_PATH, path)
        if not source.has_content:
            return None
        can_be_copied = (
            bind.mount.read_only
            and source.files is not None
            and not self._find_overlapping_writable_bind(bind)
        )
        hint = " (--force-recreate copies it)" if can_be_copied else ""
        return Notice(NoticeKind.NOT_COPIED, path, cause=hint)

    def _find_overlapping_writable_bind(self, bind: ServiceBindMount) -> ServiceBindMount | None:
        """Return a writable mount above a source, of the source itself, or inside it."""
        paths = (*list_parent_directories(bind.path), bind.path)
        above = next(
            (
                self._writable_binds_by_path[path]
                for path in paths
                if path in self._writable_binds_by_path
            ),
            None,
        )
        return above or self._writable_binds_by_ancestor.get(bind.path)

    def _find_deployed_source_path(self, bind: ServiceBindMount) -> str:
        """Return where the deployed service has the same relative source, if it writes to it."""
        before = self._deployed_binds_by_target.get((bind.service.name, bind.mount.target))
        return find_deployed_source_path(
            bind, before.mount if before else None, self._sources.project_directory
        )

    def _always_share_node(self, one: ServiceSpec, other: ServiceSpec) -> bool:
        """Return whether two services always share a node."""
        if one.name == other.name or self._cluster_facts.has_one_node:
            return True
        if get_pinned_nodes(one) & get_pinned_nodes(other):
            return True
        return not self._get_node_local_sources(one).isdisjoint(self._get_node_local_sources(other))

    def _get_node_local_sources(self, service: ServiceSpec) -> set[str]:
        """Return the named volumes and written paths that tie a service to a node."""
        return {
            mount.source
            for mount in service.task.container.mounts
            if mount.source
            and (mount.kind is MountKind.VOLUME or mount.source in self._writable_binds_by_path)
        }

    def _explain_not_copied(self, bind: ServiceBindMount) -> tuple[str, str]:
        """Return why a source with content is not copied, and the closest fix."""
        source = self._sources.read_source(bind.mount.source)
        if bind.mount in find_database_mounts(bind.service.task.container):
            fix = "copy it into a named volume with `dray volume cp`"
            return "is the directory of a database, so it is not copied", fix
        if source.files is None:
            fix = "put it into the image, or into a named volume with `dray volume cp`"
            return f"{source.not_copyable_reason}, so it is not copied", fix
        volume = "otherwise use a named volume, and fill it with `dray volume cp`"
        if not bind.mount.read_only:
            what = (
                "a data file" if source.kind is MountSourceKind.FILE else "a directory with content"
            )
            fix = f"add `:ro` if the service only reads it; {volume}"
            return f"is {what} and mounted writable, so it is not copied", fix
        writer = self._find_overlapping_writable_bind(bind)
        assert writer is not None, "nothing else keeps a read-only source from being copied"
        name, path = writer.service.name, self._sources.format_path(writer.path)
        fix = f"add `:ro` there if {name} only reads it; {volume}"
        return f"is not copied, because {name} may write to {path}", fix

    def _build_refusal_hint(self, bind: ServiceBindMount, fix: str) -> str:
        hint = fix
        if (
            self._cluster_facts.local_node_identifiers
            and self._sources.read_source(bind.mount.source).has_content
        ):
            hint += (
                f"; or run {bind.service.name} here with `deploy.placement.constraints: "
                f"[node.hostname == {self._cluster_facts.local_node_identifiers[0]}]`"
            )
        return f"{hint}; if the nodes have this path, set `bind.create_host_path: false`"


def looks_like_config_file(files: LocalMountSources, path: str) -> bool:
    """Return whether a source is a small file that services do not seem to keep data in."""
    file = (files.read_source(path).files or {}).get("")
    return bool(file and file.content and not is_data_file(posixpath.basename(path), file.content))


def runs_on_this_host(cluster: ClusterFacts, service: ServiceSpec) -> bool:
    """Return whether this host is the only node that a service can run on."""
    if cluster.is_only_this_host or (cluster.has_one_node and cluster.local_node_identifiers):
        return True
    here = (name.lower() for name in cluster.local_node_identifiers)
    return not get_pinned_nodes(service).isdisjoint(here)


def find_deployed_source_path(bind: ServiceBindMount, old: Mount | None, directory: str) -> str:
    """Return where a deployed mount has the same relative source, if it is a written path."""
    if old is None or old.read_only or old.kind is not MountKind.BIND:
        return ""
    relative, path = posixpath.relpath(bind.path, directory), posixpath.normpath(old.source)
    tail = "/" + "/".join(part for part in relative.split("/") if part != "..")
    return path if path.endswith(tail) else ""


def iter_bind_mounts(project: ProjectSpec) -> Iterator[ServiceBindMount]:
    """Yield the bind mounts of all services."""
    for service in project.services:
        for mount in service.task.container.mounts:
            if mount.kind is MountKind.BIND:
                yield ServiceBindMount(service, mount)


def list_parent_directories(path: str) -> list[str]:
    """Return the directories above a path, outermost first, without the root."""
    return [path[:index] for index in range(1, len(path)) if path[index] == "/"]


def _creates_missing_source(mount: Mount) -> bool:
    """Return whether a node without the source creates it; otherwise the task fails there."""
    return mount.bind is None or mount.bind.create_host_path


def has_config_file_name(mount: Mount) -> bool:
    """Return whether both ends of a mount are named like a configuration file or a script."""
    ends = (mount.source, mount.target)
    return all(_CONFIG_FILE_NAME_PATTERN.fullmatch(posixpath.basename(path)) for path in ends)


def is_mounted_directly(cluster: ClusterFacts, bind: ServiceBindMount) -> bool:
    """Return whether no other node than this host will need the files of a mount."""
    is_needed_elsewhere = bind.mount.read_only and _runs_on_new_nodes(bind.service)
    return cluster.is_only_this_host and not is_needed_elsewhere


def _runs_on_new_nodes(service: ServiceSpec) -> bool:
    """Return whether a service starts tasks on nodes that join later, despite its bind mounts."""
    per_node = service.placement.replicas_per_node_max
    return service.mode.kind in GLOBAL_KINDS or 0 < per_node < service.mode.replicas


def get_pinned_nodes(service: ServiceSpec) -> set[str]:
    """Return the names, ids and addresses by which constraints tie a service to one node."""
    return {
        constraint.value.lower()
        for constraint in service.placement.constraints
        if constraint.op is ConstraintOp.EQUAL
        and constraint.key in _NODE_IDENTITY_KEYS
        and "/" not in constraint.value
    }


def make_mount_problem(
    config: Mapping[str, object], bind: ServiceBindMount, message: str, hint: str
) -> Problem:
    """Return a problem at the line of a mount; a service made of a hook has none."""
    name, services = bind.service.name, config["services"]
    assert isinstance(services, Mapping)
    for index, volume in enumerate((services.get(name) or {}).get("volumes") or ()):
        if volume.get("target") == bind.mount.target:
            mark = mark_at(config, ("services", name, "volumes", index))
            position = Position(*mark) if mark else None
            return Problem(position, f"services.{name}.volumes[{index}]", message, hint)
    return Problem(None, f"services.{name}.volumes", message, hint)
