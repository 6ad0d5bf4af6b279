"""Uploads locally built images to the nodes.

`dray up` names each image by its content, so that a new build is a new revision: by its registry
digest, or by a dray tag if its name has no registry. Images of the second kind are sent, as a
`docker save` archive, to every reachable node that lacks them.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncGenerator, Callable, Mapping
from typing import TYPE_CHECKING, Final

from dray.clock import SystemClock
from dray.deploy.images.docker_client import LocalImage, save_image
from dray.deploy.images.transfers import TransferDisplay
from dray.errors import DrayError, InvalidRequest, NotFound, Unavailable
from dray.images import is_sent, names_registry, sent_reference

if TYPE_CHECKING:
    from typing import TextIO

    from dray.client import Client
    from dray.compose import Build
    from dray.model import ProjectSpec

__all__ = ["select_images_to_send", "send_images", "with_content_references"]

CONCURRENT_UPLOADS_MAX: Final = 4  # nodes that receive an image at the same time
ALL_NODES_TIMEOUT_S: Final = 5.0  # for live nodes to reconnect to a new leader
FIRST_NODE_TIMEOUT_S: Final = 15.0  # for a new leader to be elected
POLL_INTERVAL_S: Final = 0.5


def select_images_to_send(
    builds: tuple[Build, ...], images: Mapping[str, LocalImage]
) -> dict[str, str]:
    """Return the ids of built images that go to no registry, by their new reference.

    Args:
        builds: What the file builds.
        images: Those of them that this host has, by reference.
    """
    built = {build.image: images[build.image] for build in builds if build.image in images}
    return {
        sent_reference(reference, image.content_digest or image.image_id): image.image_id
        for reference, image in built.items()
        if not names_registry(reference)
    }


def with_content_references(project: ProjectSpec, images: Mapping[str, LocalImage]) -> ProjectSpec:
    """Return the project with its built images referenced by content."""
    from dray.model import PullPolicy

    def to_content_reference(reference: str) -> str:
        image = images.get(reference)
        if image is None:
            return reference
        if not names_registry(reference):
            return sent_reference(reference, image.content_digest or image.image_id)
        return f"{reference}@{image.registry_digest}" if image.registry_digest else reference

    services = []
    for service in project.services:
        container = service.task.container
        image = dataclasses.replace(
            container.image, reference=to_content_reference(container.image.reference)
        )
        if is_sent(image.reference):  # there is nowhere to pull it from
            image = dataclasses.replace(image, pull_policy=PullPolicy.MISSING)
        container = dataclasses.replace(container, image=image)
        task = dataclasses.replace(service.task, container=container)
        services.append(dataclasses.replace(service, task=task))
    return dataclasses.replace(project, services=tuple(services))


async def send_images(
    client: Client,
    images: Mapping[str, str],
    err: TextIO,
    *,
    project: str = "",
    is_color: bool = True,
) -> None:
    """Upload images to all reachable nodes that lack them.

    Args:
        client: The cluster.
        images: Image ids by reference.
        err: Receives progress and per-node failures.
        project: The project that they are for.
        is_color: Whether a terminal gets colours.

    Raises:
        DrayError: An image reached no node, or no node is reachable.
    """
    nodes = await _wait_for_reachable_nodes(client)
    semaphore = asyncio.Semaphore(CONCURRENT_UPLOADS_MAX)
    failures: dict[str, list[DrayError]] = {reference: [] for reference in images}

    async def upload(node: str, reference: str, image_id: str) -> None:
        async with semaphore:
            try:
                copied_bytes = await _upload_image(
                    client, node, project, reference, image_id, progress
                )
            except DrayError as error:
                failures[reference].append(error)
                progress.print_line(f"warning: cannot send {reference} to {node}: {error}")
                return
            finally:
                progress.mark_finished(reference, node)
        if copied_bytes:
            size = f"{copied_bytes / 1_000_000:.0f} MB"
            progress.print_line(f"{reference} sent to {node} ({size})", is_progress=True)

    with TransferDisplay(err, is_color=is_color) as progress:
        async with asyncio.TaskGroup() as group:
            for reference, image_id in images.items():
                for node in nodes:
                    group.create_task(upload(node, reference, image_id))
    for errors in failures.values():
        if len(errors) == len(nodes):
            raise errors[0]


async def _wait_for_reachable_nodes(client: Client) -> list[str]:
    """Return the reachable nodes, waiting briefly for them to connect to a new leader.

    Raises:
        Unavailable: None can.
    """
    from dray.model import NodeCondition

    reachable = (NodeCondition.READY, NodeCondition.ISOLATED)
    clock = SystemClock()
    started_s = clock.monotonic_s()
    while True:
        reply = await client.list_nodes()
        nodes = [node.record.name for node in reply.nodes if node.condition in reachable]
        are_all_known = all(node.condition is not NodeCondition.UNKNOWN for node in reply.nodes)
        waited_s = clock.monotonic_s() - started_s
        if (nodes and are_all_known) or waited_s >= (
            ALL_NODES_TIMEOUT_S if nodes else FIRST_NODE_TIMEOUT_S
        ):
            break
        await clock.sleep(POLL_INTERVAL_S)
    if not nodes:
        raise Unavailable(
            "cannot send the built images: no node can be reached",
            hint="see `dray node ls`, and try again",
        )
    return nodes


async def _upload_image(
    client: Client,
    node: str,
    project: str,
    reference: str,
    image_id: str,
    progress: TransferDisplay,
) -> int:
    """Upload an image to a node; return the bytes sent, 0 if the node has it already."""
    from dray.views import ImageIdentity

    image = ImageIdentity(reference, image_id)
    try:
        await client.load_image(node, image, _empty_archive(), project=project)
    except (NotFound, InvalidRequest):  # nodes of the last release try to unpack it
        async with contextlib.aclosing(save_image(reference)) as archive:
            sent = _count_bytes(
                archive, lambda size: progress.record_progress("sending", reference, node, size)
            )
            return (await client.load_image(node, image, sent, project=project)).copied_bytes
    return 0


async def _count_bytes(
    archive: AsyncGenerator[bytes, None], report_progress: Callable[[int], None]
) -> AsyncGenerator[bytes, None]:
    """Yield the chunks of an archive and report the running byte count."""
    size = 0
    async for chunk in archive:
        yield chunk
        size += len(chunk)
        report_progress(size)


async def _empty_archive() -> AsyncGenerator[bytes, None]:
    """Yield an empty archive, which only asks a node whether it has the image."""
    yield b""
