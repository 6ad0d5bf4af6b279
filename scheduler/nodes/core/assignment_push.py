"""Builds the message with a node's assignment from a snapshot of the store.

Stored assignments only name service revisions. The message also holds those revisions, and what the
tasks' projects need on the node: networks, volumes, contents, addresses of services. Changes that a
newer revision makes without replacing tasks, such as `endpoint_mode` or another restart rule, apply
to tasks of the older one as well.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import replace
from itertools import groupby
from operator import itemgetter
from typing import TypeAlias

from dray.cluster.node_messages import AssignmentPush
from dray.data.kinds import classify_volume
from dray.model import (
    GLOBAL_KINDS,
    Assignment,
    ContentKind,
    ContentRef,
    MemberService,
    MountKind,
    NetworkSpec,
    ProjectParts,
    ServiceAddress,
    ServiceKey,
    ServiceRecord,
    ServiceRevision,
    TaskSpecEntry,
    TrafficShare,
    VolumeSpec,
    keeps_data,
)
from dray.names import NodeId
from dray.scheduler.nodes.core.compose_parts import add_compose_parts
from dray.scheduler.nodes.core.held_services import index_paused_projects, list_held_services
from dray.scheduler.nodes.core.volume_owners import is_lent_by_admin, may_adopt
from dray.scheduler.planning.reconcile.data.anonymous_volumes import (
    list_anonymous_volumes,
    list_project_volumes,
)
from dray.scheduler.planning.reconcile.data.member_sets import list_sets
from dray.scheduler.planning.reconcile.data.protection import with_default_copies
from dray.scheduler.planning.reconcile.data.volumes import volume_name_for_slot
from dray.scheduler.planning.reconcile.listening_ports import with_expected_ports
from dray.scheduler.planning.rollout import target_revision
from dray.scheduler.planning.round.replaced_slots import list_replaced_slots
from dray.scheduler.state.core.revision_files import list_mounted_files
from dray.scheduler.store.core.kept_records import KeptTask
from dray.scheduler.store.core.records import ProjectRecord
from dray.scheduler.store.core.revisions import FileKey, index_contents
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.templates.swarm import ValueScope, has_placeholders, value_scope

_RevisionKey: TypeAlias = tuple[str, str, ServiceRevision]  # plain, so that hashing it is cheap


class PushCache:
    """What the assignments of one snapshot have in common, so that it is built once."""

    def __init__(self, snapshot: Snapshot) -> None:
        """Start empty."""
        self.snapshot = snapshot
        self._revisions: dict[_RevisionKey, tuple[ServiceRecord, TaskSpecEntry] | None] = {}
        self._parts: dict[tuple[str, tuple[_RevisionKey, ...]], ProjectParts] = {}
        self._paused_projects: dict[NodeId, set[str]] | None = None
        self._kept_tasks: dict[NodeId, list[KeptTask]] = {}
        for task in snapshot.kept_tasks.values():
            self._kept_tasks.setdefault(task.node_id, []).append(task)

    def add_kept_tasks(self, assignment: Assignment) -> Assignment:
        """Return an assignment with the tasks and slots whose stopped containers are to stay."""
        tasks = self._kept_tasks.get(assignment.node_id, ())
        return replace(
            assignment,
            kept_task_ids=tuple(sorted(task.task_id for task in tasks)),
            startable_task_ids=tuple(sorted(task.task_id for task in tasks if task.is_startable)),
            replaced_slots=list_replaced_slots(self.snapshot, assignment.node_id),
        )

    def find_revision(self, key: _RevisionKey) -> tuple[ServiceRecord, TaskSpecEntry] | None:
        """Return a revision with its files, and as nodes get it; None: it is not stored."""
        if key not in self._revisions:
            snapshot, revision = self.snapshot, None
            if record := snapshot.service_revision(ServiceKey(key[0], key[1]), key[2]):
                entry = _with_in_place_changes(snapshot, record).spec_entry
                if (files := list_mounted_files(snapshot, record)) or record.files:
                    record, entry = replace(record, files=files), replace(entry, files=files)
                revision = (record, with_expected_ports(snapshot, entry))
            self._revisions[key] = revision
        return self._revisions[key]

    def build_parts(
        self, assignment: Assignment, project: str, keys: tuple[_RevisionKey, ...]
    ) -> ProjectParts:
        """Return what a node needs of a project, to run these revisions of it."""
        parts = self._parts.get((project, keys))
        if parts is None:
            records = [record for record, _ in filter(None, map(self.find_revision, keys))]
            parts = _project_parts(self.snapshot, assignment, project, records)
            names = (address.service for address in parts.service_addresses)
            parts = replace(parts, held_services=list_held_services(self.snapshot, project, names))
            parts = add_compose_parts(self.snapshot, parts)
            if not parts.volumes:  # only those depend on the node and on its slots
                self._parts[project, keys] = parts
        return parts

    def add_paused_services(
        self, node_id: NodeId, projects: Iterable[ProjectParts]
    ) -> tuple[ProjectParts, ...]:
        """Return a node's projects, with the held services whose tasks it may have given up."""
        if self._paused_projects is None:
            self._paused_projects = index_paused_projects(self.snapshot)
        by_name = {parts.project: parts for parts in projects}
        for name in self._paused_projects.get(node_id, ()):
            record = self.snapshot.projects.get(name)
            services = (counter.service for counter in record.counters) if record else ()
            if held := list_held_services(self.snapshot, name, services):
                by_name[name] = replace(by_name.get(name, ProjectParts(name)), held_services=held)
        return tuple(by_name[name] for name in sorted(by_name))


