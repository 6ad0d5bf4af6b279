"""Uploads locally built images to the nodes.

`dray up` names each image by its content, so that a new build is a new revision: by its registry
digest, or by a dray tag if its name has no registry. Images of the second kind are sent to
every reachable node that lacks them.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from dray.clock import SystemClock
from dray.deploy.images.docker_client import LocalImage
from dray.deploy.images.transfers import TransferDisplay
from dray.errors import Unavailable
from dray.images import is_sent, names_registry, sent_reference
from dray.utils.polling import poll

if TYPE_CHECKING:
    from typing import TextIO

    from dray.client import Client
    from dray.compose import Build
    from dray.model import ProjectSpec, ServiceSpec
    from dray.views import Node


ALL_NODES_TIMEOUT_S: Final = 5.0  # for live nodes to reconnect to a new leader
FIRST_NODE_TIMEOUT_S: Final = 15.0  # for a new leader to be elected
POLL_INTERVAL_S: Final = 0.5


def select_images_to_send(
    builds: tuple[Build, ...], images: Mapping[str, LocalImage]
) -> dict[str, LocalImage]:
    """Return the built images that go to no registry, by their new reference.

    Args:
        images: Those of them that this host has, by reference.
    """
    built = {build.image: images[build.image] for build in builds if build.image in images}
    return {
        sent_reference(reference, image.content_digest or image.image_id): image
        for reference, image in built.items()
        if not names_registry(reference)
    }


def get_content_reference(reference: str, images: Mapping[str, LocalImage]) -> str:
    """Return the reference by content of a built image; any other reference as it is."""
    image = images.get(reference)
    if image is None:
        return reference
    if not names_registry(reference):
        return sent_reference(reference, image.content_digest or image.image_id)
    return f"{reference}@{image.registry_digest}" if image.registry_digest else reference


def with_content_references(project: ProjectSpec, images: Mapping[str, LocalImage]) -> ProjectSpec:
    """Return the project with its built images referenced by content."""
    services = (
        with_reference(spec, get_content_reference(spec.task.container.image.reference, images))
        for spec in project.services
    )
    return dataclasses.replace(project, services=tuple(services))


def with_reference(service: ServiceSpec, reference: str) -> ServiceSpec:
    """Return a service with another name for its image."""
    from dray.model import PullPolicy

    image = dataclasses.replace(service.task.container.image, reference=reference)
    if is_sent(reference):  # there is nowhere to pull it from
        image = dataclasses.replace(image, pull_policy=PullPolicy.MISSING)
    container = dataclasses.replace(service.task.container, image=image)
    return dataclasses.replace(service, task=dataclasses.replace(service.task, container=container))


async def send_images(
    client: Client,
    images: Mapping[str, LocalImage],
    err: TextIO,
    *,
    project: str = "",
    deployed: ProjectSpec | None = None,
    is_color: bool = True,
) -> None:
    """Get images to all reachable nodes of their platforms that lack them.

    Args:
        err: Receives progress and per-node failures.
        deployed: That project as it runs; its images may share layers with the new ones.

    Raises:
        DrayError: An image reached no node, or no node is reachable.
    """
    from dray.deploy.images.distribution import ImageDistribution, select_related_images
    from dray.deploy.images.platforms import get_node_platform, list_node_platforms

    nodes = await _wait_for_reachable_nodes(client)
    previous = (
        [spec.task.container.image.reference for spec in deployed.services] if deployed else []
    )
    with TransferDisplay(err, is_color=is_color) as progress:
        for reference, image in images.items():  # in turn, so that each reuses the others' layers
            related = select_related_images(reference, [*previous, *images])
            distribution = ImageDistribution(client, project, reference, image, related, progress)
            platforms = {"", *list_node_platforms(image.platforms)}
            fitting = [node for node in nodes if get_node_platform(node) in platforms]
            await distribution.run(fitting if fitting and image.platforms else nodes)


async def _wait_for_reachable_nodes(client: Client) -> list[Node]:
    """Return the reachable nodes, waiting briefly for them to connect to a new leader.

    Raises:
        Unavailable: None can.
    """
    from dray.model import NodeCondition

    reachable = (NodeCondition.READY, NodeCondition.ISOLATED)
    async for waited_s in poll(SystemClock(), POLL_INTERVAL_S, FIRST_NODE_TIMEOUT_S):
        reply = await client.list_nodes()
        nodes = [node for node in reply.nodes if node.condition in reachable]
        are_all_known = all(node.condition is not NodeCondition.UNKNOWN for node in reply.nodes)
        if nodes and (are_all_known or waited_s >= ALL_NODES_TIMEOUT_S):
            break
    if not nodes:
        raise Unavailable(
            "cannot send the built images: no node can be reached",
            hint="see `dray node ls`, and try again",
        )
    return nodes
