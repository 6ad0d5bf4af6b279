"""Pins the images of a project to digests, so that all tasks of a revision run the same image.

Nodes do the lookups: they can reach the registries, and may have logins that the client lacks. Only
a digest that the registry confirms for the project is pinned, because a pin also entitles the
project to copy the image between nodes.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncGenerator, Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Final, Protocol

from dray.clock import Clock, SystemClock
from dray.cluster.notices import Notice, NoticeKind
from dray.cluster.tag_pins import ProjectTags, follows_tag, get_tag
from dray.deploy.images.pin_rules import (
    ImageLookupResults,
    PinDecision,
    PinLookup,
    decide_pin,
    get_required_lookup,
    get_stored_pin,
    is_in_use,
    keep_imported_image,
    list_registry_lookups,
)
from dray.errors import DrayError, FailedPrecondition, NotFound
from dray.images import IMAGES_PER_QUERY_MAX, registry_of
from dray.model import NodeCondition
from dray.utils.concurrency import run_both
from dray.views import ImageInfo, ImageLookup, ImageQuery, SlotState

if TYPE_CHECKING:
    from collections.abc import Callable

    from dray.model import ImagePin, ProjectSpec, ServiceSpec
    from dray.views import (
        FetchImageResponse,
        GetProjectResponse,
        ImageFetch,
        ListNodesResponse,
        ListRevisionsResponse,
        ListTagPinsResponse,
        ListTasksResponse,
        TagPin,
    )


QUERIED_NODES_MAX: Final = 8  # that are asked for their local images
REGISTRY_LOOKUP_NODES_MAX: Final = 3  # that try a registry, one after the other
# Services whose tasks are listed by name; of more, all tasks are.
FILTERED_SERVICES_MAX: Final = 100
ENGINE_TIMEOUT_S: Final = 5.0
REGISTRY_TIMEOUT_S: Final = 20.0  # without a result; after half of it no further node is asked

_STATES_WITH_IMAGE: Final = (SlotState.RUNNING, SlotState.UNHEALTHY, SlotState.UNKNOWN)


async def pin_images(
    client: ImageCalls,
    project: ProjectSpec,
    credentials: Mapping[str, bytes],
    warn: Callable[[Notice], None],
    *,
    pull: str,
    clock: Clock | None = None,
    recreated: Collection[str] = (),
    stored: Mapping[str, ServiceSpec] | None = None,
    tag_pins: Sequence[TagPin] | None = None,
) -> ProjectSpec:
    """Return the project with the pins that its services are to have.

    Args:
        credentials: Entries of Docker's `auths` as JSON, by registry.
        warn: Called for each image that could not be pinned.
        pull: "always" or "missing", instead of each service's `pull_policy`; empty: that counts.
        clock: None: the system's.
        recreated: Services that get what their tag means now, in place of an imported image.
        stored: The deployed services, if the caller has just read them.
        tag_pins: Likewise, what the project's tags mean.

    Raises:
        FailedPrecondition: `pull` is "always", and the registry of an image gave no digest.
    """
    now_unix_s = (clock or SystemClock()).unix_s()
    if stored is None:
        stored = await fetch_stored_services(client, project.name)
    if tag_pins is None:
        tag_pins = await fetch_tag_pins(client, project.name)
    tags = ProjectTags(tag_pins, stored)
    if pull != "always":
        pulled = {pin.service for pin in tag_pins}
        project = await _keep_imported_images(client, project, stored, {*recreated, *pulled}, warn)
    # A service whose tag has a meaning counts as deployed with it.
    known = {
        service.name: dataclasses.replace(service, image_pin=pin)
        for service in project.services
        if (pin := tags.find_next_pin(service))
    }
    collector = ImageLookupCollector(client, project.name, credentials)
    project = await _resolve_tags(collector, project, {**stored, **known}, warn, pull, now_unix_s)
    unpinned = [
        service
        for service in project.services
        if service.name in known
        and (old := stored.get(service.name))
        and old.image_pin is None
        and _get_image_reference(old) == _get_image_reference(service)
    ]
    return with_pins(project, await _adopt_running_images(collector, unpinned, stored))


async def _adopt_running_images(
    collector: ImageLookupCollector,
    services: Sequence[ServiceSpec],
    stored: Mapping[str, ServiceSpec],
) -> dict[str, ImagePin]:
    """Return the pins, marked as adopted, of the services whose tasks already have that image."""
    if not services:
        return {}
    needs = {service.name: PinLookup.NONE for service in services}
    evidence = await collector.collect_results(services, stored, needs)
    return {
        service.name: dataclasses.replace(pin, is_adopted=True)
        for service in services
        if (pin := service.image_pin) and is_in_use(pin.digest, evidence[service.name])
    }


async def _resolve_tags(
    collector: ImageLookupCollector,
    project: ProjectSpec,
    stored: Mapping[str, ServiceSpec],
    warn: Callable[[Notice], None],
    pull: str,
    now_unix_s: float,
) -> ProjectSpec:
    """Return the project with the stored pins, and with new ones where they are missing or due."""
    needs = {
        service.name: get_required_lookup(service, stored.get(service.name), pull, now_unix_s)
        for service in project.services
    }
    project = with_pins(
        project,
        {
            service.name: get_stored_pin(service, stored.get(service.name))
            for service in project.services
        },
    )
    services_to_look_up = [
        service for service in project.services if needs[service.name] is not PinLookup.NONE
    ]
    if not services_to_look_up:
        return project
    evidence = await collector.collect_results(services_to_look_up, stored, needs)
    outcomes: dict[str, PinDecision] = {}
    for service in services_to_look_up:
        name = service.name
        outcomes[name] = decide_pin(
            service, stored.get(name), needs[name], evidence[name], now_unix_s
        )
        if outcomes[name].is_pull_failed and pull == "always":
            raise FailedPrecondition(
                f"{outcomes[name].warning}; nothing was changed",
                hint="log in with `docker login`, retry, or omit --pull",
                context={"field": f"services.{name}.image"},
            )
    for warning in dict.fromkeys(outcome.warning for outcome in outcomes.values()):
        if warning:
            warn(warning)
    pins = {name: outcome.pin for name, outcome in outcomes.items()}
    # A tag that one service's `pull_policy` has moved has moved for all of them.
    moved = {
        get_tag(service): pin
        for service in services_to_look_up
        if service.image_pin and (pin := pins[service.name]) and pin != service.image_pin
    }
    for service in filter(follows_tag, project.services):
        if service.image_pin and (pin := moved.get(get_tag(service))):
            pins[service.name] = (
                service.image_pin if service.image_pin.digest == pin.digest else pin
            )
    return with_pins(project, pins)


async def fetch_tag_pins(client: ImageCalls, project: str) -> tuple[TagPin, ...]:
    """Return what the tags of a project mean, beside the pins of its services."""
    return (await client.list_tag_pins(project)).pins


async def fetch_registry_digests(
    client: ImageCalls, project: str, references: Iterable[str], credentials: Mapping[str, bytes]
) -> dict[str, tuple[str, ...]]:
    """Return the digests of those references that a node finds in their registries."""
    listed = (await client.list_nodes()).nodes
    ready = [node.record.name for node in listed if node.condition is NodeCondition.READY]
    collector = ImageLookupCollector(client, project, credentials)
    images = await collector.inspect_registry_images(ready[:REGISTRY_LOOKUP_NODES_MAX], references)
    return {reference: info.digests for reference, info in images.items() if info.digests}


async def _keep_imported_images(
    client: ImageCalls,
    project: ProjectSpec,
    stored: Mapping[str, ServiceSpec],
    recreated: Collection[str],
    warn: Callable[[Notice], None],
) -> ProjectSpec:
    """Return the project with the images that an import has found, unless they are gone."""
    imported = {
        spec.name: kept
        for spec in project.services
        if spec.name not in recreated
        and (kept := keep_imported_image(spec, stored.get(spec.name))) is not spec
    }
    for name in await _find_lost_images(client, project.name, imported):
        reference = _get_image_reference(imported.pop(name))
        text = f"no node has {reference} any more, so {name} gets the image that the file names"
        warn(Notice(NoticeKind.STALE_IMAGE, reference, text))
    services = (imported.get(spec.name, spec) for spec in project.services)
    return dataclasses.replace(project, services=tuple(services))


async def _find_lost_images(
    client: ImageCalls, project: str, services: Collection[str]
) -> list[str]:
    """Return the services whose image every node is known to lack, as after a restore."""
    if not services:
        return []
    tasks = (await client.list_tasks(project, ())).tasks
    in_use = {task.slot.service for task in tasks if task.state in _STATES_WITH_IMAGE}
    unused = sorted(set(services) - in_use)
    if not unused or await _is_any_node_down(client):
        return []
    lost = []
    for name in unused:
        history = await client.list_revisions(project, name, with_image_check=True)
        if history.revisions[0].revision in history.without_image:
            lost.append(name)
    return [] if lost and await _is_any_node_down(client) else lost


async def _is_any_node_down(client: ImageCalls) -> bool:
    """The scheduler's search skips such a node, which may return with the image."""
    return any(node.condition is NodeCondition.DOWN for node in (await client.list_nodes()).nodes)


