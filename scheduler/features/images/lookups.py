"""Asks nodes and registries about images for the rules, and has nodes fetch and keep images."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import batched
from typing import Final, Protocol

from dray.cluster.platforms import get_node_platform
from dray.errors import DrayError, FailedPrecondition, ResourceExhausted, Unavailable
from dray.images import IMAGES_PER_QUERY_MAX, abbreviate_digests, registry_of
from dray.model import NodeCondition
from dray.scheduler.features.images.core.findings import Findings, LookupNeededError
from dray.scheduler.features.images.core.pulls import PendingPull
from dray.utils.concurrency import gather_or_cancel
from dray.views import (
    FetchImageResponse,
    ImageFetch,
    ImageIdentity,
    ImageInfo,
    ImageLayers,
    ImageLookup,
    ImageProgress,
    ImageQuery,
    LoadImageResponse,
    Node,
)

ENGINE_TIMEOUT_S: Final = 5.0
REGISTRY_TIMEOUT_S: Final = 20.0  # without a result; after half of it no further node is asked
REGISTRY_LOOKUP_NODES_MAX: Final = 3  # that try a registry, one after the other
CONCURRENT_QUERIES_MAX: Final = 32
CONCURRENT_PULLS_MAX: Final = 4  # images at the same time, and nodes that fetch one of them
PULL_FAILURE_HINT: Final = (
    "correct its name, log in to its registry with `docker login`, or try again"
)
_FULL_DISK_HINT: Final = "free space there, or drain the node"


class NodeCalls(Protocol):
    """The API's calls about the nodes' images."""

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

    async def load_image(
        self, node: str, image: ImageIdentity, archive: AsyncIterable[bytes], *, project: str
    ) -> LoadImageResponse:
        """Give a node an image, or a further name for one."""
        ...

    async def list_saved_images(self, project: str, service: str) -> set[str]:
        """Return the images of a service's revisions that a backup target may have."""
        ...


def start_findings(nodes: Sequence[Node], preferred: Iterable[str]) -> Findings:
    """Return empty findings for the ready nodes: the preferred ones first, then the managers."""
    ready = {node.record.name: node for node in nodes if node.condition is NodeCondition.READY}
    managers = (name for name, node in ready.items() if node.record.is_manager)
    order = dict.fromkeys((*filter(ready.__contains__, preferred), *managers, *ready))
    platforms = {name: get_node_platform(ready[name]) for name in order}
    return Findings(platforms, has_all_nodes=bool(nodes) and len(ready) == len(nodes))


@dataclass(frozen=True, slots=True)
class NodeImages:
    """The images on the nodes, for one command on a project.

    Attributes:
        as_caller: Calls with the caller's rights, for all that reaches a registry.
        as_scheduler: Calls that take names as the engines have them. The rules choose these names,
            and keep a tenant to its own.
        logins: Entries of Docker's `auths` as JSON, by registry.
        timeout_s: The most that one lookup may take, if the caller cannot wait for the usual time.
    """

    as_caller: NodeCalls
    as_scheduler: NodeCalls
    project: str
    logins: Mapping[str, bytes]
    timeout_s: float = REGISTRY_TIMEOUT_S

    async def decide[T](self, rule: Callable[[], T], findings: Findings, *, is_large: bool) -> T:
        """Run a rule until the nodes have answered all its questions; a large one in a thread."""
        slots, silent = asyncio.Semaphore(CONCURRENT_QUERIES_MAX), set[str]()

        async def ask(node: str, lookups: Iterable[ImageLookup]) -> None:
            found: dict[ImageLookup, ImageInfo] = {}
            if node not in silent:
                async with slots:
                    await self._inspect(node, list(lookups), found, in_registry=False)
            silent.update(() if found else [node])
            findings.on_nodes |= {(node, lookup): found.get(lookup) for lookup in lookups}

        while True:
            with contextlib.suppress(LookupNeededError):  # the questions are in `findings`
                return await asyncio.to_thread(rule) if is_large else rule()
            questions, findings.node_questions = findings.node_questions, {}
            await gather_or_cancel(ask(*item) for item in questions.items())
            references, findings.registry_questions = findings.registry_questions, set()
            nodes = [node for node in findings.platforms if node not in silent]
            findings.in_registries |= await self._resolve(nodes, references)
            while findings.backup_questions:
                service = findings.backup_questions.pop()
                saved = await self.as_scheduler.list_saved_images(self.project, service)
                findings.in_backups[service] = saved

    async def _resolve(
        self, nodes: Sequence[str], references: Iterable[str]
    ) -> dict[str, ImageInfo]:
        """Look references up in their registries; if one node fails, the next one tries."""
        lookups = [
            ImageLookup(reference, auth=self.logins.get(registry_of(reference), b""))
            for reference in sorted(references)
        ]
        found = dict.fromkeys(lookups, ImageInfo())
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self.timeout_s / 2
        for node in nodes[:REGISTRY_LOOKUP_NODES_MAX]:
            if loop.time() <= deadline_s:
                unresolved = [lookup for lookup in lookups if not found[lookup].digests]
                await self._inspect(node, unresolved, found, in_registry=True)
        return {lookup.reference: image for lookup, image in found.items()}

    async def _inspect(
        self,
        node: str,
        lookups: Sequence[ImageLookup],
        found: dict[ImageLookup, ImageInfo],
        *,
        in_registry: bool,
    ) -> None:
        """Add what a node finds to `found`; a node that fails or is silent adds nothing more."""
        calls = self.as_caller if in_registry else self.as_scheduler
        timeout_s = self.timeout_s if in_registry else min(self.timeout_s, ENGINE_TIMEOUT_S)
        loop = asyncio.get_running_loop()
        with contextlib.suppress(TimeoutError, DrayError):  # the other images stay unknown
            async with asyncio.timeout(timeout_s) as idle_timeout:
                for batch in batched(lookups, IMAGES_PER_QUERY_MAX, strict=False):
                    query = ImageQuery(batch, in_registry)
                    results = calls.inspect_images(node, query, project=self.project)
                    async with contextlib.aclosing(results):
                        async for image in results:
                            idle_timeout.reschedule(loop.time() + timeout_s)
                            found[batch[image.index]] = replace(image, index=0)

    async def keep(self, name: str, holders: Mapping[str, ImageInfo]) -> None:
        """Have nodes give an image a further name, by an empty archive.

        Raises:
            FailedPrecondition: None of them has.
        """

        async def stream_nothing() -> AsyncGenerator[bytes]:
            yield b""

        async def add_name(node: str, image: ImageInfo) -> str:
            identity = ImageIdentity(
                name, image.image_id, ImageLayers(image.layers, (image.image_id,))
            )
            try:
                async with asyncio.timeout(ENGINE_TIMEOUT_S):
                    await self.as_scheduler.load_image(
                        node, identity, stream_nothing(), project=self.project
                    )
            except (DrayError, TimeoutError) as error:
                return f"{node}: {str(error) or 'no response'}"
            return ""

        # An image whose layers are unknown is gone, although a container may still run it.
        errors = await gather_or_cancel(
            add_name(*item) for item in holders.items() if item[1].layers
        )
        if errors and all(errors):
            raise FailedPrecondition(
                f"no node could keep its image as {name} ({errors[0]}); nothing was changed",
                hint="try again",
            )


