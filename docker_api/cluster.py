"""Gives the Docker API server a shared cluster client and caches of what it reads.

A `Connector` supplies the addresses and the certificate.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Hashable, Sequence
from dataclasses import dataclass, replace
from typing import Final, Protocol

from dray.addresses import HostPort
from dray.client import Client
from dray.clock import Clock
from dray.docker_api.core.answers.cluster_objects import StoredProject
from dray.docker_api.core.answers.services import (
    build_restored_spec,
    is_rolled_back,
    is_rollout_continued,
)
from dray.docker_api.core.names import ProjectResources
from dray.errors import NotFound, Unavailable
from dray.model import AttemptReport, ClusterRecord, ProjectSpec, ServiceKey, ServiceRecord
from dray.names import TaskId
from dray.utils.polling import poll
from dray.views import ResponseHeader, Service, Task

_CLIENT_LIFETIME_S: Final = 600.0  # then it is replaced, to pick up renewed certificates
_LEADER_TIMEOUT_S: Final = 20.0  # an election takes 3 to 8 s
_POLL_INTERVAL_S: Final = 0.25
_CONCURRENT_FETCHES_MAX: Final = 16  # projects that are fetched at the same time
_CACHED_REVISIONS_MAX: Final = 1_000  # kept in memory
_CACHED_REPORTS_MAX: Final = 100_000
_LOG_SOURCES_MAX: Final = 10_000


class Connector(Protocol):
    """Opens clients of the cluster with one caller's credentials."""

    @property
    def key(self) -> Hashable:
        """A value that is equal for connectors with the same addresses and credentials."""

    @property
    def has_certificate(self) -> bool:
        """Whether it presents a certificate; without one, the cluster knows no roles."""

    def connect(self) -> contextlib.AbstractAsyncContextManager[Client]:
        """Return a context manager that opens a client and closes it."""

    def refresh(self, host: HostPort) -> Connector:
        """Return the connector for reconnecting; `host` is the last scheduler used. Blocks."""


class _ResponseWithHeader(Protocol):
    @property
    def header(self) -> ResponseHeader: ...


@dataclass(slots=True)
class _SharedClient:
    """A client, the time until which it takes new calls, and its number of calls in progress."""

    client: Client
    exit_stack: contextlib.AsyncExitStack
    expires_at_s: float
    active_calls: int = 0