def build_assignment_push(
    snapshot: Snapshot, node_id: NodeId, cache: PushCache | None = None
) -> AssignmentPush | None:
    """Return a node's complete assignment; None: it was never assigned anything.

    Args:
        cache: Shared by the calls for one snapshot.
    """
    assignment = snapshot.assignments.get(node_id)
    if assignment is None:
        return None
    cache = cache or PushCache(snapshot)
    assert cache.snapshot is snapshot
    keys = sorted({(t.slot.project, t.slot.service, t.service_revision) for t in assignment.tasks})
    stopping = {(t.slot.service_key, t.service_revision) for t in assignment.tasks if t.stop}
    specs = tuple(
        _with_requested_grace(snapshot, entry)
        if stopping and (entry.service, entry.service_revision) in stopping
        else entry
        for _, entry in filter(None, map(cache.find_revision, keys))
    )
    projects = tuple(
        cache.build_parts(assignment, project, tuple(own))
        for project, own in groupby(keys, itemgetter(0))
    )
    return AssignmentPush(
        cache.add_kept_tasks(replace(assignment, specs=specs)),
        cache.add_paused_services(node_id, projects),
    )


def _with_in_place_changes(snapshot: Snapshot, record: ServiceRecord) -> ServiceRecord:
    """Return the newest revision under this one's number, if both have the same tasks."""
    newest = snapshot.services.get(ServiceKey(record.project, record.spec.name))
    if newest is None or newest.revision == record.revision:
        return record
    is_same = newest.spec.keeps_tasks_of(record.spec)
    return replace(newest, revision=record.revision) if is_same else record


def _with_requested_grace(snapshot: Snapshot, entry: TaskSpecEntry) -> TaskSpecEntry:
    """Return a revision with the grace period of the write that ends its tasks (`dray stop -t`)."""
    key = entry.service
    project, newest = snapshot.projects.get(key.project), snapshot.services.get(key)
    counters = project.counters if project else ()
    index = bisect_left(counters, key.service, key=lambda counter: counter.service)
    is_listed = index < len(counters) and counters[index].service == key.service
    grace_s = counters[index].stop_grace_s if is_listed else None
    if grace_s is None:
        return entry
    if newest is not None and not newest.spec.is_stopped:
        # Tasks that the write has left running, or that a rollback has kept, have their own.
        target = snapshot.service_revision(key, target_revision(newest, snapshot.rollouts.get(key)))
        own = snapshot.service_revision(key, entry.service_revision)
        if target is None or own is None:
            return entry
        if target.spec.keeps_tasks_of(own.spec) and not target.awaits_restart(own.revision):
            return entry
    container = replace(entry.template.container, stop_grace_s=grace_s)
    return replace(entry, template=replace(entry.template, container=container))


