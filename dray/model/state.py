"""Defines assignments: the tasks that the leader tells a node to run, and what they need.

An assignment comes with the specs, networks, volumes and content references of its tasks.

Three kinds of state are kept apart: *desired* state is `ServiceSpec`; *observed* state is what
nodes report, or unknown; a *verdict* is a final conclusion that the leader has stored.
"""

from __future__ import annotations

from dataclasses import dataclass

from dray.model.confinement import Confinement
from dray.model.contents import ContentRef
from dray.model.extensions import UnhealthyAction
from dray.model.keys import Epoch, ServiceKey, ServiceRevision, SlotKey, StoreRevision
from dray.model.ports import PublishedPort
from dray.model.project import NetworkSpec, VolumeSpec
from dray.model.service import Dependency, TaskTemplate
from dray.model.task import ExpectedPorts
from dray.model.values import StringMap
from dray.names import ClusterId, NodeId, TaskId


@dataclass(frozen=True, slots=True)
class TaskAssignment:
    """One task that a node should run.

    Attributes:
        task_id: The task.
        slot: The task's slot.
        service_revision: Which revision of the service.
        epoch: Term of the leader that placed it. Of two tasks in one slot, the one with the higher
            (epoch, task id) wins.
        stop: Whether the task must stop; it stays listed until its exit is reported.
        gpu_ids: GPUs that placement has chosen for it on its node, by the driver's ids.
        needs_successor: The stop relies on another task of the slot, which served when it was
            ordered. A node that has reason to doubt that asks again; see `AttemptReport`.
    """

    task_id: TaskId
    slot: SlotKey
    service_revision: ServiceRevision
    epoch: Epoch
    stop: bool = False
    gpu_ids: tuple[str, ...] = ()
    needs_successor: bool = False


@dataclass(frozen=True, slots=True)
class TaskSpecEntry:
    """The task spec of a service revision, sent and stored once for all its tasks.

    `ServiceRecord.spec_entry` makes one.

    Attributes:
        service: The service.
        service_revision: Number of the revision, from 1.
        template: What each of its tasks runs.
        ports: Ports of the service that are reachable from outside.
        depends_on: Which services come first; the node waits for those that have a task on it.
        is_job: The service's tasks run to completion: never restored from disk, never restarted
            after a success.
        singleton: The service runs at most one copy at any time: never started from disk.
        client_ip_affinity: Connections of one client address through the service's virtual IP go to
            one replica.
        is_global: The service has one task on each node.
        labels: Labels of the service, if placeholders may name them.
        sleeps: Scale to zero: the node stops the first task's container while it has no
            connections, and starts it again on the next connection.
        confinement: The restrictions of a tenant's revision. None: the project is not a tenant's.
        prefer_same_zone: Callers prefer the replicas in their own zone.
        on_unhealthy: What a node does with an unhealthy container. None: KEEP for a container with
            data, otherwise RESTART.
        unavailable_max: Unhealthy replicas that restart at a time; None or 0: one.
        has_ingress: The cluster's proxies send it requests.
        is_attached: The task's container starts once a client has attached.
        route_ports: The container ports of its routes, ascending.
        expected_ports: The ports that the tasks are expected to listen on. None: their ports are
            not checked.
        keeps_container: A task starts its container again, rather than a new one.
        files: The files that its revision names. `ProjectParts.contents` may have others under
            their keys.
        creates_container: A task that arrives with `stop` gets its container, which is not started.
    """

    service: ServiceKey
    service_revision: ServiceRevision
    template: TaskTemplate
    ports: tuple[PublishedPort, ...] = ()
    depends_on: tuple[Dependency, ...] = ()
    is_job: bool = False
    singleton: bool = False
    client_ip_affinity: bool = False
    is_global: bool = False
    labels: StringMap = ()
    sleeps: bool = False
    confinement: Confinement | None = None
    prefer_same_zone: bool = False
    on_unhealthy: UnhealthyAction | None = None
    unavailable_max: int | None = None
    has_ingress: bool = False
    is_attached: bool = False
    route_ports: tuple[int, ...] = ()
    expected_ports: ExpectedPorts | None = None
    keeps_container: bool = False
    files: tuple[ContentRef, ...] = ()
    creates_container: bool = False

    @property
    def has_project_image(self) -> bool:
        """Whether nodes keep its image under `dray.images.project_image_name`."""
        return self.confinement is not None and self.confinement.has_project_image