class CachedCluster:
    """Cached access to the cluster, with the permissions of the connector's user."""

    def __init__(self, connector: Connector, clock: Clock) -> None:
        """Connect on first use."""
        self._connector = connector
        self._clock = clock
        self._current_client: _SharedClient | None = None
        self._connect_lock = asyncio.Lock()
        self._cluster_record: ClusterRecord | None = None
        self._projects_by_name: dict[str, StoredProject] = {}
        self._cached_revisions: dict[tuple[ServiceKey, int, float], ServiceRecord] = {}
        self._last_reports_by_task: dict[TaskId, AttemptReport] = {}
        self._log_sources: dict[str, Task] = {}

    # --- connections ---

    @contextlib.asynccontextmanager
    async def client(self) -> AsyncGenerator[Client]:
        """Yield the shared client."""
        shared = await self._get_shared_client()
        shared.active_calls += 1
        try:
            yield shared.client
        except Unavailable:
            # The schedulers may be elsewhere by now.
            shared.expires_at_s = self._clock.monotonic_s()
            raise
        finally:
            shared.active_calls -= 1
            if shared is not self._current_client and not shared.active_calls:
                await shared.exit_stack.aclose()

    async def _get_shared_client(self) -> _SharedClient:
        async with self._connect_lock:
            old, now_s = self._current_client, self._clock.monotonic_s()
            if old is not None and now_s < old.expires_at_s:
                return old
            if old is not None:
                host = old.client.channels.host
                self._connector = await asyncio.to_thread(self._connector.refresh, host)
            stack = contextlib.AsyncExitStack()
            client = await stack.enter_async_context(self._connector.connect())
            client.with_values = True  # Docker's clients inspect a spec, and send it back changed
            self._current_client = _SharedClient(client, stack, now_s + _CLIENT_LIFETIME_S)
            if old is not None and not old.active_calls:
                await old.exit_stack.aclose()
            return self._current_client

    async def close(self) -> None:
        """Close the client."""
        if self._current_client is not None:
            await self._current_client.exit_stack.aclose()
            self._current_client = None

    # --- reading ---

    async def retry_until_observed[ResponseT: _ResponseWithHeader](
        self, call: Callable[[], Awaitable[ResponseT]]
    ) -> ResponseT:
        """Repeat a call until its response includes observed task state, which needs a leader.

        Raises:
            Unavailable: There is none.
        """
        async for _ in poll(self._clock, _POLL_INTERVAL_S, _LEADER_TIMEOUT_S):
            if (reply := await call()).header.is_observed:
                return reply
        raise Unavailable(
            "the cluster has no leader, so the state of its tasks is unknown",
            hint="see `dray status`",
        )

    async def get_cluster_record(self, client: Client) -> ClusterRecord:
        """Return the cluster's record, fetched once."""
        if self._cluster_record is None:
            self._cluster_record = (await client.get_cluster_info()).cluster
        assert self._cluster_record is not None
        return self._cluster_record

    async def fetch_projects(self, client: Client) -> Sequence[StoredProject]:
        """Return all projects; only those that have changed are fetched."""
        semaphore = asyncio.Semaphore(_CONCURRENT_FETCHES_MAX)

        async def fetch(name: str) -> StoredProject | None:
            async with semaphore:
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
            project.name: self._projects_by_name[project.name]
            for project in listed
            if project.name in self._projects_by_name
            and self._projects_by_name[project.name].project.revision == project.revision
        }
        missing = [project.name for project in listed if project.name not in kept]
        fetched = await asyncio.gather(*map(fetch, missing))
        projects = kept | {stored.spec.name: stored for stored in fetched if stored is not None}
        self._projects_by_name = projects
        return [projects[name] for name in sorted(projects)]

    async def fetch_project_names(self, client: Client) -> Callable[[str], ProjectResources]:
        """Return a function that gives the resource names of a project."""
        by_project = {
            stored.spec.name: ProjectResources.from_spec(stored.spec)
            for stored in await self.fetch_projects(client)
        }
        return lambda name: by_project.get(name) or ProjectResources.from_spec(ProjectSpec(name))

    async def get_service_revision(
        self, client: Client, newest: ServiceRecord, number: int
    ) -> ServiceRecord:
        """Return a revision of a service; the newest if that one is not kept any more."""
        if number in (0, newest.revision):
            return newest
        # With the time, because a stack that is removed and deployed again reuses the numbers.
        key = (ServiceKey(newest.project, newest.spec.name), number, newest.created_unix_s)
        if key not in self._cached_revisions:
            try:
                reply = await client.get_service(newest.project, newest.spec.name, number)
            except NotFound:
                return newest
            assert reply.service is not None
            if len(self._cached_revisions) >= _CACHED_REVISIONS_MAX:
                self._cached_revisions.clear()
            self._cached_revisions[key] = reply.service.record
        return self._cached_revisions[key]

    async def resolve_rollback(self, client: Client, service: Service) -> Service:
        """Return a service with the spec in effect, and without a rollout that is superseded."""
        record, rollout = service.record, service.rollout
        if rollout is None:
            return service
        if rollout.to_revision != record.revision:
            target = await self.get_service_revision(client, record, rollout.to_revision)
            if target is record or not is_rollout_continued(rollout, target.spec, record.spec):
                return replace(service, rollout=None)
        if not is_rolled_back(service):
            return service
        older = await self.get_service_revision(client, record, rollout.from_revision)
        spec = build_restored_spec(older.spec, record.spec)
        return replace(service, record=replace(record, spec=spec))

    def record_log_source(self, task: Task) -> None:
        """Remember a task that a log line names: `docker service logs` fails if it is not found."""
        assert task.task_id is not None
        self._log_sources.pop(task.task_id, None)
        self._log_sources[task.task_id] = task
        if len(self._log_sources) > _LOG_SOURCES_MAX:
            del self._log_sources[next(iter(self._log_sources))]

    def get_log_source(self, api_id: str) -> Task | None:
        """Return a task that a recent log line has named."""
        return self._log_sources.get(api_id)

    def fill_in_last_reports(self, tasks: Sequence[Task]) -> list[Task]:
        """Return the tasks, filling in the last known report where the current one is missing.

        After an election the nodes need a moment to reconnect. A load balancer that uses this API
        must not conclude that the containers are gone.
        """
        completed = []
        for task in tasks:
            if task.is_replaced:
                pass  # its report is final, and not that of the task's current container
            elif task.task_id is not None and task.observed is not None:
                if len(self._last_reports_by_task) >= _CACHED_REPORTS_MAX:
                    self._last_reports_by_task.clear()
                self._last_reports_by_task[task.task_id] = task.observed
            elif task.task_id in self._last_reports_by_task:
                task = replace(task, observed=self._last_reports_by_task[task.task_id])
            completed.append(task)
        return completed
