"""Pulls new images on the nodes before `dray up` stops anything.

`dray up` has the nodes that run a service fetch its new image before it changes anything. An image
that none of them gets, as with a misspelt tag or a registry that is away, thus ends the command and
no container. It goes on without a node that cannot be asked: that one fetches when a task begins.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine, Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, TypeVar

from dray.cli.screen.transfers import Transfers
from dray.errors import DrayError, ErrorCode, FailedPrecondition, NotFound
from dray.images import is_sent, registry_of, short_digests
from dray.model import GLOBAL_KINDS, PullPolicy
from dray.views import ImageFetch, SlotState

if TYPE_CHECKING:
    from dray.cli.context import Context
    from dray.client import Client
    from dray.model import ProjectSpec, ServiceSpec

__all__ = ["fetch_first"]

_T = TypeVar("_T")

AT_ONCE: Final = 4  # images at the same time, and nodes that fetch one of them
NAMED_MAX: Final = 100  # services whose tasks are asked for by name; of more, all tasks are
ALL_WITHIN_S: Final = 1_800.0  # then tasks are stopped before their image is there

_RUNS: Final = (SlotState.RUNNING, SlotState.UNHEALTHY)


@dataclass(frozen=True, slots=True)
class _Wanted:
    """A new image, a service that needs it, and the nodes that run what it follows."""

    image: ImageFetch
    service: str
    nodes: tuple[str, ...]

    @property
    def name(self) -> str:
        """The image for users: without its digest."""
        return self.image.reference.partition("@")[0]


async def fetch_first(
    client: Client,
    context: Context,
    project: ProjectSpec,
    credentials: Mapping[str, bytes],
) -> None:
    """Have nodes fetch the images that services which run there are about to get.

    Args:
        client: The cluster.
        context: Is told what is pulled, and what could not be.
        project: What is about to be applied.
        credentials: Entries of Docker's `auths` as JSON, by registry.

    Raises:
        FailedPrecondition: No node could get an image.
    """
    wanted = await _wanted(client, project, credentials)
    if not wanted:
        return
    turns = asyncio.Semaphore(AT_ONCE)

    async def fetch(each: _Wanted) -> None:
        async with turns:
            for first in range(0, len(each.nodes), AT_ONCE):
                nodes = each.nodes[first : first + AT_ONCE]
                if not await _Group(client, shown, project.name, each, nodes).fetch():
                    return  # the others would only take as long to say the same

    with Transfers(context.err, is_color=context.settings.is_color) as shown:
        try:
            async with asyncio.timeout(ALL_WITHIN_S):
                await _all(fetch(each) for each in wanted)
        except TimeoutError:
            text = f"new images are still being pulled after {ALL_WITHIN_S:g} s; continuing"
            shown.say(f"dray: warning: {text}")


async def _wanted(
    client: Client, project: ProjectSpec, credentials: Mapping[str, bytes]
) -> list[_Wanted]:
    """Return the images that are new to services that run."""
    try:
        old = (await client.get_project(project.name, with_environment=False)).spec
    except NotFound:
        return []
    before = {each.name: each for each in old.services} if old else {}
    changed = {
        each.name: each.pinned_image
        for each in project.services
        if each.name in before and _is_to_fetch(before[each.name], each)
    }
    if not changed:
        return []
    services: dict[tuple[str, str], str] = {}
    nodes: dict[tuple[str, str], set[str]] = {}
    named = sorted(changed) if len(changed) <= NAMED_MAX else ()
    for task in (await client.list_tasks(project.name, named)).tasks:
        if task.state in _RUNS and task.node_name and task.slot.service in changed:
            image = changed[task.slot.service]
            key = image.reference, image.platform
            services.setdefault(key, task.slot.service)
            nodes.setdefault(key, set()).add(task.node_name)
    return [
        _Wanted(
            ImageFetch(reference, platform, credentials.get(registry_of(reference), b"")),
            service,
            tuple(sorted(nodes[reference, platform])),
        )
        for (reference, platform), service in services.items()
    ]


def _is_to_fetch(before: ServiceSpec, after: ServiceSpec) -> bool:
    """Return whether a service gets another image, which the nodes that it has can fetch."""
    image = after.task.container.image
    return (
        (image.reference != before.task.container.image.reference or not after.has_pin_of(before))
        and (after.mode.replicas > 0 or after.mode.kind in GLOBAL_KINDS)
        and image.pull_policy is not PullPolicy.NEVER
        and not is_sent(image.reference)
        and after.placement == before.placement  # else it may be meant for other nodes
    )


class _Group:
    """A few nodes that fetch an image at the same time."""

    def __init__(
        self,
        client: Client,
        shown: Transfers,
        project: str,
        wanted: _Wanted,
        nodes: tuple[str, ...],
    ) -> None:
        self._client = client
        self._shown = shown
        self._project = project
        self._wanted = wanted
        self._silent = set(nodes)  # have not said yet whether there is something to fetch
        self._nodes = nodes
        self._pulling: set[str] = set()
        self._refusals: list[str] = []

    async def fetch(self) -> bool:
        """Have all of them fetch it; return whether any has it now.

        Raises:
            FailedPrecondition: None has, and some have tried.
        """
        has_any = any(await _all(self._fetch_on(node) for node in self._nodes))
        if self._refusals and not has_any:
            raise FailedPrecondition(
                f"{self._refusals[0]}; nothing was changed",
                hint="correct its name, log in to its registry with `docker login`, or try again",
                context={"field": f"services.{self._wanted.service}.image"},
            )
        for refusal in self._refusals:
            self._shown.say(f"dray: warning: {refusal}")
        return has_any

    async def _fetch_on(self, node: str) -> bool:
        image, name, shown = self._wanted.image, self._wanted.name, self._shown
        replies = self._client.fetch_image(node, image, project=self._project)
        try:
            async with contextlib.aclosing(replies):
                async for each in replies:
                    self._heard(node, is_pulling=True)
                    shown.note("pulling", name, node, each.done_bytes, each.total_bytes)
        except DrayError as error:
            if error.context.get("image") == image.reference:
                reason = short_digests(error.message)
                self._refusals.append(f"{node} cannot pull {name}: {reason}")
            elif error.code is not ErrorCode.UNIMPLEMENTED:  # that one is of the last release
                text = f"{node} could not pull {name} in advance: {error.message}"
                shown.say(f"dray: warning: {text}")
            has_it = False
        else:
            has_it = True
        shown.end(name, node)
        self._heard(node, is_pulling=False)
        return has_it

    def _heard(self, node: str, *, is_pulling: bool) -> None:
        """Note a node's first word; after the last one's tell who pulls."""
        if node not in self._silent:
            return
        self._silent.remove(node)
        if is_pulling:
            self._pulling.add(node)
        if self._pulling and not self._silent:
            names = ", ".join(sorted(self._pulling))
            text = f"pulling {self._wanted.name} on {names}"
            self._shown.say(text, is_progress=True)


async def _all(works: Iterable[Coroutine[None, None, _T]]) -> list[_T]:
    """Return what all come to; the first failure ends the others."""
    tasks = [asyncio.create_task(work) for work in works]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
