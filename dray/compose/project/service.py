"""Converts one entry of `services:` into a `ServiceSpec`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from dray.compose.project.containers.container import container
from dray.compose.project.containers.limits import reservations
from dray.compose.project.deploy import endpoint_mode, mode, placement, restart, update
from dray.compose.project.extensions import ingress, xdray
from dray.compose.project.extensions.autoscale import autoscale_by_labels
from dray.compose.project.extensions.schedule import timing_from_labels
from dray.compose.project.networks import attachments, links, network_mode, ports
from dray.compose.project.reader import ConfigCursor
from dray.compose.types import COMPLETED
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

__all__ = ["find_awaited_jobs", "service_spec"]

_KEYS_HANDLED_BEFORE_CONVERSION: Final = ("extends", "profiles", "label_file", "env_file")
_RESERVED_LABEL_PREFIX: Final = "dray."
_DEPENDENCY_CONDITIONS: Final = {
    "": DependencyCondition.STARTED,
    "service_started": DependencyCondition.STARTED,
    "service_healthy": DependencyCondition.HEALTHY,
    COMPLETED: DependencyCondition.COMPLETED,
}


def find_awaited_jobs(
    services: Sequence[tuple[str, ConfigCursor]], awaited_by_disabled: frozenset[str]
) -> dict[str, str]:
    """Map each service whose completion is a dependency to a service that depends on it.

    A service is a job whether or not the profile of its dependent is active.

    Args:
        services: The project's.
        awaited_by_disabled: Services whose completion is a dependency of disabled services.
    """
    awaited = {
        name: "a service in an inactive profile"
        for name, _ in services
        if name in awaited_by_disabled
    }
    for name, service in services:
        for other, dependency in service.at("depends_on").entries():
            if dependency.at("condition").value == COMPLETED:
                awaited[other] = name
    return awaited


def service_spec(
    cursor: ConfigCursor, project: str, *, is_stack: bool, awaited_by: str = ""
) -> ServiceSpec:
    """Return one service as the cluster stores it; errors are recorded through the cursor.

    Args:
        cursor: Its entry.
        project: The project's name, as the file says it.
        is_stack: The project has a `deploy:` somewhere.
        awaited_by: The service that waits for it to complete, which makes it a job; "": none does.
    """
    name = cursor.name
    try:
        check_service_name(name)
    except DrayError as error:
        cursor.fault(error.message, error.hint)
    for key in _KEYS_HANDLED_BEFORE_CONVERSION:
        cursor.at(key).mark()
    extensions = xdray.service_extensions(cursor)
    extensions = replace(extensions, autoscale=autoscale_by_labels(cursor, extensions))
    label_replicas = None
    if not extensions.schedule and (timing := timing_from_labels(cursor)).schedule:
        label_replicas = timing.replicas
        extensions = replace(
            extensions,
            schedule=timing.schedule,
            schedule_timezone=timing.timezone,
            overlap=timing.overlap,
        )
    service_mode = mode(
        cursor,
        is_scheduled=bool(extensions.schedule),
        awaited_by=awaited_by,
        labelled=label_replicas,
    )
    is_job = service_mode.kind in JOB_KINDS
    policy = restart(
        cursor,
        is_job=is_job,
        is_stack=is_stack,
        is_scheduled=bool(extensions.schedule),
        awaited_by=awaited_by,
    )
    return ServiceSpec(
        name=name,
        task=_convert_task(cursor, project, policy),
        mode=service_mode,
        placement=placement(cursor),
        update=update(cursor.at("deploy", "update_config")),
        rollback=update(cursor.at("deploy", "rollback_config"), is_rollback=True),
        endpoint_mode=endpoint_mode(cursor.at("deploy", "endpoint_mode")),
        ports=(*ports(cursor), *ingress.host_ports(cursor)),
        depends_on=tuple(
            _convert_dependency(*entry) for entry in cursor.at("depends_on").entries()
        ),
        labels=cursor.at("deploy", "labels").pairs(),
        dray=replace(extensions, ingress=ingress.routes(cursor)),
    )


def _convert_task(cursor: ConfigCursor, project: str, policy: RestartPolicy) -> TaskTemplate:
    net_mode, target = network_mode(cursor)
    for key in ("labels", "annotations"):
        for label, value in cursor.at(key).entries():
            if label.startswith(_RESERVED_LABEL_PREFIX):
                value.fault(
                    f"names that start with {_RESERVED_LABEL_PREFIX} are reserved for dray",
                    "rename it",
                )
    return TaskTemplate(
        container=replace(
            container(cursor, project), engine_socket=xdray.wants_engine_socket(cursor)
        ),
        reservations=xdray.reservations(cursor, reservations(cursor)),
        restart=policy,
        networks=_with_mac_address(cursor.at("mac_address"), attachments(cursor)),
        network_mode=net_mode,
        network_mode_target=target,
        container_name=cursor.at("container_name").text(),
        expose=cursor.at("expose").texts(),
        links=links(cursor.at("links")),
    )


def _with_mac_address(
    cursor: ConfigCursor, attached: tuple[NetworkAttachment, ...]
) -> tuple[NetworkAttachment, ...]:
    """Return the attachments with the service's own `mac_address` on the first network."""
    address = cursor.text().replace("-", ":")
    if not address:
        return attached
    if not attached:
        cursor.fault("the service is not on any network", "remove it")
        return attached
    first = min(attached, key=lambda attachment: (-attachment.priority, attachment.network))
    if first.mac_address and first.mac_address != address:
        cursor.fault(
            f"conflicts with {first.mac_address} on network {first.network}", "keep one of them"
        )
        return attached
    return tuple(
        replace(attachment, mac_address=address) if attachment is first else attachment
        for attachment in attached
    )


def _convert_dependency(name: str, cursor: ConfigCursor) -> Dependency:
    text = cursor.at("condition").text()
    condition = _DEPENDENCY_CONDITIONS.get(text)
    if condition is None:
        known = ", ".join(condition for condition in _DEPENDENCY_CONDITIONS if condition)
        cursor.at("condition").fault(f"{text!r} is not a condition", f"write {known}")
    return Dependency(
        service=name,
        condition=condition or DependencyCondition.STARTED,
        restart=cursor.at("restart").flag(),
        required=cursor.at("required").flag(default=True),
    )
