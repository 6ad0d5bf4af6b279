"""Validates a project on the server: refuses contradictions and unsupported settings.

The Compose loader checks most of this earlier, with file and line. But other programs use the API
too, so the same rules are enforced here.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from itertools import chain
from typing import Final

from dray.compose.checks.acceptance import find_contradictions, find_unsupported
from dray.compose.checks.network_limits import RECORD_HINT, count_replicas_that_fit
from dray.convert.wire import CONTENT_BYTES_MAX
from dray.errors import FailedPrecondition, InvalidRequest
from dray.model import (
    JOB_KINDS,
    NO_KEY,
    ONLY_BY_HAND,
    ClusterRecord,
    MountKind,
    NetworkEncryption,
    NetworkSpec,
    ProjectSpec,
    ServiceSpec,
)
from dray.model.extensions import FAILOVER_DELAY_MAX_S
from dray.names import check_project_name, check_service_name
from dray.scheduler.commands.core.rules.backups import check_backups
from dray.scheduler.commands.core.rules.replication import check_replication_values
from dray.scheduler.nodes.core.encryption import requires_encryption
from dray.scheduler.planning.jobs.schedule import Schedule
from dray.scheduler.store.core.snapshot import Snapshot

REPLICAS_MAX: Final = 100_000  # of one service: above any cluster that the tests have seen


def check_project(spec: ProjectSpec, beside: Collection[str] | None = None) -> None:
    """Refuse a project that contradicts itself, or asks for something that dray does not do.

    Args:
        beside: Services that exist beside those of `spec`, and may be referred to. None: unknown,
            so any may be.

    Raises:
        InvalidRequest: With the path of the field in `context["field"]`.
    """
    check_project_name(spec.name)
    _check_unique_names("services", (check_service_name(service.name) for service in spec.services))
    for section in ("networks", "volumes", "configs", "secrets"):
        _check_unique_names(section, (entry.key for entry in getattr(spec, section)))
    for service in spec.services:
        _check_service(spec, service)
    for section, entries in (("configs", spec.configs), ("secrets", spec.secrets)):
        for entry in entries:
            if len(entry.content) > CONTENT_BYTES_MAX:
                raise _invalid_field_error(
                    f"{section}.{entry.key}.content",
                    f"has {len(entry.content)} bytes; the limit is {CONTENT_BYTES_MAX}",
                )
    check_backups(spec)
    check_replication_values(spec)
    names = None if beside is None else {*beside, *(service.name for service in spec.services)}
    for refused in chain(find_unsupported(spec), find_contradictions(spec, names)):
        field = ".".join(map(str, refused.path))
        raise InvalidRequest(
            f"{field} {refused.message}", hint=refused.hint, context={"field": field}
        )


def _check_service(spec: ProjectSpec, service: ServiceSpec) -> None:
    field = f"services.{service.name}"
    if not 0 <= service.mode.replicas <= REPLICAS_MAX:
        raise _invalid_field_error(
            f"{field}.deploy.replicas", f"{service.mode.replicas} is not from 0 to {REPLICAS_MAX}"
        )
    if service.dray.run is not None:
        raise _invalid_field_error(f"{field}.x-dray.run", "can only be set by the cluster")
    if not 0 <= (service.dray.failover_delay_s or 0.0) <= FAILOVER_DELAY_MAX_S:
        raise _invalid_field_error(f"{field}.x-dray.failover_delay", "must be from 0s to 24h")
    if not 0 <= service.dray.timeout_s < math.inf:
        raise _invalid_field_error(f"{field}.x-dray.timeout", "must be a positive duration")
    for key, value in (("schedule", service.dray.schedule), ("timeout", service.dray.timeout_s)):
        if value and service.mode.kind not in JOB_KINDS:
            raise _invalid_field_error(
                f"{field}.x-dray.{key}", "is for jobs, and this service is not a job"
            )
    if service.dray.schedule not in ("", ONLY_BY_HAND):
        try:
            Schedule.parse(service.dray.schedule, service.dray.schedule_timezone)
        except InvalidRequest as error:
            raise _invalid_field_error(
                f"{field}.x-dray.schedule", f"has no time: {error.message}"
            ) from error
    container = service.task.container
    if not container.image.reference:
        raise _invalid_field_error(f"{field}.image", "is empty")
    mounted = (m.source for m in container.mounts if m.kind is MountKind.VOLUME and m.source)
    used = {
        "networks": (attachment.network for attachment in service.task.networks),
        "volumes": mounted,
        "configs": (mount.source for mount in container.configs),
        "secrets": (mount.source for mount in container.secrets),
    }
    for section, names in used.items():
        known = {entry.key for entry in getattr(spec, section)}
        for name in names:
            if name not in known:
                raise _invalid_field_error(
                    f"{field}.{section}", f"{name!r} is not among the project's {section}"
                )


def _check_unique_names(section: str, names: Iterable[str]) -> None:
    seen: set[str] = set()
    for name in names:
        if not name:
            raise _invalid_field_error(section, "has an entry without a name")
        if name in seen:
            raise _invalid_field_error(f"{section}.{name}", "occurs twice")
        seen.add(name)


def _invalid_field_error(field: str, text: str) -> InvalidRequest:
    return InvalidRequest(f"{field} {text}", context={"field": field})


def check_replica_capacity(
    snapshot: Snapshot,
    project: str,
    services: Iterable[ServiceSpec],
    networks: Iterable[NetworkSpec] = (),
) -> None:
    """Refuse more replicas than all nodes together have IP addresses for, or can publish.

    CPU and other resources are not checked, because a larger node may join later. A cluster without
    nodes accepts any count, since its nodes are still to join.

    Raises:
        InvalidRequest: The message says how many replicas the cluster can hold.
    """
    nodes, tasks_max = len(snapshot.nodes), snapshot.cluster.limits.tasks_per_node_max
    names = {network.key: network.name for network in networks}
    for service in services:
        if service.mode.replicas <= nodes:
            continue
        per_node = min(tasks_max, count_replicas_that_fit(service, names))
        replicas_max = nodes * per_node
        if nodes and service.mode.replicas > replicas_max:
            raise InvalidRequest(
                f"{service.mode.replicas} replicas of {project}/{service.name}: the cluster has "
                f"capacity for {replicas_max} ({per_node} on each of {nodes} "
                f"{'node' if nodes == 1 else 'nodes'})",
                hint=f"request at most {replicas_max}, or add nodes first"
                + (f"; or {RECORD_HINT}" if per_node < tasks_max else ""),
                context={"field": f"services.{service.name}.deploy.replicas"},
            )


def list_ipv6_warnings(
    cluster: ClusterRecord, project: ProjectSpec, deployed: ProjectSpec | None = None
) -> list[str]:
    """Return a warning that names the first new key without effect, if there is one."""
    known = _list_ipv6_keys(deployed) if deployed else ()
    keys = [key for key in _list_ipv6_keys(project) if key not in known]
    if cluster.range6_cidr or not keys:
        return []
    return [
        f"{keys[0]} has no effect while the cluster's IPv6 is off: `dray cluster network ipv6 on`"
    ]


def _list_ipv6_keys(project: ProjectSpec) -> list[str]:
    keys = [f"networks.{spec.key}.enable_ipv6" for spec in project.networks if spec.enable_ipv6]
    return keys + [
        f"the IPv6 address in services.{service.name}.ports"
        for service in project.services
        if any(":" in port.host_ip for port in service.ports)
    ]


def check_encrypted_networks(cluster: ClusterRecord, networks: Iterable[NetworkSpec]) -> None:
    """Refuse the first network whose traffic would be plain text against its file.

    Raises:
        InvalidRequest: With the path of the option in `context["field"]`.
    """
    state = cluster.encryption or NetworkEncryption()
    if state.is_enforced and not state.accepted_plain_zones:
        return
    where = f" inside {', '.join(state.accepted_plain_zones)}" if state.is_enforced else ""
    for network in filter(requires_encryption, networks):
        field = f"networks.{network.key}.driver_opts.encrypted"
        raise InvalidRequest(
            f"{field} requires encryption, and this cluster does not encrypt traffic{where}",
            hint="an operator can switch it on: `dray cluster network encrypt`",
            context={"field": field},
        )


def check_plain_node_allowed(cluster: ClusterRecord) -> None:
    """Refuse a host that cannot encrypt, if the cluster's nodes do.

    Raises:
        FailedPrecondition: With "cannot_encrypt" in `context["field"]`.
    """
    if cluster.encryption is not None and cluster.encryption.sending_key_number != NO_KEY:
        raise FailedPrecondition(
            "this cluster encrypts the traffic between its nodes, and this host cannot",
            context={"field": "cannot_encrypt"},
        )


def check_scalable(spec: ServiceSpec, replicas: int, *, is_stop: bool) -> None:
    """Refuse a number of replicas that a service cannot have."""
    is_switched = spec.is_stopped or (is_stop and not replicas and spec.is_stoppable)
    if not (spec.is_scalable or is_switched):
        kind = spec.mode.kind.name.lower().replace("_", "-")
        raise FailedPrecondition(
            f"service {spec.name} is {kind}, only replicated services can be scaled",
            hint="change deploy.mode in the file",
        )
    if not 0 <= replicas <= REPLICAS_MAX:
        raise InvalidRequest(
            f"{replicas} replicas of {spec.name}: the number must be from 0 to {REPLICAS_MAX}",
            context={"field": "replicas"},
        )
    if spec.dray.singleton and replicas > 1:
        raise FailedPrecondition(
            f"service {spec.name} is a singleton, which runs one copy",
            hint="remove x-dray.singleton from the file",
        )
