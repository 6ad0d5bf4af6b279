"""Checks the pinned digests of an apply, and keeps stored ones that it does not mention."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from dray.errors import InvalidRequest
from dray.images import is_digest
from dray.model import ProjectSpec, ServiceRecord, ServiceSpec


def with_image_pins(spec: ProjectSpec, before: Mapping[str, ServiceRecord]) -> ProjectSpec:
    """Return a project whose services have the pins that they are stored with.

    Raises:
        InvalidRequest: A pin is not a digest.
    """
    services = tuple(
        _with_image_pin(service, before.get(service.name)) for service in spec.services
    )
    return dataclasses.replace(spec, services=services)


def _with_image_pin(service: ServiceSpec, record: ServiceRecord | None) -> ServiceSpec:
    pin = service.image_pin
    if pin is not None and not is_digest(pin.digest):
        field = f"services.{service.name}.image_pin"
        raise InvalidRequest(
            f"{field}: {pin.digest[:100]!r} is not a sha256 digest", context={"field": field}
        )
    if record is None or record.spec.image_pin is None:
        return service
    new, old = service.task.container.image, record.spec.task.container.image
    if new.reference != old.reference:
        # A program that reads a service and changes its image sends the old image's pin back.
        is_stale = pin == record.spec.image_pin
        return dataclasses.replace(service, image_pin=None) if is_stale else service
    if pin is not None or not service.takes_pin:
        return service
    return dataclasses.replace(service, image_pin=record.spec.image_pin)
