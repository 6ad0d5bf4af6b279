"""Builds the runtime's container request (name, mounts, labels, environment) for a task attempt."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from dray.cluster.compose_names import LABEL_CHOSEN_NAME
from dray.cluster.docker_sockets import reaches_docker
from dray.model import (
    GPU_MILLIS_WHOLE,
    NO_EPOCH,
    ContainerSpec,
    ContentKind,
    ContentRef,
    DeviceRequest,
    Epoch,
    FileMount,
    ImageOptions,
    Mount,
    NetworkMode,
    ProjectParts,
    ResourceLimits,
    ResourceReservations,
    ServiceKey,
    ServiceRevision,
    SlotKey,
    StoreRevision,
    TaskAssignment,
    TaskSpecEntry,
    TaskTemplate,
    string_map,
)
from dray.names import ClusterId, TaskId, dns_label, format_default_hostname, job_of_run
from dray.node.agent.core.oom_scores import choose_oom_score
from dray.node.runtime.interface import (
    ContainerIdentity,
    ContainerNetwork,
    ContainerRequest,
    RefusalKind,
    Refused,
    is_plain_anonymous_volume,
)
from dray.templates.swarm import (
    STANDALONE_SERVICES_PROJECT,
    PlaceholderValues,
    TemplateProblems,
    expand_container,
    expand_volume,
    swarm_service_id,
    swarm_service_name,
)

_SERVICE_MODE_PREFIX: Final = "service:"
_CPU_QUOTA_US_MIN: Final = 1_000  # the kernel's

# Swarm names processors as the kernel does, images name them as Go does.
_UNAME_ARCHITECTURES: Final[Mapping[str, str]] = {
    "amd64": "x86_64",
    "arm64": "aarch64",
    "arm": "armv7l",
    "386": "i686",
}


@dataclass(frozen=True, slots=True)
class AttemptSpec:
    """One attempt of one task, with everything that it refers to.

    Attributes:
        cluster_id: The node's cluster.
        spec_entry: The specification of its service revision.
        project_parts: Networks, volumes and contents of its project.
        attempt: The number of its container; see `TaskState.container_number`.
        assignment_version: Of the assignment that it is from: epoch, and revision of the store.
    """

    cluster_id: ClusterId
    node_name: str
    task: TaskAssignment
    spec_entry: TaskSpecEntry
    project_parts: ProjectParts
    attempt: int
    node_id: str = ""
    assignment_version: tuple[Epoch, StoreRevision] = (NO_EPOCH, StoreRevision(0))

    @property
    def identity(self) -> ContainerIdentity:
        """The cluster, task and attempt that the container belongs to."""
        return ContainerIdentity(self.cluster_id, self.task.task_id, self.attempt, self.task.slot)

    @property
    def has_task_scoped_volumes(self) -> bool:
        """Whether its anonymous volumes are removed with the task, as in Swarm.

        Those of jobs would fill the disk, and so would those of `docker service create`, which no
        `down -v` ever removes.
        """
        return self.spec_entry.is_job or self.task.slot.project == STANDALONE_SERVICES_PROJECT


def format_container_name(work: AttemptSpec) -> str:
    """Return the Docker name of an attempt's container.

    It depends on the attempt alone, so that a container made just before the daemon was killed is
    found again.
    """
    return format_attempt_container_name(work.task.task_id, work.task.slot, work.attempt)


def format_attempt_container_name(task_id: TaskId, slot: SlotKey, attempt: int) -> str:
    """Return the Docker name of the container of an attempt."""
    label = f"{slot.project}-{dns_label(slot.service)}-{slot.slot}"
    return f"dray-{label}-{task_id[:10]}-{attempt}"


def make_placeholder_attempt(
    cluster_id: ClusterId, node_name: str, task_id: TaskId, slot: SlotKey, attempt: int
) -> AttemptSpec:
    """Return a placeholder for an attempt with an unknown spec; enough to stop its container."""
    empty_template = TaskTemplate(ContainerSpec(ImageOptions("")))
    revision = ServiceRevision(0)
    return AttemptSpec(
        cluster_id,
        node_name,
        TaskAssignment(task_id, slot, revision, NO_EPOCH, stop=True),
        TaskSpecEntry(slot.service_key, revision, empty_template),
        ProjectParts(slot.project),
        attempt,
    )


def list_namespace_providers(work: AttemptSpec) -> tuple[ServiceKey, ...]:
    """Return the services whose containers share a network, PID or IPC namespace with this one."""
    project = work.task.slot.project
    return tuple(ServiceKey(project, name) for name in work.spec_entry.template.lenders)


def resolve_non_cluster_network(
    work: AttemptSpec, shared: Mapping[ServiceKey, str]
) -> ContainerNetwork | None:
    """Return the network of a container outside the cluster's network; None: it is inside.

    Args:
        shared: Container ids of the services that `list_namespace_providers` returns.
    """
    template = work.spec_entry.template
    match template.network_mode:
        case NetworkMode.HOST:
            return ContainerNetwork("host")
        case NetworkMode.NONE:
            return ContainerNetwork("none")
        case NetworkMode.SERVICE:
            service = ServiceKey(work.task.slot.project, template.network_mode_target)
            return ContainerNetwork(f"container:{shared[service]}")
        case NetworkMode.CONTAINER:
            return ContainerNetwork(f"container:{template.network_mode_target}")
        case NetworkMode.CLUSTER:
            return None


def build_container_request(
    work: AttemptSpec,
    network: ContainerNetwork,
    *,
    mounts: tuple[Mount, ...],
    files: tuple[tuple[str, str], ...] = (),
    shared: Mapping[ServiceKey, str],
    previous_id: str = "",
) -> ContainerRequest:
    """Return the container of an attempt.

    Args:
        network: How it is attached.
        mounts: Its mounts, with the full names of volumes.
        files: (path on the node, path in the container) of its configs and secrets.
        shared: Container ids of the services that `list_namespace_providers` returns.
        previous_id: Container of the previous attempt, whose anonymous volumes are kept, as when
            Docker itself restarts a container. Empty: there is none.
    """
    if previous_id:
        mounts = tuple(mount for mount in mounts if not is_plain_anonymous_volume(mount))
    template = work.spec_entry.template
    security = replace(
        template.container.security,
        pid_mode=_resolve_namespace_mode(template.container.security.pid_mode, work, shared),
        ipc_mode=_resolve_namespace_mode(template.container.security.ipc_mode, work, shared),
        cap_drop=_list_dropped_capabilities(work.spec_entry),
    )
    slot = work.task.slot
    # Docker refuses a host name if the UTS namespace is another container's or the host's.
    shares_hostname = network.name.startswith(("container:", "host")) or security.uts_mode == "host"
    # Programs ask Docker for their own container by their host name: it stays the engine's, the id.
    keeps_id = reaches_docker(template.container)
    default_hostname = format_default_hostname(slot.service, slot.slot)
    hostname = work.project_parts.get_imported_hostname(slot.service, slot.slot) or default_hostname
    labels = (
        _build_swarm_labels(work) | _build_compose_labels(work) | dict(template.container.labels)
    )
    if template.container_name:
        labels[LABEL_CHOSEN_NAME] = template.container_name
    return ContainerRequest(
        name=format_container_name(work),
        identity=work.identity,
        spec=replace(
            template.container,
            mounts=mounts,
            security=security,
            limits=_apply_default_limits(work.spec_entry),
            labels=string_map(labels),
        ),
        network=network,
        devices=build_device_requests(template.reservations, work.task.gpu_ids),
        files=files,
        hostname="" if shares_hostname or keeps_id or template.container.hostname else hostname,
        environment=string_map(_build_dray_environment(work)),
        volumes_from=previous_id,
        has_task_scoped_volumes=work.has_task_scoped_volumes,
        is_job=work.spec_entry.is_job,
        is_attached=work.spec_entry.is_attached,
        reserved_memory_bytes=template.reservations.memory_bytes,
        default_oom_score=choose_oom_score(work.spec_entry, is_new=True),
    )


def _apply_default_limits(entry: TaskSpecEntry) -> ResourceLimits:
    """Fill the limits that a service leaves open with the defaults of its project's tenants."""
    limits = entry.template.container.limits
    defaults = entry.confinement.default_limits if entry.confinement else None
    if defaults is None:
        return limits
    if defaults.cpu_millis and not (limits.cpu_millis or limits.cpu_quota_us):
        if limits.cpu_period_us:  # Docker refuses `cpus` beside a period
            quota_us = max(_CPU_QUOTA_US_MIN, defaults.cpu_millis * limits.cpu_period_us // 1_000)
            limits = replace(limits, cpu_quota_us=quota_us)
        else:
            limits = replace(limits, cpu_millis=defaults.cpu_millis)
    return replace(
        limits,
        memory_bytes=limits.memory_bytes or defaults.memory_bytes,
        pids=limits.pids or defaults.pids,
    )


def _list_dropped_capabilities(entry: TaskSpecEntry) -> tuple[str, ...]:
    """Drop NET_RAW in a tenant's project: forged ARP would divert its neighbours' traffic."""
    security = entry.template.container.security
    named = {name.upper().removeprefix("CAP_") for name in (*security.cap_add, *security.cap_drop)}
    if entry.confinement is None or named & {"NET_RAW", "ALL"}:
        return security.cap_drop
    return (*security.cap_drop, "NET_RAW")


def _build_swarm_labels(work: AttemptSpec) -> dict[str, str]:
    """Return the labels by which dashboards and log collectors of Docker Swarm know containers."""
    slot = work.task.slot
    service = swarm_service_name(slot.project, slot.service)
    number = work.node_id if work.spec_entry.is_global else slot.slot
    stack = (
        {}
        if slot.project == STANDALONE_SERVICES_PROJECT
        else {"com.docker.stack.namespace": slot.project}
    )
    return stack | {
        "com.docker.swarm.node.id": work.node_id,
        "com.docker.swarm.service.id": swarm_service_id(slot.project, slot.service),
        "com.docker.swarm.service.name": service,
        "com.docker.swarm.task.id": work.task.task_id,
        "com.docker.swarm.task.name": f"{service}.{number}.{work.task.task_id}",
    }


def _build_compose_labels(work: AttemptSpec) -> dict[str, str]:
    """Return Compose's labels on the server of an import.

    `config-hash` is left out: since 2.16, Compose touches no container without it.
    """
    parts, slot = work.project_parts, work.task.slot
    if not parts.import_labels or parts.import_node_id != work.node_id:
        return {}
    service = (work.spec_entry.is_job and job_of_run(slot.service)) or slot.service
    return dict(parts.import_labels) | {
        "com.docker.compose.service": service,
        "com.docker.compose.container-number": str(slot.slot),
        "com.docker.compose.oneoff": str(service != slot.service),
    }


def build_device_requests(
    reservations: ResourceReservations, gpu_ids: tuple[str, ...]
) -> tuple[DeviceRequest, ...]:
    """Return the device requests for Docker, with the GPUs that the scheduler chose.

    A request for named GPUs is passed on as it is. So is one for all, unless `x-dray.gpu` asks for
    a share of one, or for certain models.

    Args:
        gpu_ids: The chosen GPUs, handed out to the requests in order; empty: none were chosen.
    """
    unassigned_gpus = list(gpu_ids)
    gpu = reservations.gpu
    is_narrowed = gpu is not None and bool(gpu.models or gpu.millis_per_gpu < GPU_MILLIS_WHOLE)
    requests = []
    for device in reservations.devices:
        is_gpu = device.driver == "nvidia" or "gpu" in device.capabilities
        if not is_gpu or not unassigned_gpus:
            requests.append(device)
            continue
        count = len(device.device_ids) or max(device.count, 1)
        is_as_written = device.device_ids or (device.count < 0 and not is_narrowed)
        chosen = replace(device, count=0, device_ids=tuple(unassigned_gpus[:count]))
        requests.append(device if is_as_written else chosen)
        del unassigned_gpus[:count]
    if unassigned_gpus:  # reserved without a device request
        requests.append(
            DeviceRequest("nvidia", device_ids=tuple(unassigned_gpus), capabilities=("gpu",))
        )
    return tuple(requests)


def _resolve_namespace_mode(mode: str, work: AttemptSpec, shared: Mapping[ServiceKey, str]) -> str:
    if not mode.startswith(_SERVICE_MODE_PREFIX):
        return mode
    service = ServiceKey(work.task.slot.project, mode.removeprefix(_SERVICE_MODE_PREFIX))
    return f"container:{shared[service]}"


def _build_dray_environment(work: AttemptSpec) -> dict[str, str]:
    """Return the `DRAY_…` variables of a container."""
    task, slot = work.task, work.task.slot
    epoch, revision = work.assignment_version
    return {
        "DRAY_PROJECT": slot.project,
        "DRAY_SERVICE": slot.service,
        "DRAY_SLOT": str(slot.slot),
        "DRAY_TASK": task.task_id,
        "DRAY_NODE": work.node_name,
        # A fencing token: it sorts higher for each later task of a slot, which is assigned only
        # after the previous one has ended. A store that compares tokens rejects the writer with the
        # lower one.
        "DRAY_FENCE": f"{epoch.generation:08d}.{revision:016d}.{task.task_id}",
    }


@dataclass(frozen=True, slots=True)
class ContentFileRequest:
    """A config or secret that an attempt needs as a file, and where it is mounted."""

    content: ContentRef
    mount: FileMount
    has_host_users: bool = False  # `userns_mode: host`


def list_file_requests(work: AttemptSpec) -> tuple[ContentFileRequest, ...] | Refused:
    """Return the files that an attempt needs; refused if the leader did not send one."""
    container = work.spec_entry.template.container
    refs = (*work.project_parts.contents, *work.spec_entry.files)  # the revision's own ones win
    known = {(ref.kind, ref.key): ref for ref in refs}
    requests = []
    for kind, mounts in (
        (ContentKind.CONFIG, container.configs),
        (ContentKind.SECRET, container.secrets),
    ):
        for mount in mounts:
            ref = known.get((kind, mount.source))
            if ref is None:
                what = kind.name.lower()
                return Refused(
                    RefusalKind.MOUNT_MISSING,
                    f"the {what} {mount.source} does not exist in the cluster",
                )
            requests.append(ContentFileRequest(ref, mount, bool(container.security.userns_mode)))
    return tuple(requests)


def build_placeholder_values(work: AttemptSpec, platform: str) -> PlaceholderValues:
    """Return the values of the placeholders for a task.

    Args:
        platform: That of the node, such as "linux/amd64".
    """
    slot, (os, _, architecture) = work.task.slot, platform.partition("/")
    return PlaceholderValues(
        slot.project,
        slot.service,
        work.spec_entry.labels,
        slot=0 if work.spec_entry.is_global else slot.slot,
        task_id=work.task.task_id,
        node_id=work.node_id,
        node_name=work.node_name,
        os=os,
        architecture=_UNAME_ARCHITECTURES.get(architecture, architecture),
    )


def expand_placeholders(work: AttemptSpec, values: PlaceholderValues) -> AttemptSpec | Refused:
    """Return an attempt with the placeholders of its container and volumes filled in.

    The leader lists a volume as creatable by the name that the file gives it when each task that
    mounts it may make its own here, otherwise by the names of those that are pinned to this node.
    """
    template = work.spec_entry.template
    if not template.container.placeholders:
        return work
    errors: TemplateProblems = {}
    container = expand_container(template.container, values, errors)
    mounted = {mount.source for mount in container.mounts}
    volumes = tuple(
        expand_volume(volume, values, errors) if volume.key in mounted else volume
        for volume in work.project_parts.volumes
    )
    if errors:
        path, error = next(iter(errors.items()))
        return Refused(RefusalKind.INVALID, f"{'.'.join(map(str, path))}: {error}")
    creatable = frozenset(work.project_parts.creatable_volumes)
    creatable_here = {
        filled.name
        for volume, filled in zip(work.project_parts.volumes, volumes, strict=True)
        if volume.name in creatable
    }
    parts = replace(
        work.project_parts,
        volumes=volumes,
        creatable_volumes=tuple(sorted(creatable | creatable_here)),
    )
    entry = replace(work.spec_entry, template=replace(template, container=container))
    return replace(work, spec_entry=entry, project_parts=parts)


def is_set_member(work: AttemptSpec) -> bool:
    """Return whether an attempt's service is a member of a set."""
    service = work.task.slot.service
    return any(member.service == service for member in work.project_parts.member_services)
