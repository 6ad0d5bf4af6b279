"""Holds what the leader knows about one node, and derives what planning sees of it."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.cluster.node_messages import (
    ContainerConflict,
    DamagedObject,
    EncryptionReport,
    Goodbye,
    GoodbyeKind,
    KeptVolumeReport,
    LoadedRoutes,
    NodeVolume,
    PullProgress,
    ReplacedContainer,
    TaskLayer,
)
from dray.cluster.port_reports import ServicePorts
from dray.model import (
    Fault,
    NodeCondition,
    NodeInfo,
    NodeUsage,
    ServiceKey,
    SlotKey,
    StringMap,
    TaskUsage,
)
from dray.names import TaskId
from dray.scheduler.nodes.core.conditions import (
    HostStatus,
    StreamKind,
    StreamStatus,
)
from dray.scheduler.planning.reconcile.inputs.observed import (
    NodeObservation,
)
from dray.scheduler.store.core.planner_time import NO_TIME, PlannerTime
from dray.views import EntryReport, FloatingReport, HostPathReport, Orphan, SecondServer


@dataclass(slots=True)
class NodeState:
    """What is known about one node in this term."""

    stream: StreamStatus
    condition: NodeCondition = NodeCondition.UNKNOWN
    since_unix_s: PlannerTime = NO_TIME
    last_ready_at_s: float | None = None
    reconnected_at_s: float = -math.inf
    cut_off_zone: str = ""
    incarnation: int = 0
    info: NodeInfo | None = None
    usage: NodeUsage | None = None
    task_usage: dict[TaskId, TaskUsage] = field(default_factory=dict)
    faults: tuple[Fault, ...] = ()
    damaged_objects: tuple[DamagedObject, ...] = ()
    conflicts: tuple[ContainerConflict, ...] = ()
    replaced_containers: tuple[ReplacedContainer, ...] = ()
    uncovered_programs: StringMap = ()
    started_kept_tasks: tuple[TaskId, ...] = ()
    overloaded_until_s: float = -math.inf  # infinite while it reports that fault
    clone_fault: Fault | None = None
    encryption: EncryptionReport | None = None
    goodbye: Goodbye | None = None
    assignment_refusal: str = ""
    version_gap: str = ""
    tasks: set[TaskId] = field(default_factory=set)
    has_all_attempts: bool = False
    orphans: tuple[Orphan, ...] = ()
    volumes: dict[str, NodeVolume] = field(default_factory=dict)
    has_all_volumes: bool = False
    second_servers: tuple[SecondServer, ...] = ()
    host_paths: tuple[HostPathReport, ...] = ()
    kept_volumes: KeptVolumeReport | None = None
    layers: tuple[TaskLayer, ...] | None = None
    routes: Mapping[ServiceKey, LoadedRoutes] | None = None
    ingress_error: str = ""
    service_ports: Mapping[ServiceKey, ServicePorts] | None = None
    busy_ports: tuple[str, ...] = ()
    default_port_address: str = ""
    entry: EntryReport | None = None
    floating: FloatingReport | None = None
    pulls: tuple[PullProgress, ...] = ()
    decode_error: str = ""
    lease_granted_at_s: float = 0.0
    lease_expires_unix_s: PlannerTime = NO_TIME
    has_lease_expired: bool = False
    is_catching_up: bool = False
    engine_down_since_unix_s: PlannerTime = NO_TIME
    host: HostStatus | None = None
    host_silent_since_unix_s: PlannerTime = NO_TIME
    cached_observation: NodeObservation | None = None
    """The cached result of `observation`; None: something has changed since."""

    @property
    def is_leaving(self) -> bool:
        """Whether it announced that it leaves permanently."""
        return self.goodbye is not None and self.goodbye.kind is GoodbyeKind.SHUTDOWN

    def observation(self) -> NodeObservation:
        """Return what planning sees of the node."""
        if self.cached_observation is None:
            is_connected = self.stream.kind is StreamKind.UP
            adopted = {n: v.is_from_compose for n, v in self.volumes.items() if v.is_adopted}
            self.cached_observation = NodeObservation(
                self.condition,
                self.since_unix_s,
                self.info,
                self.usage,
                self.faults if self.clone_fault is None else (*self.faults, self.clone_fault),
                is_leaving=self.is_leaving,
                has_reported_all_attempts=self.has_all_attempts,
                volumes=frozenset(self.volumes),
                volume_keys={n: (v.project, v.key) for n, v in self.volumes.items()},
                has_reported_all_volumes=self.has_all_volumes,
                unreadable_volumes=frozenset(n for n, v in self.volumes.items() if v.is_unreadable),
                adopted_volumes=adopted,
                database_volumes=frozenset(n for n, v in self.volumes.items() if v.has_database),
                kept_volumes=self.kept_volumes,
                layers={layer.task_id: layer for layer in self.layers or ()},
                has_reported_layers=self.layers is not None,
                routes=self.routes,
                ingress_error=self.ingress_error,
                service_ports=self.service_ports,
                busy_ports=self.busy_ports,
                default_port_address=self.default_port_address,
                damaged_objects=self.damaged_objects,
                conflicts=self.conflicts,
                replaced_containers=self.replaced_containers,
                uncovered_programs=self.uncovered_programs,
                started_kept_tasks=self.started_kept_tasks,
                entry=self.entry,
                floating=self.floating,
                unreadable_report_error=self.decode_error,
                assignment_rejection=self.assignment_refusal,
                version_gap=self.version_gap,
                singleton_lease_expiry_unix_s=self.lease_expires_unix_s,
                has_singleton_lease_expired=self.has_lease_expired,
                is_catching_up=self.is_catching_up,
                paths=self.encryption.paths if self.encryption and is_connected else None,
                cut_off_zone=self.cut_off_zone,
                engine_unresponsive_since_unix_s=self.engine_down_since_unix_s,
                anonymous_volumes={
                    SlotKey(volume.project, key.service, key.slot): volume.used_unix_s
                    for volume in sorted(self.volumes.values(), key=lambda v: v.used_unix_s)
                    if (key := parse_anonymous_key(volume.key)) is not None
                },
                anonymous_data=frozenset(
                    (SlotKey(volume.project, key.service, key.slot), key.container_path)
                    for volume in self.volumes.values()
                    if not volume.is_dispensable and (key := parse_anonymous_key(volume.key))
                ),
                anonymous_databases=frozenset(
                    (SlotKey(volume.project, key.service, key.slot), key.container_path)
                    for volume in self.volumes.values()
                    if volume.has_database and (key := parse_anonymous_key(volume.key))
                ),
                latest_anonymous_volumes=_find_latest_anonymous(self.volumes.values()),
                unused_volumes=frozenset(n for n, v in self.volumes.items() if v.is_unused),
                local_plugin_volumes=frozenset(
                    name for name, volume in self.volumes.items() if volume.is_local_plugin
                ),
                second_servers=self.second_servers,
                host_paths=self.host_paths,
                is_host_up=self.host.is_up if self.host else None,
                host_silent_since_unix_s=self.host_silent_since_unix_s,
            )
        return self.cached_observation


def _find_latest_anonymous(volumes: Iterable[NodeVolume]) -> dict[SlotKey, dict[str, NodeVolume]]:
    """Return the volumes that each slot's next container would inherit, by path."""
    latest: dict[SlotKey, dict[str, NodeVolume]] = {}
    for volume in sorted(volumes, key=lambda volume: (volume.used_unix_s, volume.created_unix_s)):
        if not volume.is_unused and (key := parse_anonymous_key(volume.key)):
            slot = SlotKey(volume.project, key.service, key.slot)
            latest.setdefault(slot, {})[key.container_path] = volume
    return latest
