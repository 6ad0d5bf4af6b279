"""Notices a `docker build` or a `docker load` of a service's tag on a node where it runs."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable
from typing import TYPE_CHECKING

from dray.cluster.notices import Notice, NoticeKind
from dray.deploy.images.image_pins import ImageCalls, ImageLookupCollector
from dray.images import imported_reference, is_sent
from dray.views import ImageLookup, SlotState

if TYPE_CHECKING:
    from dray.model import ProjectSpec, ServiceSpec
    from dray.views import Task


async def find_rebuilt_images(
    client: ImageCalls, services: Iterable[ServiceSpec], deployed: ProjectSpec
) -> dict[str, str]:
    """Return by service the tags that name another image now, on a node where it runs.

    Only images without a pin count: no registry has them, so they were built or loaded there.
    """
    stored = {spec.name: spec for spec in deployed.services}
    tags = {
        spec.name: spec.task.container.image.reference
        for spec in services
        if spec.name in stored and _runs_tag_of_node(spec, stored[spec.name])
    }
    if not tags:
        return {}
    running: dict[str, set[tuple[str, str]]] = defaultdict(set)  # services and image ids, by node
    has_stopped = any(stored[name].is_stopped for name in tags)  # those keep their containers
    tasks = (await client.list_tasks(deployed.name, (), with_history=has_stopped)).tasks
    for task in {task.slot: task for task in sorted(tasks, key=_rank_by_age)}.values():
        image_id = task.observed.image_digest if task.observed else ""
        if task.slot.service in tags and image_id and task.state is not SlotState.UNKNOWN:
            running[task.node_name].add((task.slot.service, image_id))
    collector = ImageLookupCollector(client, deployed.name, {})

    async def list_outdated(node: str) -> list[str]:
        lookups = {ImageLookup(tags[name]) for name, _ in running[node]}
        images = await collector.inspect_local_images(node, lookups)
        ids = {lookup.reference: image.image_id for lookup, image in images.items()}
        return [name for name, old in running[node] if (ids.get(tags[name]) or old) != old]

    outdated = await asyncio.gather(*map(list_outdated, running))
    return {name: tags[name] for names in outdated for name in names}


def _rank_by_age(task: Task) -> tuple[bool, bool, float]:
    """Return a key that is highest for the task that a slot keeps."""
    started_unix_s = task.observed.started_unix_s if task.observed else 0.0
    return not task.is_replaced, not task.is_stopping, started_unix_s


def _runs_tag_of_node(spec: ServiceSpec, stored: ServiceSpec) -> bool:
    """Return whether a service is deployed with its file's tag, and without a pin."""
    tag, reference = (item.task.container.image.reference for item in (spec, stored))
    is_same = reference in (tag, imported_reference(tag, reference[-12:]))
    return is_same and stored.image_pin is None and "@" not in tag and not is_sent(tag)


def describe_rebuilt_image(service: str, tag: str) -> Notice:
    """Return the warning for a service that keeps its containers after a rebuild."""
    text = (
        f"{tag} names another image now; that alone replaces no container, "
        f"but `dray up --force-recreate {service}` does"
    )
    return Notice(NoticeKind.STALE_IMAGE, tag, text)
