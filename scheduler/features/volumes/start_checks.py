"""Asks a node about obstacles that placement cannot see, before a volume moves there."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

from dray.errors import DrayError
from dray.images import abbreviate_digests
from dray.model import PublishMode, PullPolicy, ServiceKey
from dray.names import NodeId
from dray.scheduler.features.volumes.term import Term
from dray.scheduler.leader.node_checks import find_port_conflict, list_start_lookups


async def find_start_obstacle(term: Term, services: Iterable[ServiceKey], node_id: NodeId) -> str:
    """Return a host port that is in use, or an image that the node cannot get or run; or ""."""
    snapshot, relays = term.view().snapshot, term.environment.relays
    for record in filter(None, map(snapshot.services.get, services)):
        image, name = record.spec.pinned_image, f"{record.project}/{record.spec.name}"
        has_host_port = any(port.mode is PublishMode.HOST for port in record.spec.ports)
        if has_host_port and (cause := await find_port_conflict(relays, snapshot, record, node_id)):
            return f"cannot publish a port of {name}: {cause}"
        with contextlib.suppress(DrayError):  # a silent node is a problem of its own
            info = await term.images.find_image(node_id, list_start_lookups(record))
            if info.problem:
                return f"cannot run {name}: {abbreviate_digests(info.problem)}"
            if not info.image_id and image.pull_policy is PullPolicy.NEVER:
                return f"lacks the image {image.reference}, and {name} has pull_policy: never"
    return ""