class Fetching:
    """The pulls of one command."""

    def __init__(
        self, images: NodeImages, show: Callable[[ImageProgress], None], warn: Callable[[str], None]
    ) -> None:
        self._images, self._show, self._warn = images, show, warn
        self._slots = asyncio.Semaphore(CONCURRENT_PULLS_MAX)

    async def fetch(self, pull: PendingPull, *, is_optional: bool = False) -> DrayError | None:
        """Have nodes fetch an image, a few at a time.

        Args:
            is_optional: A node that cannot be asked gets no warning: it has no task to replace.

        Returns:
            If no node has got it: `FailedPrecondition` after a refusal, and else `Unavailable`.
        """
        has_any, hint = False, PULL_FAILURE_HINT
        async with self._slots:
            for nodes in batched(pull.nodes, CONCURRENT_PULLS_MAX, strict=False):
                refusals = []
                for node, error in zip(nodes, await self._fetch_on_nodes(pull, nodes), strict=True):
                    if error is None:
                        has_any = True
                    elif error.context.get("image") == pull.image.reference:
                        reason = abbreviate_digests(error.message)
                        refusals.append(f"{node} cannot pull {pull.display_name}: {reason}")
                        hint = _FULL_DISK_HINT if isinstance(error, ResourceExhausted) else hint
                    elif not is_optional:
                        text = f"{node} could not pull {pull.display_name} in advance"
                        self._warn(f"{text}: {error.message}")
                if not has_any:  # the other nodes would fail the same way
                    field = f"services.{pull.services[0]}.image"
                    if refusals:
                        return FailedPrecondition(refusals[0], hint=hint, context={"field": field})
                    break
                for refusal in refusals:
                    self._warn(refusal)
        return None if has_any else Unavailable("no node has pulled it")

    async def _fetch_on_nodes(
        self, pull: PendingPull, nodes: Sequence[str]
    ) -> list[DrayError | None]:
        images, name = self._images, pull.display_name
        image = replace(pull.image, auth=images.logins.get(registry_of(name), b""))
        awaited, pulling = set(nodes), set[str]()

        def note_response(node: str) -> None:
            """Name the nodes that pull, once all have responded."""
            is_last = awaited == {node}
            awaited.discard(node)
            if is_last and pulling:
                self._show(ImageProgress(summary=f"pulling {name} on {', '.join(sorted(pulling))}"))

        async def fetch_on(node: str) -> DrayError | None:
            updates = images.as_caller.fetch_image(node, image, project=images.project)
            try:
                async with contextlib.aclosing(updates):
                    async for update in updates:
                        pulling.add(node)
                        note_response(node)
                        self._show(ImageProgress(name, node, update.done_bytes, update.total_bytes))
            except DrayError as error:
                return error
            finally:
                if node in pulling:
                    self._show(ImageProgress(name, node, is_finished=True))
                note_response(node)
            return None

        return await gather_or_cancel(map(fetch_on, nodes))
