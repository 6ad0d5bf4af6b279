"""Gets one built image to the nodes: its missing layers go to one node, which passes them on.

The leader chooses the sources, so that the copies form a tree. Each step has a slower fallback:
another source node, then an upload from here, and the whole image where a partial one fails.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

from dray.cluster.platforms import get_node_platform, normalize_platform
from dray.deploy.images.docker_client import LocalImage, save_image
from dray.errors import DrayError, InvalidRequest, NotFound, ResourceExhausted
from dray.image_archive import compute_chain_ids, omit_held_layers
from dray.images import (
    HELD_LAYERS_KEY,
    IMAGES_PER_QUERY_MAX,
    LAYERS_MAX,
    SPACE_FREED_KEY,
    has_same_content,
    is_sent,
    repository_of,
)
from dray.views import ImageIdentity, ImageLayers, Node

if TYPE_CHECKING:
    from dray.client import Client
    from dray.deploy.images.transfers import TransferDisplay


CONCURRENT_QUERIES_MAX: Final = 16
CONCURRENT_COPIES_MAX: Final = 64  # requested at once; the leader decides when each begins
CONCURRENT_UPLOADS_MAX: Final = 4
SILENCE_MAX_S: Final = 10.0  # without a terminal, a longer transfer gets a line
CLEANUPS_MAX: Final = 6  # of one node; each removes half of its old images
SOURCES_TRIED_MAX: Final = 2  # for one node, before the image is uploaded to it


def select_related_images(reference: str, candidates: Iterable[str]) -> tuple[str, ...]:
    """Return the built images that most likely share layers with an image."""
    repository = repository_of(reference)
    others = sorted(
        (other for other in dict.fromkeys(candidates) if is_sent(other) and other != reference),
        key=lambda other: (
            not has_same_content(other, reference),
            repository_of(other) != repository,
        ),
    )
    return tuple(others[:IMAGES_PER_QUERY_MAX])


class ImageDistribution:
    """The transfers of one image."""

    def __init__(
        self,
        client: Client,
        project: str,
        reference: str,
        image: LocalImage,
        related: tuple[str, ...],
        progress: TransferDisplay,
    ) -> None:
        """Prepare to send a local image under its content reference."""
        self._load_image = partial(client.load_image, project=project)
        self._reference = reference
        self._image = image
        self._identity = ImageIdentity(
            reference, image.image_id, ImageLayers(image.layers, related)
        )
        self._progress = progress
        self._held_layers: dict[str, int] = {}  # by node that lacks the image and takes layers
        self._whole_only_nodes: list[str] = []
        self._copies_by_source: dict[str, int] = {}  # running copies
        self._platforms: dict[str, str] = {}  # by node, if the image has several
        self._upload_slots = asyncio.Semaphore(CONCURRENT_UPLOADS_MAX)
        self._holders: list[str] = []
        self._errors: dict[str, DrayError] = {}  # by node

    async def run(self, nodes: Sequence[Node]) -> None:
        """Send the image to the nodes that lack it, and warn about each that it does not reach.

        Raises:
            DrayError: No node has it.
        """
        by_name = {node.record.name: node for node in nodes}
        await self._run_on_nodes(
            by_name, lambda name: self._query(by_name[name]), CONCURRENT_QUERIES_MAX
        )
        # The first node needs the smallest upload. It passes through the leader, a manager.
        waiting = sorted(
            self._held_layers,
            key=lambda name: (-self._held_layers[name], not by_name[name].record.is_manager, name),
        )
        while waiting and not self._copies_by_source:
            await self._run_on_nodes([waiting.pop(0)], self._send, 1)
        waiting += self._whole_only_nodes
        await self._run_on_nodes(waiting, self._send, CONCURRENT_COPIES_MAX)
        if not self._holders:
            raise next(iter(self._errors.values()))
        if len(self._holders) == 1 and self._errors:
            self._progress.print_line(
                f"warning: only {self._holders[0]} has {self._reference}; "
                "if that node is lost, run `dray up` again"
            )

    async def _run_on_nodes(
        self, nodes: Iterable[str], step: Callable[[str], Awaitable[None]], concurrency: int
    ) -> None:
        semaphore = asyncio.Semaphore(concurrency)

        async def run_step(node: str) -> None:
            async with semaphore:
                try:
                    await step(node)
                except DrayError as error:
                    self._errors[node] = error
                    text = f"warning: cannot send {self._reference} to {node}: {error}"
                    self._progress.print_line(text)
                finally:
                    self._progress.mark_finished(self._reference, node)

        async with asyncio.TaskGroup() as group:
            for node in nodes:
                group.create_task(run_step(node))

    async def _query(self, node: Node) -> None:
        """Ask a node for the image and its layers, by an empty archive."""
        name, image = node.record.name, self._image
        if len(image.platforms) > 1:  # of a whole archive, the classic store loads the sender's
            wanted = get_node_platform(node)
            fitting = (other for other in image.platforms if normalize_platform(other) == wanted)
            self._platforms[name] = min(fitting, default="")
        # A node of another architecture may need another platform, which only the archive has.
        is_layered = 0 < len(image.layers) <= LAYERS_MAX and (
            node.info is None or node.info.platform.architecture == image.architecture
        )
        identity = self._identity if is_layered else replace(self._identity, layers=None)
        try:
            await self._load_image(name, identity, _empty_archive())
        except NotFound as error:
            held = error.context.get(HELD_LAYERS_KEY, "")
            if held.isdecimal():
                self._held_layers[name] = int(held)
            else:
                self._whole_only_nodes.append(name)
        else:
            self._holders.append(name)
            if is_layered:
                self._copies_by_source[name] = 0

    async def _send(self, node: str) -> None:
        """Send the image, and again each time that the leader has freed space for it."""
        for _ in range(CLEANUPS_MAX):
            try:
                return await self._send_once(node)
            except ResourceExhausted as error:
                if SPACE_FREED_KEY not in error.context:
                    raise
                self._progress.print_line(f"{node} has removed old images to make room")
        return await self._send_once(node)

    async def _send_once(self, node: str) -> None:
        if node not in self._held_layers:
            async with self._upload_slots:
                await self._upload(node, replace(self._identity, layers=None), 0)
        else:
            if not await self._copy_from_nodes(node):
                async with self._upload_slots:
                    await self._retry_whole(node, partial(self._upload, node, self._identity))
            self._copies_by_source[node] = 0
        self._holders.append(node)

    async def _copy_from_nodes(self, node: str) -> bool:
        """Have a node get the image from the least busy others; return whether it has."""
        copies = self._copies_by_source
        for source in sorted(copies, key=copies.__getitem__)[:SOURCES_TRIED_MAX]:
            copies[source] += 1
            try:
                await self._retry_whole(node, partial(self._copy, node, source))
            except ResourceExhausted:  # the node's disk is full
                raise
            except DrayError as error:
                text = f"cannot copy {self._reference} from {source} to {node}: {error.message}"
                self._progress.print_line(f"{text}; trying another source")
            else:
                copies[source] -= 1  # a failed source stays busy, and so is chosen last
                return True
        return False

    async def _retry_whole(self, node: str, transfer: Callable[[int], Awaitable[None]]) -> None:
        """Transfer the layers that a node lacks; all layers, if it cannot load those."""
        note = f"still sending {self._reference} to {node}"
        announce = partial(self._progress.print_line, note, is_progress=True)
        timer = asyncio.get_running_loop().call_later(SILENCE_MAX_S, announce)
        try:
            await transfer(self._held_layers[node])
        except InvalidRequest as error:
            if not self._held_layers[node]:
                raise
            self._held_layers[node] = 0
            text = f"{node} cannot reuse its layers of {self._reference}: {error.message}"
            self._progress.print_line(f"{text}; sending all layers")
            await transfer(0)
        finally:
            timer.cancel()

    async def _copy(self, node: str, source: str, held_layers: int) -> None:
        self._progress.record_progress("sending", self._reference, node, 0)
        response = await self._load_image(
            node,
            self._identity,
            _empty_archive(),
            source_node=source,
            held_layers=held_layers,
            accepts_any_source=True,
        )
        source = response.source_node or source
        self._report(node, f"copied from {source} to {node}", response.copied_bytes)

    async def _upload(self, node: str, identity: ImageIdentity, held_layers: int) -> None:
        async def stream_archive() -> AsyncGenerator[bytes]:
            chains, size_bytes = compute_chain_ids(self._image.layers[:held_layers]), 0
            save = partial(save_image, self._reference, self._platforms.get(node, ""))
            async with contextlib.aclosing(omit_held_layers(save, chains)) as chunks:
                async for chunk in chunks:
                    yield chunk
                    size_bytes += len(chunk)
                    self._progress.record_progress("sending", self._reference, node, size_bytes)

        async with contextlib.aclosing(stream_archive()) as archive:
            response = await self._load_image(node, identity, archive)
        self._report(node, f"sent to {node}", response.copied_bytes)

    def _report(self, node: str, action: str, size_bytes: int) -> None:
        if size_bytes:
            self._progress.record_progress("sending", self._reference, node, size_bytes)
            size = (
                f"{size_bytes / 1e6:.0f} MB" if size_bytes >= 1e6 else f"{size_bytes / 1e3:.0f} kB"
            )
            self._progress.print_line(f"{self._reference} {action} ({size})", is_progress=True)


async def _empty_archive() -> AsyncGenerator[bytes]:
    yield b""
