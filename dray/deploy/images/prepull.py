"""Pulls new images before a project is stored, to show their progress and to fail early.

An image that no node of its service can pull, because of a misspelt tag or an unreachable registry,
fails the command before any service has changed. The safety of running tasks does not depend on
this: the scheduler's stop gate waits for each image.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from dray.deploy.images.image_pins import FILTERED_SERVICES_MAX, fetch_stored_services
from dray.deploy.images.transfers import TransferDisplay
from dray.errors import DrayError, FailedPrecondition, ResourceExhausted
from dray.images import abbreviate_digests, is_sent, registry_of
from dray.model import GLOBAL_KINDS, PullPolicy
from dray.utils.concurrency import gather_or_cancel
from dray.views import SlotState

if TYPE_CHECKING:
    from dray.deploy.images.image_pins import ImageCalls
    from dray.deploy.options import DeployOutput
    from dray.model import ProjectSpec, ServiceSpec
    from dray.views import ImageFetch


CONCURRENT_PULLS_MAX: Final = 4  # images at the same time, and nodes that fetch one of them
PREPULL_TIMEOUT_S: Final = 1_800.0  # after that, the rollout starts without waiting for the images
PULL_FAILURE_HINT: Final = (
    "correct its name, log in to its registry with `docker login`, or try again"
)

_FULL_DISK_HINT: Final = "free space there, or drain the node"
_RUNNING_STATES: Final = (SlotState.RUNNING, SlotState.UNHEALTHY)


@dataclass(frozen=True, slots=True)
class PendingPull:
    """A new image, a service that needs it, and the nodes that run the old image."""

    image: ImageFetch
    service: str
    nodes: tuple[str, ...]

    @property
    def display_name(self) -> str:
        """The image for users: without its digest."""
        return self.image.reference.partition("@")[0]


async def prepull_images(
    client: ImageCalls,
    output: DeployOutput | None,
    project: ProjectSpec,
    credentials: Mapping[str, bytes],
    timeout_s: float | None = None,
    *,
    stored: Mapping[str, ServiceSpec] | None = None,
    display: TransferDisplay | None = None,
) -> list[str]:
    """Have nodes fetch the images that services which run there are about to get.

    Args:
        output: Receives messages about what is pulled, and what could not be; None: nobody.
        credentials: Entries of Docker's `auths` as JSON, by registry.
        timeout_s: How long to wait for the images; None: `PREPULL_TIMEOUT_S`.
        stored: The deployed services, if the caller has just read them.
        display: Receives the progress in place of `output`.

    Returns:
        The warnings.

    Raises:
        FailedPrecondition: No node could get an image.
    """
    if stored is None:
        stored = await fetch_stored_services(client, project.name)
    pending_pulls = await _find_pending_pulls(client, project, stored, credentials)
    if not pending_pulls:
        return []
    timeout_s = timeout_s or PREPULL_TIMEOUT_S
    semaphore = asyncio.Semaphore(CONCURRENT_PULLS_MAX)

    async def fetch(pull: PendingPull) -> None:
        async with semaphore:
            for first in range(0, len(pull.nodes), CONCURRENT_PULLS_MAX):
                nodes = pull.nodes[first : first + CONCURRENT_PULLS_MAX]
                batch = _PullBatch(client, progress, project.name, pull, nodes)
                if not await batch.pull_on_nodes():
                    return  # the other nodes would fail the same way

    stream = output.err if output else io.StringIO()
    display = display or TransferDisplay(stream, is_color=bool(output and output.is_color))
    with display as progress:
        try:
            async with asyncio.timeout(timeout_s):
                await gather_or_cancel(fetch(pull) for pull in pending_pulls)
        except TimeoutError:
            text = f"new images are still being pulled after {timeout_s:g} s; continuing"
            progress.warn(text)
    return progress.warnings


async def pull_on_nodes(
    client: ImageCalls, output: DeployOutput, project: str, pulls: Sequence[PendingPull]
) -> dict[ImageFetch, str]:
    """Have nodes fetch images; return the reason for each image that no node has got."""
    semaphore = asyncio.Semaphore(CONCURRENT_PULLS_MAX)
    failures: dict[ImageFetch, str] = {}

    async def fetch(pull: PendingPull) -> None:
        failures[pull.image] = "no node has pulled it"
        async with semaphore:
            for first in range(0, len(pull.nodes), CONCURRENT_PULLS_MAX):
                nodes = pull.nodes[first : first + CONCURRENT_PULLS_MAX]
                batch = _PullBatch(client, progress, project, pull, nodes)
                if await batch.try_on_nodes():
                    failures.pop(pull.image, None)
                elif batch.pull_errors and pull.image in failures:
                    failures[pull.image] = batch.pull_errors[0]
                    return  # the other nodes would fail the same way
                for refusal in batch.pull_errors:
                    progress.warn(refusal)

    with TransferDisplay(output.err, is_color=output.is_color) as progress:
        await gather_or_cancel(fetch(pull) for pull in pulls)
    return failures


async def _find_pending_pulls(
    client: ImageCalls,
    project: ProjectSpec,
    before: Mapping[str, ServiceSpec],
    credentials: Mapping[str, bytes],
) -> list[PendingPull]:
    """Return the images that are new to services that run."""
    changed = {
        spec.name: spec.pinned_image
        for spec in project.services
        if spec.name in before and _needs_pull(before[spec.name], spec)
    }
    if not changed:
        return []
    services: dict[tuple[str, str], str] = {}
    nodes: dict[tuple[str, str], set[str]] = {}
    named = sorted(changed) if len(changed) <= FILTERED_SERVICES_MAX else ()
    for task in (await client.list_tasks(project.name, named)).tasks:
        if task.state in _RUNNING_STATES and task.node_name and task.slot.service in changed:
            image = changed[task.slot.service]
            key = image.reference, image.platform
            services.setdefault(key, task.slot.service)
            nodes.setdefault(key, set()).add(task.node_name)
    from dray.views import ImageFetch

    return [
        PendingPull(
            ImageFetch(reference, platform, credentials.get(registry_of(reference), b"")),
            service,
            tuple(sorted(nodes[reference, platform])),
        )
        for (reference, platform), service in services.items()
    ]


def _needs_pull(before: ServiceSpec, after: ServiceSpec) -> bool:
    """Return whether a service gets a new image that its current nodes should pull."""
    image = after.task.container.image
    return (
        (image.reference != before.task.container.image.reference or not after.has_pin_of(before))
        and (after.mode.replicas > 0 or after.mode.kind in GLOBAL_KINDS)
        and image.pull_policy is not PullPolicy.NEVER
        and not is_sent(image.reference)
        # Else it may be meant for other nodes. The platforms were those of a built image.
        and after.placement in (before.placement, replace(before.placement, platforms=()))
    )


class _PullBatch:
    """A few nodes that fetch an image at the same time."""

    def __init__(
        self,
        client: ImageCalls,
        progress: TransferDisplay,
        project: str,
        pending_pull: PendingPull,
        nodes: tuple[str, ...],
    ) -> None:
        self._client = client
        self._progress = progress
        self._project = project
        self._pending_pull = pending_pull
        self._nodes_awaiting_response = set(nodes)  # have not responded yet
        self._nodes = nodes
        self._pulling_nodes: set[str] = set()
        self.pull_errors: list[str] = []
        self._is_disk_full = False

    async def pull_on_nodes(self) -> bool:
        """Have all of them fetch it; return whether any has it now.

        Raises:
            FailedPrecondition: None has, and some have tried.
        """
        has_any = await self.try_on_nodes()
        if self.pull_errors and not has_any:
            raise FailedPrecondition(
                f"{self.pull_errors[0]}; nothing was changed",
                hint=_FULL_DISK_HINT if self._is_disk_full else PULL_FAILURE_HINT,
                context={"field": f"services.{self._pending_pull.service}.image"},
            )
        for refusal in self.pull_errors:
            self._progress.warn(refusal)
        return has_any

    async def try_on_nodes(self) -> bool:
        """Like `pull_on_nodes`, but the refusals are left in `pull_errors`."""
        return any(await gather_or_cancel(self._pull_on_node(node) for node in self._nodes))

    async def _pull_on_node(self, node: str) -> bool:
        image, name = self._pending_pull.image, self._pending_pull.display_name
        progress = self._progress
        replies = self._client.fetch_image(node, image, project=self._project)
        try:
            async with contextlib.aclosing(replies):
                async for update in replies:
                    self._record_first_response(node, is_pulling=True)
                    progress.record_progress(
                        "pulling", name, node, update.done_bytes, update.total_bytes
                    )
        except DrayError as error:
            if error.context.get("image") == image.reference:
                reason = abbreviate_digests(error.message)
                self.pull_errors.append(f"{node} cannot pull {name}: {reason}")
                self._is_disk_full |= isinstance(error, ResourceExhausted)
            else:
                text = f"{node} could not pull {name} in advance: {error.message}"
                progress.warn(text)
            has_image = False
        else:
            has_image = True
        progress.mark_finished(name, node)
        self._record_first_response(node, is_pulling=False)
        return has_image

    def _record_first_response(self, node: str, *, is_pulling: bool) -> None:
        """Record a node's first response; after the last one, print which nodes are pulling."""
        if node not in self._nodes_awaiting_response:
            return
        self._nodes_awaiting_response.remove(node)
        if is_pulling:
            self._pulling_nodes.add(node)
        if self._pulling_nodes and not self._nodes_awaiting_response:
            names = ", ".join(sorted(self._pulling_nodes))
            text = f"pulling {self._pending_pull.display_name} on {names}"
            self._progress.print_line(text, is_progress=True)
