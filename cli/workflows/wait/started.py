"""Waits for containers that are about to start or be replaced, as after `dray up -d`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from dray.clock import SystemClock
from dray.utils.polling import poll
from dray.views import SlotState, Task, TaskTarget
lazy from dray.model import GLOBAL_KINDS
lazy from dray.utils.concurrency import run_both
lazy from dray.views import RolloutState, Service

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.cli.base.targets import ServiceTarget
    from dray.client import Client

START_TIMEOUT_S: Final = 60.0
POLL_INTERVAL_S: Final = 0.25
NOTICE_DELAY_S: Final = 10.0
_RUNNING_STATES: Final = (SlotState.RUNNING, SlotState.UNHEALTHY)
_STARTING_STATES: Final = (SlotState.PENDING, SlotState.STARTING)


async def wait_for_containers(
    client: Client, context: Context, target: ServiceTarget, *, is_all: bool = False
) -> list[TaskTarget]:
    """Return the container of the first replica that runs, or with `is_all` those of all.

    Where none runs, the slot is returned: the scheduler finds an exited one, or gives the reason.
    """
    if not is_all:  # usually the tasks suffice, and decoding a service would take 40 ms
        listed = await client.list_tasks(target.project, [target.service])
        first = next(iter(_select_replicas(listed.tasks, target)), None)
        if first and first.is_up_to_date and first.state in _RUNNING_STATES:
            return [TaskTarget(first.task_id, target.project)]
    name, is_announced = f"{target.project}/{target.service}", False
    async for elapsed_s in poll(SystemClock(), POLL_INTERVAL_S, START_TIMEOUT_S):
        service, tasks = await fetch_replicas(client, target)
        running = [task for task in tasks if task.state in _RUNNING_STATES]
        # A replica or an update that is stuck must not delay every command.
        is_overdue = context.unix_s() - service.record.created_unix_s > START_TIMEOUT_S
        if (running and is_overdue) or not is_start_due(service, tasks if is_all else tasks[:1]):
            break
        if elapsed_s >= NOTICE_DELAY_S and not is_announced:
            is_announced = True
            context.warn(f"waiting up to {START_TIMEOUT_S:g} s for {name} to start (see `dray ps`)")
    chosen = running if is_all else running[:1]
    if any(_awaits_update(service, task) for task in chosen):
        context.warn(f"warning: {name} is not updated yet; a container from before is used")
    slots = [task.slot.slot for task in tasks if is_all and task.state not in _RUNNING_STATES]
    if is_all and not tasks and not target.slot:
        slots = list(range(1, service.record.stopped_replicas + 1))
    return [TaskTarget(task.task_id, target.project) for task in chosen] + [
        TaskTarget(None, target.project, target.service, slot)
        for slot in (slots if chosen or slots else [target.slot])
    ]


async def fetch_replicas(client: Client, target: ServiceTarget) -> tuple[Service, list[Task]]:
    """Return a service, and a task for each slot of the target."""
    found, listed = await run_both(
        client.get_service(target.project, target.service),
        client.list_tasks(target.project, [target.service]),
    )
    service = found.service
    assert service is not None
    return service, _select_replicas(listed.tasks, target)


def _select_replicas(listed: Sequence[Task], target: ServiceTarget) -> list[Task]:
    """Return for each slot of the target its newest task that runs, or else any."""
    tasks = sorted(
        listed,
        key=lambda task: (task.slot.slot, task.state in _RUNNING_STATES, task.runs_revision),
    )
    by_slot = {
        task.slot.slot: task
        for task in tasks
        if task.slot.service == target.service  # not its runs
        and target.slot in (0, task.slot.slot)
        and not task.is_stopping
    }
    return list(by_slot.values())


def is_start_due(service: Service, tasks: Sequence[Task]) -> bool:
    """Return whether one of these slots will get a container without a user's help."""
    if service.blocked_reason:
        return False
    if not tasks:  # a global service has no slots until it is placed
        return service.record.spec.mode.kind in GLOBAL_KINDS and not (
            service.desired or service.is_converged
        )
    return any(task.state in _STARTING_STATES or _awaits_update(service, task) for task in tasks)


def _awaits_update(service: Service, task: Task) -> bool:
    revision, rollout = service.record.revision, service.rollout
    if not 0 < task.runs_revision < revision or task.state is SlotState.UNKNOWN:
        return False
    if rollout is None or rollout.state is RolloutState.COMPLETED:
        return True  # the leader has yet to begin it
    if rollout.state is RolloutState.RUNNING:
        return rollout.canary is None
    return rollout.to_revision < revision