def with_pins(project: ProjectSpec, pins: Mapping[str, ImagePin | None]) -> ProjectSpec:
    """Return the project with other pins for some services."""
    services = tuple(
        dataclasses.replace(service, image_pin=pins.get(service.name, service.image_pin))
        for service in project.services
    )
    return dataclasses.replace(project, services=services)


async def fetch_stored_services(client: ImageCalls, project: str) -> dict[str, ServiceSpec]:
    """Return the deployed services of a project by name, without their environments."""
    try:
        spec = (await client.get_project(project, with_environment=False)).spec
    except NotFound:
        return {}
    return {service.name: service for service in spec.services} if spec else {}


class ImageLookupCollector:
    """Collects what nodes and registries know of images."""

    def __init__(self, client: ImageCalls, project: str, credentials: Mapping[str, bytes]) -> None:
        self._client = client
        self._project = project
        self._credentials = credentials

    async def collect_results(
        self,
        services: Sequence[ServiceSpec],
        stored: Mapping[str, ServiceSpec],
        needs: Mapping[str, PinLookup],
    ) -> dict[str, ImageLookupResults]:
        """Return the evidence for each service."""
        unpinned = {
            service.name: _get_image_reference(service)
            for service in services
            if service.name in stored and stored[service.name].image_pin is None
        }
        listed, running = await run_both(
            self._client.list_nodes(), self._fetch_running_images(unpinned)
        )
        ready = [node.record.name for node in listed.nodes if node.condition is NodeCondition.READY]
        lookups_by_node: dict[str, set[ImageLookup]] = {
            node: set() for node in ready[:QUERIED_NODES_MAX]
        }
        for lookups in lookups_by_node.values():
            lookups.update(ImageLookup(_get_image_reference(service)) for service in services)
        for service in services:
            for image_id, node in running.get(service.name, {}).items():
                if node in ready and image_id:
                    lookups_by_node.setdefault(node, set()).add(
                        ImageLookup(_get_image_reference(service), image_id)
                    )
        responses = await asyncio.gather(
            *(self.inspect_local_images(*item) for item in lookups_by_node.items())
        )
        local = {
            node: images for node, images in zip(lookups_by_node, responses, strict=True) if images
        }
        evidence = {
            service.name: _collect_node_results(service, local, running.get(service.name, {}))
            for service in services
        }
        references = {
            reference
            for service in services
            for reference in list_registry_lookups(
                service, needs[service.name], evidence[service.name]
            )
        }
        registry = await self.inspect_registry_images(
            list(local)[:REGISTRY_LOOKUP_NODES_MAX], references
        )
        return {
            name: dataclasses.replace(partial, registry_images=registry)
            for name, partial in evidence.items()
        }

    async def _fetch_running_images(self, services: Mapping[str, str]) -> dict[str, dict[str, str]]:
        """Return the ids of the images that services run, each with one node; "" is unknown.

        Args:
            services: The reference of each service; tasks of an older one do not count.
        """
        if not services:
            return {}
        named = sorted(services) if len(services) <= FILTERED_SERVICES_MAX else ()
        images: dict[str, dict[str, str]] = {}
        for task in (await self._client.list_tasks(self._project, named)).tasks:
            image_id = task.observed.image_digest if task.observed else ""
            is_current = not task.is_stopping and task.image == services.get(task.slot.service)
            if is_current and (image_id or task.state in _STATES_WITH_IMAGE):
                images.setdefault(task.slot.service, {}).setdefault(image_id, task.node_name)
        return images

    async def inspect_local_images(
        self, node: str, lookups: Iterable[ImageLookup]
    ) -> dict[ImageLookup, ImageInfo]:
        """Look images up in a node's engine; nothing if it does not respond."""
        images: dict[ImageLookup, ImageInfo] = {}
        await self._inspect_images_on_node(node, list(lookups), images, in_registry=False)
        return images

    async def inspect_registry_images(
        self, nodes: Sequence[str], references: Iterable[str]
    ) -> dict[str, ImageInfo]:
        """Look references up in their registries; if one node fails, the next one tries."""
        lookups = [
            ImageLookup(reference, auth=self._credentials.get(registry_of(reference), b""))
            for reference in sorted(references)
        ]
        images: dict[ImageLookup, ImageInfo] = {}
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + REGISTRY_TIMEOUT_S / 2
        for node in nodes:
            unresolved = [
                item for item in lookups if item not in images or not images[item].digests
            ]
            if not unresolved or loop.time() > deadline_s:
                break
            await self._inspect_images_on_node(node, unresolved, images, in_registry=True)
        return {lookup.reference: info for lookup, info in images.items()}

    async def _inspect_images_on_node(
        self,
        node: str,
        lookups: Sequence[ImageLookup],
        found: dict[ImageLookup, ImageInfo],
        *,
        in_registry: bool,
    ) -> None:
        """Add what a node finds to `found`; a node that fails or is silent adds nothing more."""
        timeout_s = REGISTRY_TIMEOUT_S if in_registry else ENGINE_TIMEOUT_S
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(timeout_s) as idle_timeout:
                for first in range(0, len(lookups), IMAGES_PER_QUERY_MAX):
                    batch = tuple(lookups[first : first + IMAGES_PER_QUERY_MAX])
                    query = ImageQuery(batch, in_registry)
                    results = self._client.inspect_images(node, query, project=self._project)
                    async with contextlib.aclosing(results):
                        async for info in results:
                            idle_timeout.reschedule(loop.time() + timeout_s)
                            if 0 <= info.index < len(batch):
                                found[batch[info.index]] = info
        except TimeoutError, DrayError:  # the images that are missing from `found` stay unknown
            return


