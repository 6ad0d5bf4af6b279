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

_READ_BY_LOADER: Final = ("extends", "profiles", "label_file", "env_file")
_RESERVED_LABEL_PREFIX: Final = "dray."
_CONDITIONS: Final = {
    "": DependencyCondition.STARTED,
    "service_started": DependencyCondition.STARTED,
    "service_healthy": DependencyCondition.HEALTHY,
    COMPLETED: DependencyCondition.COMPLETED,
}


def find_awaited_jobs(
    services: Sequence[tuple[str, ConfigCursor]], awaited_off: frozenset[str]
) -> dict[str, str]:
    """Map each service whose completion is a dependency to a service that depends on it.

    A service is a job whether or not the profile of its dependent is active.

    Args:
        services: The project's.
        awaited_off: Services whose completion is a dependency of disabled services.
    """
    awaited = {name: "a service that is off" for name, _ in services if name in awaited_off}
    for name, service in services:
        for other, dependency in service.at("depends_on").entries():
            if dependency.at("condition").value == COMPLETED:
                awaited[other] = name
    return awaited


def service_spec(
    place: ConfigCursor, project: str, *, is_stack: bool, awaited_by: str = ""
) -> ServiceSpec:
    """Return one service as the cluster stores it; what is wrong is noted in the place's sheet.

    Args:
        place: Its entry.
        project: The project's name, as the file says it.
        is_stack: The project has a `deploy:` somewhere.
        awaited_by: The service that waits for it to complete, which makes it a job; "": none does.
    """
    name = place.name
    try:
        check_service_name(name)
    except DrayError as error:
        place.fault(error.message, error.hint)
    for key in _READ_BY_LOADER:
        place.at(key).mark()
    extensions = xdray.service_extensions(place)
    extensions = replace(extensions, autoscale=autoscale_by_labels(place, extensions))
    labelled = None
    if not extensions.schedule and (timing := timing_from_labels(place)).schedule:
        labelled = timing.replicas
        extensions = replace(
            extensions,
            schedule=timing.schedule,
            schedule_timezone=timing.timezone,
            overlap=timing.overlap,
        )
    service_mode = mode(
        place,
        is_scheduled=bool(extensions.schedule),
        awaited_by=awaited_by,
        labelled=labelled,
    )
    is_job = service_mode.kind in JOB_KINDS
    policy = restart(
        place,
        is_job=is_job,
        is_stack=is_stack,
        is_scheduled=bool(extensions.schedule),
        awaited_by=awaited_by,
    )
    return ServiceSpec(
        name=name,
        task=_convert_task(place, project, policy),
        mode=service_mode,
        placement=placement(place),
        update=update(place.at("deploy", "update_config")),
        rollback=update(place.at("deploy", "rollback_config"), is_rollback=True),
        endpoint_mode=endpoint_mode(place.at("deploy", "endpoint_mode")),
        ports=(*ports(place), *ingress.host_ports(place)),
        depends_on=tuple(_convert_dependency(*entry) for entry in place.at("depends_on").entries()),
        labels=place.at("deploy", "labels").pairs(),
        dray=replace(extensions, ingress=ingress.routes(place)),
    )


def _convert_task(place: ConfigCursor, project: str, policy: RestartPolicy) -> TaskTemplate:
    stack, target = network_mode(place)
    for key in ("labels", "annotations"):
        for label, value in place.at(key).entries():
            if label.startswith(_RESERVED_LABEL_PREFIX):
                value.fault(
                    f"names that start with {_RESERVED_LABEL_PREFIX} are reserved for dray",
                    "rename it",
                )
    return TaskTemplate(
        container=replace(
            container(place, project), engine_socket=xdray.wants_engine_socket(place)
        ),
        reservations=xdray.reservations(place, reservations(place)),
        restart=policy,
        networks=_with_mac_address(place.at("mac_address"), attachments(place)),
        network_mode=stack,
        network_mode_target=target,
        container_name=place.at("container_name").text(),
        expose=place.at("expose").texts(),
        links=links(place.at("links")),
    )


def _with_mac_address(
    place: ConfigCursor, attached: tuple[NetworkAttachment, ...]
) -> tuple[NetworkAttachment, ...]:
    """Return the attachments with the service's own `mac_address` on the first network."""
    address = place.text().replace("-", ":")
    if not address:
        return attached
    if not attached:
        place.fault("the service is not on any network", "remove it")
        return attached
    first = min(attached, key=lambda attachment: (-attachment.priority, attachment.network))
    if first.mac_address and first.mac_address != address:
        place.fault(f"its network {first.network} has {first.mac_address}", "keep one of them")
        return attached
    return tuple(
        replace(attachment, mac_address=address) if attachment is first else attachment
        for attachment in attached
    )


def _convert_dependency(name: str, place: ConfigCursor) -> Dependency:
    text = place.at("condition").text()
    condition = _CONDITIONS.get(text)
    if condition is None:
        known = ", ".join(condition for condition in _CONDITIONS if condition)
        place.at("condition").fault(f"{text!r} is not a condition", f"write {known}")
    return Dependency(
        service=name,
        condition=condition or DependencyCondition.STARTED,
        restart=place.at("restart").flag(),
        required=place.at("required").flag(default=True),
    )
