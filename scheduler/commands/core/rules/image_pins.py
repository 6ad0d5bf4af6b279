"""Checks the identities of an apply's images, and adds the known ones that it does not mention."""

from __future__ import annotations

from dataclasses import replace

from dray.errors import InvalidRequest
from dray.images import is_digest
from dray.model import ProjectSpec, ServiceSpec
from dray.scheduler.commands.core.image_table import (
    ImageTable,
    follows_tag,
    get_reference,
    is_same_image,
    read_image,
)
from dray.scheduler.store.core.snapshot import Snapshot


def with_image_pins(snapshot: Snapshot, spec: ProjectSpec) -> ProjectSpec:
    """Return a project whose services have the identities that they are stored with.

    Raises:
        InvalidRequest: An identity is not a digest.
    """
    table = ImageTable(snapshot, spec.name)
    return replace(spec, services=tuple(_identify(service, table) for service in spec.services))


def _identify(service: ServiceSpec, table: ImageTable) -> ServiceSpec:
    digests = {"image_pin": service.image_pin.digest} if service.image_pin else {}
    digests |= {"image_content": service.image_content} if service.image_content else {}
    for name, digest in digests.items():
        if not is_digest(digest):
            field = f"services.{service.name}.{name}"
            raise InvalidRequest(
                f"{field}: {digest[:100]!r} is not a sha256 digest", context={"field": field}
            )
    record, known = table.deployed.get(service.name), table.find_next_image(service)
    old = record.spec if record else service
    if digests and get_reference(old) != get_reference(service):
        # A program that reads a service and changes its image sends the old image's identity back.
        is_old = (service.image_pin, service.image_content) == (old.image_pin, old.image_content)
        if is_old and not is_same_image(known, read_image(service)) and follows_tag(service):
            return replace(service, image_pin=None, image_content="")
    if digests or service.pulls_for_each_run:
        return service
    if record is not None and get_reference(old) == get_reference(service):
        return replace(service, image_pin=old.image_pin, image_content=old.image_content)
    has_pin = known and known.pin.digest and follows_tag(service)
    return replace(service, image_pin=known.pin) if known and has_pin else service
