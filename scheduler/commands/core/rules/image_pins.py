"""Checks the pinned digests of an apply, and adds the known ones that it does not mention."""

from __future__ import annotations

import dataclasses

from dray.cluster.tag_pins import ProjectTags
from dray.errors import InvalidRequest
from dray.images import is_digest
from dray.model import ProjectSpec, ServiceRecord, ServiceSpec
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.snapshot import Snapshot


def with_image_pins(snapshot: Snapshot, spec: ProjectSpec) -> ProjectSpec:
    """Return a project whose services have the pins that they are stored with.

    Raises:
        InvalidRequest: A pin is not a digest.
    """
    before = services_of(snapshot, spec.name)
    deployed = {name: record.spec for name, record in before.items()}
    tags = ProjectTags(snapshot.tag_pins.get(spec.name, ()), deployed)
    services = tuple(
        _with_image_pin(service, before.get(service.name), tags) for service in spec.services
    )
    return dataclasses.replace(spec, services=services)


def _with_image_pin(
    service: ServiceSpec, record: ServiceRecord | None, tags: ProjectTags
) -> ServiceSpec:
    pin = service.image_pin
    if pin is not None and not is_digest(pin.digest):
        field = f"services.{service.name}.image_pin"
        raise InvalidRequest(
            f"{field}: {pin.digest[:100]!r} is not a sha256 digest", context={"field": field}
        )
    # Only a client can tell whether the tasks of a service without a pin have that image already.
    is_unpinned = record is not None and record.spec.image_pin is None
    if pin is None and not is_unpinned and (known := tags.find_next_pin(service)):
        return dataclasses.replace(service, image_pin=known)
    if record is None or record.spec.image_pin is None:
        return service
    new, old = service.task.container.image, record.spec.task.container.image
    if new.reference != old.reference:
        # A program that reads a service and changes its image sends the old image's pin back.
        is_stale = pin == record.spec.image_pin and pin != tags.find_next_pin(service)
        return dataclasses.replace(service, image_pin=None) if is_stale else service
    if pin is not None or not service.takes_pin:
        return service
    return dataclasses.replace(service, image_pin=record.spec.image_pin)
