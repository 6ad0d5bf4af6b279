"""Uploads locally built images to the nodes.

`dray up` names each image by its content, so that a new build is a new revision: by its registry
digest, or by a dray tag if its name has no registry. Images of the second kind are sent to
every reachable node that lacks them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from dray.clock import SystemClock
from dray.deploy.images.docker_client import LocalImage
from dray.deploy.images.transfers import TransferDisplay
from dray.errors import Unavailable
from dray.images import names_registry, sent_reference
from dray.utils.polling import poll

if TYPE_CHECKING:
    from typing import TextIO

    from dray.client import Client
    from dray.model import ProjectSpec
    from dray.views import Node


ALL_NODES_TIMEOUT_S: Final = 5.0  # for live nodes to reconnect to a new leader
FIRST_NODE_TIMEOUT_S: Final = 15.0  # for a new leader to be elected
POLL_INTERVAL_S: Final = 0.5


def get_content_reference(name: str, image: LocalImage) -> str:
    """Return the reference by content of a built image; its name, until its registry has it."""
    if not names_registry(name):
        return sent_reference(name, image.content_digest or image.image_id)
    return f"{name}@{image.registry_digest}" if image.registry_digest else name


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
    from dray.cluster.platforms import get_node_platform, list_node_platforms
    from dray.deploy.images.distribution import ImageDistribution, select_related_images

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
