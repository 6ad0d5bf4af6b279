"""Asks a node about obstacles that placement cannot see, before a volume moves there."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

from dray.errors import DrayError
from dray.model import PublishMode, PullPolicy, ServiceKey
from dray.names import NodeId
from dray.scheduler.features.volumes.term import Term
from dray.scheduler.leader.successor_images import find_port_conflict
from dray.views import ImageLookup


async def find_start_obstacle(term: Term, services: Iterable[ServiceKey], node_id: NodeId) -> str:
    """Return a host port that is in use, or a missing image that is never pulled; or ""."""
    snapshot, relays = term.view().snapshot, term.environment.relays
    for record in filter(None, map(snapshot.services.get, services)):
        image, name = record.spec.pinned_image, f"{record.project}/{record.spec.name}"
        has_host_port = any(port.mode is PublishMode.HOST for port in record.spec.ports)
        if has_host_port and (cause := await find_port_conflict(relays, snapshot, record, node_id)):
            return f"cannot publish a port of {name}: {cause}"
        if image.pull_policy is PullPolicy.NEVER:
            lookups = [ImageLookup(n, platform=image.platform) for n in record.local_image_names]
            with contextlib.suppress(DrayError):  # a silent node is a problem of its own
                if not await term.images.find_image_id(node_id, lookups):
                    return f"lacks the image {image.reference}, and {name} has pull_policy: never"
    return ""
