"""Converts one entry of `services:` into a `ServiceSpec`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from dray.compose.project.containers.container import convert_container
from dray.compose.project.containers.limits import convert_reservations
from dray.compose.project.deploy import (
    convert_endpoint_mode,
    convert_placement,
    convert_restart_policy,
    convert_service_mode,
    convert_update_policy,
)
from dray.compose.project.extensions import ingress, xdray
from dray.compose.project.extensions.autoscale import resolve_autoscale_settings
from dray.compose.project.extensions.schedule import schedule_from_labels
from dray.compose.project.networks import (
    convert_attachments,
    convert_links,
    convert_network_mode,
    convert_ports,
)
from dray.compose.project.reader import ConfigCursor
from dray.compose.types import SERVICE_COMPLETED_CONDITION
from dray.errors import DrayError
from dray.model import (
    JOB_KINDS,
    Dependency,
    DependencyCondition,
    NetworkAttachment,
    RestartPolicy,
    ServiceSpec,
    TaskTemplate,
)
from dray.names import check_service_name

_KEYS_HANDLED_BEFORE_CONVERSION: Final = ("extends", "profiles", "label_file", "env_file")
_RESERVED_LABEL_PREFIX: Final = "dray."
_DEPENDENCY_CONDITIONS: Final = {
    "": DependencyCondition.STARTED,
    "service_started": DependencyCondition.STARTED,
    "service_healthy": DependencyCondition.HEALTHY,
    SERVICE_COMPLETED_CONDITION: DependencyCondition.COMPLETED,
}


def find_awaited_jobs(
    services: Sequence[tuple[str, ConfigCursor]], awaited_by_disabled: frozenset[str]
) -> dict[str, str]:
    """Map each service whose completion is a dependency to a service that depends on it.

    A service is a job whether or not the profile of its dependent is active.

    Args:
        awaited_by_disabled: Services whose completion is a dependency of disabled services.
    """
    awaited = {
        name: "a service in an inactive profile"
        for name, _ in services
        if name in awaited_by_disabled
    }
    for name, service in services:
        for other, dependency in service.child("depends_on").entries():
            if dependency.child("condition").value == SERVICE_COMPLETED_CONDITION:
                awaited[other] = name
    return awaited


def convert_service(cursor: ConfigCursor, project: str, *, awaited_by: str = "") -> ServiceSpec:
    """Return one service as the cluster stores it; errors are recorded through the cursor.

    Args:
        cursor: Its entry.
        project: The project's name, as the file says it.
        awaited_by: The service that waits for it to complete, which makes it a job; "": none does.
    """
    name = cursor.name
    try:
        check_service_name(name)
    except DrayError as error:
        cursor.report_deploy_error(error.message, error.hint)
    for key in _KEYS_HANDLED_BEFORE_CONVERSION:
        cursor.child(key).mark_as_read()
    extensions = xdray.convert_service_extensions(cursor)
    extensions = replace(extensions, autoscale=resolve_autoscale_settings(cursor, extensions))
    label_replicas = None
    if not extensions.schedule and (timing := schedule_from_labels(cursor)).schedule:
        label_replicas = timing.replicas
        extensions = replace(
            extensions,
            schedule=timing.schedule,
            schedule_timezone=timing.timezone,
            overlap=timing.overlap,
        )
    service_mode = convert_service_mode(
        cursor,
        is_scheduled=bool(extensions.schedule),
        awaited_by=awaited_by,
        labelled=label_replicas,
    )
    is_job = service_mode.kind in JOB_KINDS
    if extensions.timeout_s and not is_job:
        cursor.child("x-dray", "timeout").report_load_error(
            "is for jobs, and this service is not a job",
            "add `schedule: never` to run it only with `dray run`, or remove the timeout",
        )
    policy = convert_restart_policy(cursor, is_job=is_job, awaited_by=awaited_by)
    return ServiceSpec(
        name=name,
        task=_convert_task(cursor, project, policy),
        mode=service_mode,
        placement=convert_placement(cursor),
        update=convert_update_policy(cursor.child("deploy", "update_config")),
        rollback=convert_update_policy(cursor.child("deploy", "rollback_config"), is_rollback=True),
        endpoint_mode=convert_endpoint_mode(cursor.child("deploy", "endpoint_mode")),
        ports=(*convert_ports(cursor), *ingress.convert_host_ports(cursor)),
        depends_on=tuple(
            _convert_dependency(*entry) for entry in cursor.child("depends_on").entries()
        ),
        labels=cursor.child("deploy", "labels").as_string_map(),
        dray=replace(extensions, ingress=ingress.convert_routes(cursor)),
    )


def _convert_task(cursor: ConfigCursor, project: str, policy: RestartPolicy) -> TaskTemplate:
    net_mode, target = convert_network_mode(cursor)
    for key in ("labels", "annotations"):
        for label, value in cursor.child(key).entries():
            if label.startswith(_RESERVED_LABEL_PREFIX):
                value.report_deploy_error(
                    f"names that start with {_RESERVED_LABEL_PREFIX} are reserved for dray",
                    "rename it",
                )
    return TaskTemplate(
        container=replace(
            convert_container(cursor, project),
            engine_socket=xdray.wants_engine_socket(cursor),
            read_metrics=xdray.wants_metrics(cursor, net_mode),
        ),
        reservations=xdray.add_disk_and_gpu_reservations(cursor, convert_reservations(cursor)),
        restart=policy,
        networks=_with_mac_address(cursor.child("mac_address"), convert_attachments(cursor)),
        network_mode=net_mode,
        network_mode_target=target,
        container_name=cursor.child("container_name").as_str(),
        expose=cursor.child("expose").as_strings(),
        links=convert_links(cursor.child("links")),
    )


def _with_mac_address(
    cursor: ConfigCursor, attached: tuple[NetworkAttachment, ...]
) -> tuple[NetworkAttachment, ...]:
    """Return the attachments with the service's own `mac_address` on the first network."""
    address = cursor.as_str().replace("-", ":")
    if not address:
        return attached
    if not attached:
        cursor.report_deploy_error("the service is not on any network", "remove it")
        return attached
    first = min(attached, key=lambda attachment: (-attachment.priority, attachment.network))
    if first.mac_address and first.mac_address != address:
        cursor.report_deploy_error(
            f"conflicts with {first.mac_address} on network {first.network}", "keep one of them"
        )
        return attached
    return tuple(
        replace(attachment, mac_address=address) if attachment is first else attachment
        for attachment in attached
    )


def _convert_dependency(name: str, cursor: ConfigCursor) -> Dependency:
    text = cursor.child("condition").as_str()
    condition = _DEPENDENCY_CONDITIONS.get(text)
    if condition is None:
        known = ", ".join(condition for condition in _DEPENDENCY_CONDITIONS if condition)
        cursor.child("condition").report_deploy_error(
            f"{text!r} is not a condition", f"write {known}"
        )
    return Dependency(
        service=name,
        condition=condition or DependencyCondition.STARTED,
        restart=cursor.child("restart").as_bool(),
        required=cursor.child("required").as_bool(default=True),
    )
