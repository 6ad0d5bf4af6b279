"""Restarts a container when the namespace that it shares is no longer its owner's.

Each start of the owner creates new namespaces, and its old network namespace loses its interfaces.
A follower that went on running there would have no network, and nothing would show that.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Final

from dray.clock import Clock
from dray.errors import DrayError
from dray.model import AttemptState, ServiceKey
from dray.names import TaskId
from dray.node.agent.core.container_request import AttemptSpec, list_namespace_providers
from dray.node.agent.core.reuse import has_current_namespace
from dray.node.agent.core.task import TaskState
from dray.node.agent.core.task_events import NamespaceReplaced
from dray.node.agent.tasks.task_table import TaskTable
from dray.node.runtime.interface import Container, Runtime
from dray.node.system.signals import wait_at_most

DEBOUNCE_S: Final = 0.05
RECHECK_INTERVAL_S: Final = 10.0  # no task changes if the engine fails, or a user restarts an owner


class NamespaceFollowers:
    """Watches the running tasks that share a namespace. Jobs are left to finish."""

    def __init__(
        self,
        tasks: TaskTable,
        get_spec: Callable[[TaskState], AttemptSpec],
        wake_runner: Callable[[TaskId], None],
        runtime: Runtime,
        clock: Clock,
    ) -> None:
        self._tasks = tasks
        self._get_spec = get_spec
        self._wake_runner = wake_runner
        self._runtime = runtime
        self._clock = clock
        # The owners' runs for which a task was restarted. If the clock was set back since they
        # began, each later start of the task would look too early again.
        self._followed_runs: dict[tuple[TaskId, ServiceKey], set[tuple[str, float]]] = {}

    async def run(self) -> None:
        """Check after every change of a task, until cancelled."""
        while True:
            version, states = self._tasks.changed.version, self._tasks.states
            self._followed_runs = {k: v for k, v in self._followed_runs.items() if k[0] in states}
            followers = [
                (state, service)
                for state in states.values()
                if state.state is AttemptState.RUNNING
                and not (work := self._get_spec(state)).spec_entry.is_job
                for service in list_namespace_providers(work)
            ]
            for state, service in followers:
                with contextlib.suppress(DrayError):  # the next check retries
                    await self._check(state, service)
            await wait_at_most(
                self._tasks.changed.wait(version), RECHECK_INTERVAL_S if followers else None
            )
            await self._clock.sleep(DEBOUNCE_S)

    async def _check(self, state: TaskState, service: ServiceKey) -> None:
        """Restart a task once another container, or another run, has its owner's place."""
        tasks = self._tasks.group_by_service().get(service, ())
        if not any(task.state is AttemptState.RUNNING for task in tasks):
            return  # it could not start again yet
        follower = await self._find_running(state)
        owners = [owner for task in tasks if (owner := await self._find_running(task))]
        if follower is None or not owners or has_current_namespace(follower, owners):
            return
        key, runs = (state.task_id, service), {(o.container_id, o.started_unix_s) for o in owners}
        is_joined = any(owner.container_id in follower.joined_ids for owner in owners)
        current = self._tasks.states.get(state.task_id)
        is_unchanged = current is not None and current.version == state.version
        if is_unchanged and not (is_joined and self._followed_runs.get(key) == runs):
            self._followed_runs[key] = runs
            self._tasks.apply_event(state.task_id, NamespaceReplaced())
            self._wake_runner(state.task_id)

    async def _find_running(self, state: TaskState) -> Container | None:
        if state.state not in (AttemptState.RUNNING, AttemptState.STOPPING):
            return None
        container = await self._runtime.inspect(
            state.container_id, seen_within_s=RECHECK_INTERVAL_S
        )
        return container if container is not None and container.pid else None
