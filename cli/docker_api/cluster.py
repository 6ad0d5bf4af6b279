"""Reads the cluster for Docker's API, with the settings and the certificate of the command."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final, Protocol, TypeVar

from dray.addresses import HostPort
from dray.cli.connection import again, connected
from dray.cli.context import Context
from dray.cli.docker_api.core.answers.cluster_objects import StoredProject
from dray.cli.docker_api.core.names import ProjectNames
from dray.client import Client
from dray.clock import Clock
from dray.errors import NotFound, Unavailable
from dray.model import AttemptReport, ClusterRecord, ProjectSpec, ServiceKey, ServiceRecord
from dray.names import TaskId
from dray.views import ResponseHeader, Task

__all__ = ["Cluster"]

_CLIENT_S: Final = 600.0  # then another one is made: certificates are renewed meanwhile
_LEADER_WAIT_S: Final = 20.0  # an election takes 3 to 8 s
_LOOK_AGAIN_S: Final = 0.25
_AT_ONCE: Final = 16  # projects that are fetched at the same time
_REVISIONS_MAX: Final = 1_000  # kept in memory
_REPORTS_MAX: Final = 100_000


class _Reply(Protocol):
    @property
    def header(self) -> ResponseHeader: ...


_R = TypeVar("_R", bound=_Reply)


@dataclass(slots=True)
class _Held:
    """A client, until when it serves new calls, and how many calls it serves."""

    client: Client
    stack: contextlib.AsyncExitStack
    until_s: float
    users: int = 0


class Cluster:
    """The cluster, as the person who runs the command may see it."""

    def __init__(
        self,
        context: Context,
        clock: Clock,
        for_task: TaskId | None = None,
        renewed: Callable[[Context, HostPort], Context] = again,
    ) -> None:
        """Connect on first use.

        Args:
            context: What to connect with.
            clock: Measures the time.
            for_task: The machine's task that it connects for, with the machine's certificate.
            renewed: Returns what to connect with later, from what it was before and the scheduler
                that was tried first; blocks.
        """
        self._renewed = renewed
        self._context = context
        self._for_task = for_task
        self._clock = clock
        self._newest: _Held | None = None
        self._connecting = asyncio.Lock()
        self._record: ClusterRecord | None = None
        self._projects: dict[str, StoredProject] = {}
        self._revisions: dict[tuple[ServiceKey, int], ServiceRecord] = {}
        self._reports: dict[TaskId, AttemptReport] = {}

    # --- connections ---

    @contextlib.asynccontextmanager
    async def client(self) -> AsyncGenerator[Client, None]:
        """Give a client that others use as well."""
        held = await self._current()
        held.users += 1
        try:
            yield held.client
        except Unavailable:
            held.until_s = self._clock.monotonic_s()  # the schedulers may be elsewhere by now
            raise
        finally:
            held.users -= 1
            if held is not self._newest and not held.users:
                await held.stack.aclose()

    async def _current(self) -> _Held:
        async with self._connecting:
            old, now_s = self._newest, self._clock.monotonic_s()
            if old is not None and now_s < old.until_s:
                return old
            if old is not None:
                host = old.client.channels.host
                self._context = await asyncio.to_thread(self._renewed, self._context, host)
            stack = contextlib.AsyncExitStack()
            client = await stack.enter_async_context(
                connected(self._context, for_task=self._for_task)
            )
            self._newest = _Held(client, stack, now_s + _CLIENT_S)
            if old is not None and not old.users:
                await old.stack.aclose()
            return self._newest

    async def close(self) -> None:
        """End the connections."""
        if self._newest is not None:
            await self._newest.stack.aclose()
            self._newest = None

    # --- reading ---

    async def observed(self, call: Callable[[], Awaitable[_R]]) -> _R:
        """Return a reply of a scheduler that knows how tasks are; wait for a leader.

        Raises:
            Unavailable: There is none.
        """
        deadline_s = self._clock.monotonic_s() + _LEADER_WAIT_S
        while not (reply := await call()).header.is_observed:
            if self._clock.monotonic_s() >= deadline_s:
                raise Unavailable(
                    "the cluster has no leader, so the state of its tasks is unknown",
                    hint="see `dray status`",
                )
            await self._clock.sleep(_LOOK_AGAIN_S)
        return reply

    async def record(self, client: Client) -> ClusterRecord:
        """Return which cluster it is."""
        if self._record is None:
            self._record = (await client.get_cluster_info()).cluster
        assert self._record is not None
        return self._record

    async def projects(self, client: Client) -> Sequence[StoredProject]:
        """Return all projects; only those that have changed are fetched."""
        gate = asyncio.Semaphore(_AT_ONCE)

        async def fetch(name: str) -> StoredProject | None:
            async with gate:
                try:
                    reply = await client.get_project(name, with_environment=False)
                except NotFound:  # it has just gone
                    return None
            assert reply.project is not None
            return StoredProject(
                reply.project, replace(reply.spec or ProjectSpec(name), services=())
            )

        listed = (await client.list_projects()).projects
        kept = {
            each.name: self._projects[each.name]
            for each in listed
            if each.name in self._projects
            and self._projects[each.name].project.revision == each.revision
        }
        missing = [each.name for each in listed if each.name not in kept]
        fetched = await asyncio.gather(*map(fetch, missing))
        found = kept | {each.spec.name: each for each in fetched if each is not None}
        self._projects = found
        return [found[name] for name in sorted(found)]

    async def names(self, client: Client) -> Callable[[str], ProjectNames]:
        """Return what tells the names that services of a project refer to."""
        found = {each.spec.name: ProjectNames.of(each.spec) for each in await self.projects(client)}
        return lambda name: found.get(name) or ProjectNames.of(ProjectSpec(name))

    async def revision(self, client: Client, newest: ServiceRecord, number: int) -> ServiceRecord:
        """Return a revision of a service; the newest if that one is not kept any more."""
        if number in (0, newest.revision):
            return newest
        key = (ServiceKey(newest.project, newest.spec.name), number)
        if key not in self._revisions:
            try:
                reply = await client.get_service(newest.project, newest.spec.name, number)
            except NotFound:
                return newest
            assert reply.service is not None
            if len(self._revisions) >= _REVISIONS_MAX:
                self._revisions.clear()
            self._revisions[key] = reply.service.record
        return self._revisions[key]

    def remembered(self, tasks: Sequence[Task]) -> list[Task]:
        """Return tasks with what was last heard of those of which nothing is known now.

        After an election the nodes need a moment to connect. Who balances by what he is told here
        must not take the containers for gone.
        """
        found = []
        for task in tasks:
            if task.task_id is not None and task.observed is not None:
                if len(self._reports) >= _REPORTS_MAX:
                    self._reports.clear()
                self._reports[task.task_id] = task.observed
            elif task.task_id in self._reports:
                task = replace(task, observed=self._reports[task.task_id])
            found.append(task)
        return found