@dataclass(frozen=True, slots=True)
class Assignment:
    """The tasks that one node should run. Without an assignment, a node keeps what it runs.

    Only an empty assignment means: stop everything.

    Attributes:
        cluster_id: The cluster.
        node_id: The node.
        epoch: Term of the leader that wrote it.
        mod_revision: Store revision of the write. A node refuses a lower (epoch, mod_revision) than
            it has seen.
        tasks: The tasks, sorted by slot, then task id; at most `NodeCapacity.tasks_max`.
        specs: What the tasks' service revisions run, each once.
        kept_task_ids: Tasks that may be assigned again, so the node keeps their stopped containers.
        startable_task_ids: The kept tasks whose containers may run if a user starts them with
            `docker start`.
        replaced_slots: Slots whose tasks have left the node since their services were last
            deployed, so the node keeps those stopped containers that have changed files.
    """

    cluster_id: ClusterId
    node_id: NodeId
    epoch: Epoch
    mod_revision: StoreRevision
    tasks: tuple[TaskAssignment, ...] = ()
    specs: tuple[TaskSpecEntry, ...] = ()
    kept_task_ids: tuple[TaskId, ...] = ()
    startable_task_ids: tuple[TaskId, ...] = ()
    replaced_slots: tuple[SlotKey, ...] = ()

    @property
    def version(self) -> tuple[Epoch, StoreRevision]:
        """What orders two assignments of one node."""
        return (self.epoch, self.mod_revision)


@dataclass(frozen=True, slots=True)
class ProjectParts:
    """The project-level objects that a node's tasks need, such as networks and volumes.

    Attributes:
        project: The project.
        networks: Networks that tasks on this node are on.
        volumes: Volumes that tasks on this node mount.
        creatable_volumes: Names of Docker volumes that the node may make, as the leader has pinned
            them here. Any other must exist.
        contents: Configs, secrets and registry credentials that tasks on this node use.
        service_addresses: Virtual IPs of services that have tasks on this node.
        traffic_shares: Shares of the traffic that revisions get during a canary update.
        member_services: The project's services whose replicas are members of a set, on any node.
        adoptable_volumes: Names of Docker volumes that the node takes over for the project, whoever
            has created them.
        tenant_volumes: Keys of the volumes that a tenant has named: the node refuses one from
            outside the cluster.
        held_services: Services whose new connections wait for the successor of a task that this
            node has stopped.
        imported_hostnames: The host names that slots keep from an import, by "SERVICE.SLOT".
        has_compose_names: The flag of the project's source, for nodes of 904913595.
        import_node_id: The node on which the project was imported, and which stops Compose's
            containers of it.
        import_directory: The project's directory under Compose; empty: unknown.
        import_services: All services of an imported project, on whichever node they run.
        import_labels: Compose's labels for the project's new containers on the node of its import.
    """

    project: str
    networks: tuple[NetworkSpec, ...] = ()
    volumes: tuple[VolumeSpec, ...] = ()
    creatable_volumes: tuple[str, ...] = ()
    contents: tuple[ContentRef, ...] = ()
    service_addresses: tuple[ServiceAddress, ...] = ()
    traffic_shares: tuple[TrafficShare, ...] = ()
    member_services: tuple[MemberService, ...] = ()
    adoptable_volumes: tuple[str, ...] = ()
    tenant_volumes: tuple[str, ...] = ()
    held_services: tuple[str, ...] = ()
    imported_hostnames: StringMap = ()
    has_compose_names: bool = False
    import_node_id: NodeId | None = None
    import_directory: str = ""
    import_services: tuple[str, ...] = ()
    import_labels: StringMap = ()

    def get_imported_hostname(self, service: str, slot: int) -> str:
        """Return the host name of the Compose container that a slot has replaced, if it is kept."""
        return dict(self.imported_hostnames).get(f"{service}.{slot}", "")


@dataclass(frozen=True, slots=True)
class MemberService:
    """A service whose replicas are members of a set; `replicas` includes stopped ones."""

    service: str
    set_name: str
    replicas: int


@dataclass(frozen=True, slots=True)
class ServiceAddress:
    """A service's virtual IP in the cluster's range for services."""

    service: str
    vip: str


@dataclass(frozen=True, slots=True)
class TrafficShare:
    """The share of a service's traffic that a revision gets; revisions without one get the rest.

    `percent` is for all revisions of the service that have a share together.
    """

    service: str
    service_revision: ServiceRevision
    percent: int
