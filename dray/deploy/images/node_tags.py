"""Notices a `docker pull` on the node where a deployment runs, and a `docker build` on a task's.

With one node, that node's tag counts as it does under Compose. With several, one node's tag says
nothing about the others, and another project may have set it, so the user is only told. Scripts
for Compose mean that tag, so `dray compose` takes it on any cluster.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from dray.clock import SystemClock
from dray.cluster.notices import Notice, NoticeKind
from dray.cluster.tag_pins import ProjectTags, follows_tag, get_tag
from dray.deploy.images.image_pins import ImageLookupCollector, with_pins
from dray.deploy.local_files import fetch_cluster_facts
from dray.images import imported_reference, is_sent
from dray.model import ImagePin
from dray.views import ImageLookup, SlotState

if TYPE_CHECKING:
    from dray.client import Client
    from dray.deploy.notice_log import NoticeLog
    from dray.model import ProjectSpec, ServiceSpec
    from dray.views import Task


async def follow_docker_pulls(
    client: Client,
    project: ProjectSpec,
    tags: ProjectTags,
    credentials: Mapping[str, bytes],
    notices: NoticeLog,
    *,
    on_any_cluster: bool = False,
) -> ProjectSpec:
    """Return a pinned project with the images that were pulled on this host, if it takes them."""
    pinned = [spec for spec in project.services if follows_tag(spec) and spec.image_pin]
    facts = await fetch_cluster_facts(client, None) if pinned else None
    if facts is None or not facts.local_node_identifiers:
        return project
    node = facts.local_node_identifiers[0]
    collector = ImageLookupCollector(client, project.name, credentials)
    images = await collector.inspect_local_images(node, {ImageLookup(get_tag(s)) for s in pinned})
    others: dict[str, Notice] = {}  # by tag
    for lookup, image in images.items():
        tag = lookup.reference
        known = {*tags.list_known_digests(tag)}
        known.update(s.image_pin.digest for s in pinned if s.image_pin and get_tag(s) == tag)
        if image.image_id and known.isdisjoint(image.digests):
            text = (
                f"{tag} on {node} is another image than the project's, and is not used; "
                "`dray pull` gets the registry's newest one for the next deployment"
            )
            others[tag] = Notice(NoticeKind.NODE_IMAGE, f"{tag} {image.image_id}", text)
    # An image may be old if it was reported before, or if an earlier release has pinned its tag.
    candidates = [
        tag
        for tag, notice in others.items()
        if on_any_cluster or facts.has_one_node
        if notices.is_new(notice) and tags.list_known_digests(tag)
    ]
    pins: dict[str, ImagePin] = {}
    for tag, newest in (await collector.inspect_registry_images([node], candidates)).items():
        if newest.digests and newest.digests[0] in images[ImageLookup(tag)].digests:
            pin = ImagePin(newest.digests[0], SystemClock().unix_s())
            pins |= {spec.name: pin for spec in pinned if get_tag(spec) == tag}
            del others[tag]
    notices.add(others.values())
    return with_pins(project, pins)


async def find_rebuilt_images(
    client: Client, services: Iterable[ServiceSpec], deployed: ProjectSpec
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
    tasks = (await client.list_tasks(deployed.name, with_history=has_stopped)).tasks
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
