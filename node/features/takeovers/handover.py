"""Stops the containers of a Compose project for its tasks, and starts them again.

The leader has stored what they were, so each step can be repeated after any interruption. An error
that is not retryable means that repeating it will not help.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import socket
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.data.kinds import classify_driver
from dray.errors import DrayError, FailedPrecondition
from dray.model import PortProtocol, PublishedPort
from dray.node.daemon.container_names import give_name
from dray.node.daemon.node import Node
from dray.node.features.takeovers.inspection import read_listening_ports
from dray.node.features.takeovers.saved_containers import SavedContainers
from dray.node.runtime.core.volumes import (
    LABEL_VOLUME_LAST_USED,
    build_adoption_labels,
    is_foreign,
    is_releasable,
)
from dray.node.runtime.docker.client import EngineApiError
from dray.node.runtime.docker.compose import ComposeEngine
from dray.node.runtime.docker.core.compose import get_health, get_project_name, is_listed_as_running
from dray.node.runtime.docker.core.setups import LABEL_COMPOSE_PROJECT
from dray.node.runtime.interface import ContainerState
from dray.utils.polling import poll
from dray.views import ComposeContainer

_POLL_INTERVAL_S: Final = 0.1
_PORT_TIMEOUT_S: Final = 30.0  # for this node to release the ports of the project's tasks
_SERVING_TIMEOUT_S: Final = 120.0  # for each stage of containers that start again
_CONCURRENT_CALLS_MAX: Final = 32


class Handover:
    """One command for the containers of one takeover."""

    def __init__(
        self,
        node: Node,
        engine: ComposeEngine,
        project: str,
        containers: Sequence[ComposeContainer],
    ) -> None:
        self._node = node
        self._engine = engine
        self._project = project
        self._containers = containers
        self.saved = SavedContainers(node, engine, project, containers)

    async def stop(self) -> None:
        """Return once no container of the project runs, and no reboot would start one."""
        await self._check_unchanged()
        for container in self._containers:
            await self._adopt_volumes(container)
        await self._for_journals(self._node.journals.track)
        for container in self._containers:
            if container.restart_policy != "no":
                await self._engine.set_restart_policy(container.container_id, "no")
        for stage in reversed(_group_by_stage(self._containers)):
            await _run_all(stage, lambda c: self._engine.stop(c.container_id, c.stop_grace_s))
        for container in await self._check_unchanged():
            # The engine's list can still show a container as running when its stop has returned.
            details = await self._engine.inspect(container.container_id)
            if details is not None and details["State"].get("Running"):
                text = f"container {container.name} was started again by another program"
                raise FailedPrecondition(text)
        await self._for_journals(self._node.journals.recover)

    async def resume(self) -> None:
        """Bring the containers back with their restart policies and names; start those that ran."""
        await self.check_no_task_runs()
        self._containers, problems = await self.saved.restore()
        await self._node.journals.prepare_restart([c.container_id for c in self._containers])
        for container in self._containers:
            try:
                await self._engine.set_restart_policy(
                    container.container_id, container.restart_policy
                )
            except EngineApiError as error:
                problems.append(f"{container.name} lacks its restart policy: {error.message}")
            problems += await self._restore_name(container)
        for stage in _group_by_stage([c for c in self._containers if c.is_running]):
            problems += filter(None, await _run_all(stage, self._start))
        for container in self._containers:
            await self._release_volumes(container)
        if problems:
            raise FailedPrecondition("; ".join(problems[:3]))

    async def remove(self) -> None:
        """Remove the containers and what was saved of them; the engine refuses one that runs."""
        for container in self._containers:
            await self._engine.remove(container.container_id)
        await self.saved.discard()

    async def _restore_name(self, container: ComposeContainer) -> list[str]:
        """Take a container's name back from its task; return the problem, if there is one."""
        name, key = container.name, container.container_id
        if await self._engine.inspect(key) is None:
            return []
        try:
            if await give_name(self._engine, key, name, self._project):
                return []
        except EngineApiError as error:
            return [f"{name} lacks its name: {error.message}"]
        return [f"{name} lacks its name: another container has it"]

    async def _for_journals(self, step: Callable[[str], Awaitable[None]]) -> None:
        """Take a step for each container; a failure returns the project, which may be down."""
        # Where several have a journal of one file, the first one counts.
        for container in sorted(self._containers, key=lambda container: not container.is_running):
            try:
                await step(container.container_id)
            except DrayError as error:
                raise FailedPrecondition(error.message) from error

    async def _check_unchanged(self) -> list[ComposeContainer]:
        """Refuse containers that the takeover does not know; return those listed as running."""
        entries = await self._engine.list_containers(f"{LABEL_COMPOSE_PROJECT}={self._project}")
        known = {container.container_id: container for container in self._containers}
        running = []
        for entry in entries:
            if get_project_name(entry) and is_listed_as_running(entry):
                if entry["Id"] not in known:
                    name = entry["Names"][0].lstrip("/")
                    raise FailedPrecondition(f"Compose has started {name} during the import")
                running.append(known[entry["Id"]])
        return running

    async def _adopt_volumes(self, container: ComposeContainer) -> None:
        """Pass volumes to the project, also of stopped services: `down -v` cannot delete them."""
        node = self._node
        for name, key in container.adopted_volumes:
            volume = await node.runtime.find_volume(name)
            if volume is None:
                raise FailedPrecondition(f"volume {name} of {container.name} no longer exists")
            labels = build_adoption_labels(node.cluster_id, self._project, key)
            if parse_anonymous_key(key):  # the slot inherits the one that it used last
                labels += ((LABEL_VOLUME_LAST_USED, repr(node.clock.unix_s())),)
            elif not is_foreign(volume, self._project, node.cluster_id):
                continue
            if classify_driver(volume.driver, volume.options).is_managed:
                await node.runtime.label_volume(name, labels)
        if container.adopted_volumes:
            await node.runtime.keep_mounted_volumes(container.container_id, node.cluster_id)
            node.agent.volumes_changed.notify()

    async def _release_volumes(self, container: ComposeContainer) -> None:
        for name, _ in container.adopted_volumes:
            with contextlib.suppress(DrayError):  # the labels only keep it from being deleted
                volume = await self._node.runtime.find_volume(name)
                if volume is not None and is_releasable(volume):
                    await self._node.runtime.label_volume(name, ())
                    self._node.agent.volumes_changed.notify()

    async def check_no_task_runs(self) -> None:
        """Refuse while the project has a task here: the leader may have given this node up."""
        node = self._node
        is_busy = not node.agent.has_adopted_containers or any(
            state.slot.project == self._project and not state.is_finished
            for state in node.agent.tasks.states.values()
        )
        if is_busy or any(
            container.identity
            and container.identity.slot.project == self._project
            and container.state in (ContainerState.RUNNING, ContainerState.PAUSED)
            for container in await node.runtime.list_containers(node.cluster_id)
        ):
            raise FailedPrecondition("the project's tasks have not stopped yet", retryable=True)

    async def _start(self, container: ComposeContainer) -> str:
        """Start a container, and wait until it serves as before; return why it does not."""
        clock, key = self._node.clock, container.container_id
        if (details := await self._engine.inspect(key)) is None:
            return f"{container.name} no longer exists"
        # A start that fails for a port can leave a container without its networks.
        async for _ in poll(clock, _POLL_INTERVAL_S, _PORT_TIMEOUT_S):
            if details["State"].get("Running") or not any(map(_is_bound, container.ports)):
                break
        try:
            await self._engine.start(key)
        except EngineApiError as error:
            return f"{container.name} does not start: {error.message}"
        if not container.is_serving:
            return ""
        async for _ in poll(clock, _POLL_INTERVAL_S, _SERVING_TIMEOUT_S):
            details = await self._engine.inspect(key)
            if details is None or not details["State"].get("Running"):
                return f"{container.name} has exited"
            ports = set(await read_listening_ports(details))
            is_healthy = get_health(details) == "healthy"
            # A health check may pass before the published ports are open.
            published = {port.target for port in container.ports}
            awaited = {p for p in container.listening_ports if p in published or not is_healthy}
            if ports >= awaited and (is_healthy or not get_health(details)):
                return ""
        return f"{container.name} runs, but does not serve after {_SERVING_TIMEOUT_S:g} s"


