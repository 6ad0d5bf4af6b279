"""Notices a `docker build` or a `docker load` of a service's tag on a node where it runs."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple

from dray.cluster.notices import Notice, NoticeKind
from dray.cluster.tag_pins import get_tag
from dray.deploy.images.image_pins import ImageCalls, ImageLookupCollector
from dray.images import full_name, is_imported, is_named_after, is_sent, strip_content_tag
from dray.views import ImageLookup, SlotState

if TYPE_CHECKING:
    from dray.model import ProjectSpec, ServiceSpec
    from dray.views import Task


class Rebuild(NamedTuple):
    """A service's image on a node, and the image that its tag names there now.

    Attributes:
        revision: The newest revision that has the old image; 0: the service's newest.
        old_id: Empty: it is not known, which concerns only revisions that name their image.
        new_id: Empty: the node lacks the tag, or did not respond.
    """

    service: str
    revision: int
    node: str
    tag: str
    old_id: str
    new_id: str


async def find_rebuilds(
    client: ImageCalls,
    services: Iterable[ServiceSpec],
    deployed: ProjectSpec,
    find_own_node: Callable[[], Awaitable[str]] | None = None,
) -> list[Rebuild]:
    """Return the services whose tag names another image now than the one that they have run.

    Only images without a pin count: no registry has them, so they were built or loaded there.
    A service without a container, such as a completed migration, goes by the others with its tag.

    Args:
        find_own_node: Returns the caller's node, whose tag counts if no container has that tag.
    """
    stored = {spec.name: spec for spec in deployed.services if _runs_tag_of_node(spec)}
    tags = {
        spec.name: reference
        for spec in services
        if spec.name in stored and not is_sent(reference := spec.task.container.image.reference)
        if "@" not in reference and get_tag(spec) == get_tag(stored[spec.name])
    }
    if not tags:
        return []
    collector = ImageLookupCollector(client, deployed.name, {})
    spellings = {full_name(tag): tag for tag in tags.values()}
    sharing = {name: spec for name, spec in stored.items() if get_tag(spec) in spellings}
    tasks = await _fetch_tasks(client, deployed.name, sharing)
    seen = await _look_up_tags(collector, tasks, spellings)
    rebuilds = [item for item in seen if item.service in tags and _is_outdated(item)]
    by_tag = {item.tag: item for item in sorted(seen, key=_is_outdated) if item.new_id}
    idle = sorted(tags.keys() - {item.service for item in seen})
    named = {name for name in idle if is_imported(stored[name].task.container.image.reference)}
    alone = {spellings[full_name(tags[name])] for name in named} - by_tag.keys()
    if alone and find_own_node is not None and (node := await find_own_node()):
        found = await collector.inspect_local_images(node, map(ImageLookup, alone))
        for lookup, image in found.items():
            by_tag[lookup.reference] = Rebuild("", 0, node, lookup.reference, "", image.image_id)
    for name in idle:
        other = by_tag.get(spellings[full_name(tags[name])])
        if other is not None and _follows_rebuild(stored[name], other):
            rebuilds.append(other._replace(service=name, revision=0))
    return rebuilds


def _runs_tag_of_node(spec: ServiceSpec) -> bool:
    """Return whether a service has no pin, and no name from a build by dray."""
    reference = spec.task.container.image.reference
    is_unpinned = spec.image_pin is None and "@" not in reference and spec.dray.run is None
    return is_unpinned and (is_imported(reference) or not is_sent(reference))


async def _fetch_tasks(
    client: ImageCalls, project: str, services: Mapping[str, ServiceSpec]
) -> list[Task]:
    """Return the task that each slot keeps, if it has its service's tag and a known image."""
    has_stopped = any(spec.is_stopped for spec in services.values())  # those keep their containers
    tasks = (await client.list_tasks(project, (), with_history=has_stopped)).tasks
    return [
        task
        for task in {task.slot: task for task in sorted(tasks, key=_rank_by_age)}.values()
        if task.slot.service in services and task.state is not SlotState.UNKNOWN
        if get_image_id(task) and _get_task_tag(task) == get_tag(services[task.slot.service])
    ]


async def _look_up_tags(
    collector: ImageLookupCollector, tasks: Iterable[Task], spellings: Mapping[str, str]
) -> list[Rebuild]:
    """Return each task's image beside that of its tag, even if they are the same."""
    by_node: dict[str, list[Task]] = defaultdict(list)
    for task in tasks:
        by_node[task.node_name].append(task)

    async def look_up(node: str) -> list[Rebuild]:
        tags = [spellings[_get_task_tag(task)] for task in by_node[node]]
        images = await collector.inspect_local_images(node, set(map(ImageLookup, tags)))
        ids = {lookup.reference: image.image_id for lookup, image in images.items()}
        return [
            describe_task(task)._replace(tag=tag, new_id=ids.get(tag, ""))
            for task, tag in zip(by_node[node], tags, strict=True)
        ]

    return [item for items in await asyncio.gather(*map(look_up, by_node)) for item in items]


def _is_outdated(item: Rebuild) -> bool:
    return item.new_id not in ("", item.old_id)


def _follows_rebuild(idle: ServiceSpec, other: Rebuild) -> bool:
    """Return whether a service without a container has an older image than its tag names."""
    reference = idle.task.container.image.reference
    if is_imported(reference):
        return bool(other.new_id) and not is_named_after(reference, other.new_id)
    has_moved = bool(other.old_id) and _is_outdated(other)
    return has_moved and not idle.dray.schedule  # each of its runs resolves the tag


def describe_task(task: Task) -> Rebuild:
    """Return a task's image, without that of its tag."""
    service, image_id = task.slot.service, get_image_id(task)
    return Rebuild(service, task.runs_revision, task.node_name, task.image, image_id, "")


def get_image_id(task: Task) -> str:
    """Return the id of a task's image; empty: its node has not reported it."""
    return task.observed.image_digest if task.observed else ""


def _get_task_tag(task: Task) -> str:
    return full_name(strip_content_tag(task.image) if is_imported(task.image) else task.image)


def _rank_by_age(task: Task) -> tuple[bool, bool, float]:
    """Return a key that is highest for the task that a slot keeps."""
    started_unix_s = task.observed.started_unix_s if task.observed else 0.0
    return not task.is_replaced, not task.is_stopping, started_unix_s


def describe_rebuilds(rebuilds: Iterable[Rebuild]) -> list[Notice]:
    """Return a warning for each service that keeps its containers after a rebuild."""
    return [
        Notice(
            NoticeKind.STALE_IMAGE,
            tag,
            f"{tag} names another image now; that alone replaces no container, "
            f"but `dray up --force-recreate {service}` does",
        )
        for service, tag in {item.service: item.tag for item in rebuilds}.items()
    ]
