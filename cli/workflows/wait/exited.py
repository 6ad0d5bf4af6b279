"""Polls a project for containers that exit, and fails when the awaited ones cannot run."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from dray.cluster.exits import ContainerExit, ExitTracker, has_ended
from dray.errors import FailedPrecondition, NotFound, Unavailable
from dray.model import DependencyCondition
from dray.utils.polling import poll
from dray.views import RolloutState, Service, SlotState, Task

if TYPE_CHECKING:
    from dray.client import Client

POLL_INTERVAL_S: Final = 0.4
OUTAGE_TIMEOUT_S: Final = 60.0
BLOCKED_TIMEOUT_S: Final = 2.0  # the leader may not have planned the newest revision yet
FAILED_ROLLOUT_STATES: Final = frozenset(
    {RolloutState.PAUSED, RolloutState.ROLLING_BACK, RolloutState.ROLLED_BACK}
)


async def fetch_tasks(client: Client, project: str) -> Sequence[Task]:
    """Return a project's tasks with their history; none if it does not exist."""
    try:
        return (await client.list_tasks(project, with_ended=True, with_history=True)).tasks
    except NotFound:
        return ()


class ExitPoller:
    """Follows some services of a project.

    Attributes:
        services: Those that still existed at the last poll, by name.
        tasks: Their tasks then, without history.
    """

    def __init__(
        self, client: Client, project: str, revisions: Mapping[str, int], earlier: Sequence[Task]
    ) -> None:
        """Take the arguments of `ExitTracker`."""
        self._client, self._project, self._revisions = client, project, revisions
        self._tracker = ExitTracker(revisions, earlier)
        self._unblocked_at_s = client.clock.monotonic_s()
        self.services: dict[str, Service] = {}
        self.tasks: list[Task] = []

    async def poll(self) -> list[ContainerExit]:
        """Pause briefly, and return the exits since the last poll; outlasts a failover."""
        clock = self._client.clock
        await clock.sleep(POLL_INTERVAL_S)
        async for _ in poll(clock, POLL_INTERVAL_S, OUTAGE_TIMEOUT_S):
            try:
                tasks = await fetch_tasks(self._client, self._project)
                services = (await self._client.list_services(self._project)).services
            except NotFound:
                services = ()
            except Unavailable:  # a failover; retried until the timeout
                continue
            by_name = {service.record.spec.name: service for service in services}
            self.services = {name: by_name[name] for name in self._revisions if name in by_name}
            self.tasks = [t for t in tasks if not t.is_replaced and t.slot.service in self.services]
            return self._tracker.observe(tasks, clock.monotonic_s())
        raise Unavailable("the cluster has stopped reporting on the project")

    def list_active(self, names: Collection[str]) -> set[str]:
        """Return those of some services that run, or have yet to."""
        active = {name for name, service in self.services.items() if not service.is_converged}
        active -= {task.slot.service for task in self.tasks}  # global ones that await planning
        active |= {
            task.slot.service
            for task in self.tasks
            if not (has_ended(task) and self._tracker.is_awaited(task))
        }
        return active.intersection(names)

    def list_unstarted(self) -> set[str]:
        """Return the services without a started container of the awaited revision."""
        waiting = (SlotState.PENDING, SlotState.STARTING, SlotState.UNKNOWN)
        return self.list_active(self.services) - {
            task.slot.service
            for task in self.tasks
            if task.state not in waiting and self._tracker.is_awaited(task)
            if task.observed is None or task.observed.started_unix_s
        }

    def check_updates(self) -> None:
        """Raise `FailedPrecondition` if an awaited update has failed: old code runs instead."""
        for name, service in self.services.items():
            rollout = service.rollout
            is_failed = rollout is not None and rollout.state in FAILED_ROLLOUT_STATES
            if rollout and is_failed and self._revisions[name] <= rollout.to_revision:
                raise self._build_error(name, f"was not updated: {rollout.message}")

    def check_startable(self) -> None:
        """Raise `FailedPrecondition` if a service waits for something that has failed."""
        now_s = self._client.clock.monotonic_s()
        blocked = next(self._find_blocked(), None)
        if blocked is None:
            self._unblocked_at_s = now_s
        elif now_s - self._unblocked_at_s >= BLOCKED_TIMEOUT_S:
            raise self._build_error(blocked[0], f"cannot start: {blocked[1]}")

    def list_awaited_healthy(self) -> list[tuple[str, str]]:
        """Return pairs of a service that has not started, and one that must be healthy first."""
        return [
            (name, other.service)
            for name in sorted(self.list_unstarted())
            for other in self.services[name].record.spec.depends_on
            if other.required and other.condition is DependencyCondition.HEALTHY
        ]

    def _find_blocked(self) -> Iterator[tuple[str, str]]:
        awaited = filter(self._tracker.is_awaited, self.tasks)
        unhealthy = {task.slot.service for task in awaited if task.state is SlotState.UNHEALTHY}
        for name in sorted(self.list_unstarted()):
            if reason := self.services[name].blocked_reason:
                yield name, reason
        for name, dependency in self.list_awaited_healthy():
            if dependency in unhealthy:
                yield name, f"it depends on {dependency}, which is unhealthy"

    def _build_error(self, name: str, text: str) -> FailedPrecondition:
        target = f"{self._project}/{name}"
        return FailedPrecondition(f"{target} {text}", hint=f"see `dray explain {target}`")
