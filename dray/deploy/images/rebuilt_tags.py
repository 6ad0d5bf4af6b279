"""Notices a `docker build` or a `docker load` of a service's tag on a node where it runs."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable
from typing import TYPE_CHECKING

from dray.cluster.notices import Notice, NoticeKind
from dray.deploy.images.image_pins import ImageCalls, ImageLookupCollector
from dray.images import imported_reference, is_sent, strip_content_tag
from dray.views import ImageLookup, SlotState

if TYPE_CHECKING:
    from dray.model import ProjectSpec, ServiceSpec
    from dray.views import Task


async def find_outdated_tasks(
    client: ImageCalls, services: Iterable[ServiceSpec], deployed: ProjectSpec
) -> list[Task]:
    """Return the tasks whose tag names another image on their node now.

    Only images without a pin count: no registry has them, so they were built or loaded there.
    """
    stored = {spec.name: spec for spec in deployed.services}
    tags = {
        spec.name: spec.task.container.image.reference
        for spec in services
        if spec.name in stored and _runs_tag_of_node(spec, stored[spec.name])
    }
    if not tags:
        return []
    running: dict[str, list[Task]] = defaultdict(list)  # by node
    has_stopped = any(stored[name].is_stopped for name in tags)  # those keep their containers
    tasks = (await client.list_tasks(deployed.name, (), with_history=has_stopped)).tasks
    for task in {task.slot: task for task in sorted(tasks, key=_rank_by_age)}.values():
        has_tag = task.slot.service in tags and _has_tag(task.image, tags[task.slot.service])
        if has_tag and get_image_id(task) and task.state is not SlotState.UNKNOWN:
            running[task.node_name].append(task)
    collector = ImageLookupCollector(client, deployed.name, {})

    async def list_outdated(node: str) -> list[Task]:
        lookups = {ImageLookup(tags[task.slot.service]) for task in running[node]}
        images = await collector.inspect_local_images(node, lookups)
        ids = {lookup.reference: image.image_id for lookup, image in images.items()}
        return [
            task
            for task in running[node]
            if ids.get(tags[task.slot.service], "") not in ("", get_image_id(task))
        ]

    outdated = await asyncio.gather(*map(list_outdated, running))
    return [task for of_node in outdated for task in of_node]


def get_image_id(task: Task) -> str:
    """Return the id of a task's image; empty: its node has not reported it."""
    return task.observed.image_digest if task.observed else ""


def _rank_by_age(task: Task) -> tuple[bool, bool, float]:
    """Return a key that is highest for the task that a slot keeps."""
    started_unix_s = task.observed.started_unix_s if task.observed else 0.0
    return not task.is_replaced, not task.is_stopping, started_unix_s


def _runs_tag_of_node(spec: ServiceSpec, stored: ServiceSpec) -> bool:
    """Return whether a service is deployed with its file's tag, and without a pin."""
    tag, reference = (item.task.container.image.reference for item in (spec, stored))
    is_unpinned = stored.image_pin is None and "@" not in tag and not is_sent(tag)
    return is_unpinned and _has_tag(reference, tag)


def _has_tag(reference: str, tag: str) -> bool:
    """Return whether a reference is a tag, or names an image that the tag has meant."""
    return reference in (tag, imported_reference(tag, reference[-12:]))


def describe_rebuilt_images(outdated: Iterable[Task]) -> list[Notice]:
    """Return a warning for each service that keeps its containers after a rebuild."""
    tags = {task.slot.service: strip_content_tag(task.image) for task in outdated}
    return [
        Notice(
            NoticeKind.STALE_IMAGE,
            tag,
            f"{tag} names another image now; that alone replaces no container, "
            f"but `dray up --force-recreate {service}` does",
        )
        for service, tag in tags.items()
    ]