def _project_parts(
    snapshot: Snapshot, assignment: Assignment, name: str, records: list[ServiceRecord]
) -> ProjectParts:
    # The newest revision counts: an address that it gave up may belong to another service by now.
    newest = {r.spec.name: snapshot.services.get(ServiceKey(name, r.spec.name), r) for r in records}
    addresses = tuple(
        ServiceAddress(service, record.vip)
        for service, record in sorted(newest.items())
        if record.vip
    )
    shares = tuple(
        TrafficShare(record.spec.name, record.revision, percent)
        for record in records
        if (percent := _canary_share(snapshot, record)) is not None
    )
    project = snapshot.projects.get(name)
    if project is None:
        return ProjectParts(name, service_addresses=addresses, traffic_shares=shares)
    networks = {
        attachment.network for record in records for attachment in record.spec.task.networks
    }
    # A node would take an undefined network's key as its name, which may be another project's.
    undefined = sorted(networks - {network.key for network in project.spec.networks})
    specs = (*project.spec.networks, *(NetworkSpec(key, f"{name}_{key}") for key in undefined))
    anonymous = (v for r in records for v in list_anonymous_volumes(snapshot, name, r.spec))
    sources = _volume_sources(records) | {volume.mount.source for volume in anonymous}
    volumes = tuple(
        with_default_copies(snapshot, name, spec)
        for spec in list_project_volumes(snapshot, name)
        if spec.key in sources
    )
    global_sources = _volume_sources(
        record for record in records if record.spec.mode.kind in GLOBAL_KINDS
    )
    creatable: set[str] = set()
    for volume in volumes:
        if volume.external:
            continue
        if (
            volume.key in global_sources
            or not classify_volume(volume).pins_service
            or value_scope(volume.name) is ValueScope.TASK
        ):
            creatable.add(volume.name)
        else:
            names = _volume_names(volume, assignment, records)
            creatable |= {
                volume_name
                for volume_name in names
                if _may_create_volume(snapshot, name, volume, volume_name, assignment)
            }
    return ProjectParts(
        name,
        tuple(network for network in specs if network.key in networks),
        volumes,
        tuple(sorted(creatable)),
        _content_refs(project, records),
        addresses,
        shares,
        _list_member_services(snapshot, name),
        adoptable_volumes=tuple(
            volume_name
            for volume in volumes
            if classify_volume(volume).pins_service
            for volume_name in sorted(_volume_names(volume, assignment, records))
            if may_adopt(snapshot, VolumeKey(name, volume_name), assignment.node_id)
        ),
        tenant_volumes=_list_tenant_volumes(snapshot, project, records),
    )


def _list_tenant_volumes(
    snapshot: Snapshot, project: ProjectRecord, records: Iterable[ServiceRecord]
) -> tuple[str, ...]:
    keys = _volume_sources(r for r in records if r.confinement and r.confinement.is_by_tenant)
    return tuple(
        volume.key
        for volume in project.spec.volumes
        if volume.key in keys and not is_lent_by_admin(snapshot, project.spec.name, volume)
    )


def _list_member_services(snapshot: Snapshot, project: str) -> tuple[MemberService, ...]:
    return tuple(
        MemberService(service, member_set.name, replicas)
        for member_set in list_sets(snapshot, project)
        for service, replicas in Counter(slot.service for slot in member_set.members).items()
    )


def _canary_share(snapshot: Snapshot, record: ServiceRecord) -> int | None:
    """Return the share of the traffic of the new revision of an update; None: it has none."""
    rollout = snapshot.rollouts.get(ServiceKey(record.project, record.spec.name))
    if rollout is None or rollout.traffic_percent is None:
        return None
    target = snapshot.service_revision(rollout.service, rollout.to_revision)
    if target is None or not target.spec.keeps_tasks_of(record.spec):
        return None
    return rollout.traffic_percent


def _volume_sources(records: Iterable[ServiceRecord]) -> set[str]:
    """Return the keys of the volumes that tasks of these revisions mount."""
    return {
        mount.source
        for record in records
        for mount in record.spec.task.container.mounts
        if mount.kind in (MountKind.VOLUME, MountKind.CLUSTER)
    }


def _volume_names(
    volume: VolumeSpec, assignment: Assignment, records: Iterable[ServiceRecord]
) -> set[str]:
    """Return a volume's actual names for a node's tasks; the name may contain the slot number."""
    if not has_placeholders(volume.name):
        return {volume.name}
    specs = {
        ServiceKey(record.project, record.spec.name): record.spec
        for record in records
        if volume.key in _volume_sources((record,))
    }
    return {
        volume_name_for_slot(volume.name, key, specs[key], task.slot.slot)
        for task in assignment.tasks
        if (key := task.slot.service_key) in specs
    }


def _may_create_volume(
    snapshot: Snapshot, project: str, volume: VolumeSpec, name: str, assignment: Assignment
) -> bool:
    """Return whether a node may create a local volume.

    Only the node that it is pinned to may, and a volume that holds data is created only once.
    """
    pin = snapshot.volume_pins.get(VolumeKey(project, name))
    if pin is None or pin.node_id != assignment.node_id:
        return False
    return not (pin.is_made and keeps_data(volume.driver, volume.driver_opts))


def _content_refs(
    project: ProjectRecord, records: Collection[ServiceRecord]
) -> tuple[ContentRef, ...]:
    """Return the files that these revisions name, their secrets, and all credentials."""
    secrets: set[FileKey] = set()
    for record in records:
        mounts = record.spec.task.container.secrets
        mounted = {(ContentKind.SECRET, mount.source) for mount in mounts}
        secrets |= mounted - index_contents(record.files).keys()
    shared = [
        ref
        for ref in project.contents
        if ref.kind is ContentKind.REGISTRY_AUTH or (ref.kind, ref.key) in secrets
    ]
    return (*shared, *dict.fromkeys(ref for record in records for ref in record.files))