def _get_image_reference(service: ServiceSpec) -> str:
    return service.task.container.image.reference


def _collect_node_results(
    service: ServiceSpec,
    local: Mapping[str, Mapping[ImageLookup, ImageInfo]],
    running: Mapping[str, str],
) -> ImageLookupResults:
    by_tag = ImageLookup(_get_image_reference(service))
    return ImageLookupResults(
        node_images=tuple(images[by_tag] for images in local.values() if by_tag in images),
        running_images=tuple(
            local.get(node, {}).get(ImageLookup(by_tag.reference, image_id), ImageInfo())
            for image_id, node in running.items()
        ),
    )


class ImageCalls(Protocol):
    """A part of `Client`, which a scheduler also serves to itself."""

    async def get_project(self, project: str, /, *, with_environment: bool) -> GetProjectResponse:
        """Return a project's spec, or raise NotFound."""
        ...

    async def list_tag_pins(self, project: str, /) -> ListTagPinsResponse:
        """Return what a project's tags mean."""
        ...

    async def list_nodes(self) -> ListNodesResponse:
        """Return all nodes."""
        ...

    async def list_tasks(
        self, project: str, services: Sequence[str], /, *, with_history: bool = False
    ) -> ListTasksResponse:
        """Return the tasks of a project's services."""
        ...

    async def list_revisions(
        self, project: str, service: str, /, *, with_image_check: bool
    ) -> ListRevisionsResponse:
        """Return a service's revisions, newest first."""
        ...

    def inspect_images(
        self, node: str, query: ImageQuery, *, project: str
    ) -> AsyncGenerator[ImageInfo]:
        """Have a node look images up."""
        ...

    def fetch_image(
        self, node: str, image: ImageFetch, *, project: str
    ) -> AsyncGenerator[FetchImageResponse]:
        """Have a node pull an image."""
        ...