def _group_by_stage(containers: Sequence[ComposeContainer]) -> list[list[ComposeContainer]]:
    stages: dict[int, list[ComposeContainer]] = {}
    for container in containers:
        stages.setdefault(container.stage, []).append(container)
    return [stages[number] for number in sorted(stages)]


async def _run_all(
    containers: Sequence[ComposeContainer],
    action: Callable[[ComposeContainer], Awaitable[str | None]],
) -> list[str | None]:
    """Return the results; raise the first error only when all calls have ended."""
    semaphore = asyncio.Semaphore(_CONCURRENT_CALLS_MAX)

    async def run(container: ComposeContainer) -> str | None:
        async with semaphore:
            return await action(container)

    results = []
    for outcome in await asyncio.gather(*map(run, containers), return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome
        results.append(outcome)
    return results


def _is_bound(port: PublishedPort) -> bool:
    """Return whether a program has bound a published IPv4 port."""
    if not port.published or ":" in port.listens_on or port.protocol is PortProtocol.SCTP:
        return False
    is_tcp = port.protocol is PortProtocol.TCP
    with socket.socket(type=socket.SOCK_STREAM if is_tcp else socket.SOCK_DGRAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, is_tcp)
        try:
            probe.bind((port.listens_on, port.published))
        except OSError as error:
            return error.errno == errno.EADDRINUSE
    return False
