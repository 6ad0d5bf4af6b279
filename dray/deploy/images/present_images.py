"""Refuses a deployment with `--pull never` whose images would have to come from a registry."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from dray.deploy.images.image_pins import ImageCalls, ImageLookupCollector
from dray.errors import FailedPrecondition
from dray.images import is_sent
from dray.model import NodeCondition, PullPolicy, ServiceSpec
from dray.views import ImageLookup


async def check_images_are_present(
    client: ImageCalls,
    project: str,
    services: Iterable[ServiceSpec],
    stored: Mapping[str, ServiceSpec],
) -> None:
    """Check that some node has each pinned image that is new to its service.

    Raises:
        FailedPrecondition: No node has reported one.
    """
    missing = {
        ImageLookup(image.reference): spec.name
        for spec in services
        if not is_sent((image := spec.pinned_image).reference)
        if image.pull_policy is not PullPolicy.NEVER  # its node refuses a pull by itself
        if spec.name not in stored or stored[spec.name].pinned_image.reference != image.reference
    }
    collector = ImageLookupCollector(client, project, {})
    for node in (await client.list_nodes()).nodes if missing else ():
        if missing and node.condition is NodeCondition.READY:
            found = await collector.inspect_local_images(node.record.name, missing)
            present = {lookup for lookup, info in found.items() if info.image_id}
            missing = {lookup: name for lookup, name in missing.items() if lookup not in present}
    if missing:
        lookup, name = next(iter(missing.items()))
        raise FailedPrecondition(
            f"no node has {lookup.reference}, which --pull never cannot get; nothing was changed",
            hint=f"run `dray pull {name}` first, or omit the flag",
            context={"field": f"services.{name}.image"},
        )
