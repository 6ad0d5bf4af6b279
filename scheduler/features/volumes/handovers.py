"""Starts the moves that the leader decides on, and tells a host when it may shut down."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final

from dray.cluster.replication import ReplicaAction, ReplicaCommand
from dray.daemon.failures import log_failure
from dray.errors import DrayError
from dray.names import NodeId
from dray.scheduler.features.volumes.core import handovers
from dray.scheduler.features.volumes.core.intents import choose_destination
from dray.scheduler.features.volumes.core.operations import (
    READING_KINDS,
    Kind,
    Postponed,
    VolumeBusy,
    raise_if_failed,
)
from dray.scheduler.features.volumes.runner import Runner
from dray.scheduler.planning.replication.groups import VolumeGroup, list_group_tasks
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import VolumeOperation
from dray.utils.backoff import Backoff

DRAIN: Final = "leaving its drained node"
SHUTDOWN: Final = "leaving its host, which shuts down"
REBALANCING: Final = "rebalancing"
_FAILURE_BY_ACTIVITY: Final = {
    DRAIN: "it stays on its drained node",
    SHUTDOWN: "it was not handed over when its host shut down",
    REBALANCING: "it was not rebalanced",
}

RETRY_INTERVAL_S: Final = 5.0
# Of a move that failed after it had stopped services.
BACKOFF_AFTER_STOP: Final = Backoff(first_s=60.0, max_s=3_600.0)
NOTIFY_INTERVAL_S: Final = 1.0
_NOTIFY_TIMEOUT_S: Final = 5.0
_GROUPS_MAX: Final = 16  # that move together; a transaction has at most 128 writes


class Handovers:
    """The automatic moves of one term. A failed one becomes the problem of its group."""

    def __init__(self, runner: Runner) -> None:
        self._runner = runner
        self._term = runner.term
        self._clock = runner.term.clock

    async def rebalance(self, group: VolumeGroup, node_id: NodeId) -> None:
        """Move a group to the node that rebalancing has chosen."""
        try:
            choose_destination(self._term.view(), group, node_id)
        except DrayError as error:
            self._note_failure(group, REBALANCING, error)
        else:
            await self._move([group], {group.key: node_id}, REBALANCING)

    async def hand_over(self, project: str, node_id: NodeId, activity: str) -> None:
        """Move those of a project's groups off a node for which the activity is due."""
        term, view, now_s = self._term, self._term.view(), self._clock.monotonic_s()
        groups = [
            group
            for group in term.list_groups(view.snapshot)
            if (group.key.project, group.node_id) == (project, node_id)
        ]
        if activity == DRAIN and any(map(_is_being_read, groups)):
            return  # the project waits for the backup, rather than pause twice
        due = [
            group
            for group in groups
            if (health := term.health_of(group)).operation == activity
            if health.operation_due_at_s <= now_s and not handovers.is_moving(group)
        ][:_GROUPS_MAX]
        synced = {group.key: term.health_of(group).synced for group in due}
        has_failed = any(term.health_of(group).operation_problem for group in due)
        outcomes = handovers.choose_destinations(view, due, synced, holders_only=has_failed)
        postponed = next((item for item in outcomes.values() if isinstance(item, Postponed)), None)
        targets = {}
        for group in due:
            outcome = outcomes[group.key]
            if isinstance(outcome, DrayError):
                self._note_failure(group, activity, outcome)
            elif postponed is not None:
                self._note_failure(group, activity, postponed)
            else:
                targets[group.key] = outcome
        await self._move([group for group in due if group.key in targets], targets, activity)

    async def _move(
        self, groups: Sequence[VolumeGroup], targets: Mapping[VolumeKey, NodeId], activity: str
    ) -> None:
        intents = [
            (g.keys, VolumeOperation(kind=Kind.MOVE, is_automatic=True, node_id=targets[g.key]))
            for g in groups
        ]
        try:
            ids = await self._runner.start_together(intents, is_urgent=activity == SHUTDOWN)
        except DrayError as error:
            for group in groups:
                self._note_failure(group, activity, error)
            return
        async with asyncio.TaskGroup() as tasks:
            for group, operation_id in zip(groups, ids, strict=True):
                tasks.create_task(self._follow(group, operation_id, activity))

    async def _follow(self, group: VolumeGroup, operation_id: str, activity: str) -> None:
        health, delay_s = self._term.health_of(group), RETRY_INTERVAL_S
        try:
            ended = await self._runner.follow(group.key, operation_id)
            # Tasks do not start again on a drained node, so a back-off would prolong their outage.
            tasks = list_group_tasks(self._term.view().snapshot, group)
            stays_down = activity == DRAIN and all(task.stop for task in tasks)
            if ended.error and (ended.is_cancelled or (ended.has_held and not stays_down)):
                delay_s = BACKOFF_AFTER_STOP.step_after_s(health.delay_after_stop_s)
                health.delay_after_stop_s = delay_s
            raise_if_failed(ended)
        except DrayError as error:
            self._note_failure(group, activity, error, delay_s)

    def _note_failure(
        self, group: VolumeGroup, activity: str, error: DrayError, delay_s: float = RETRY_INTERVAL_S
    ) -> None:
        health = self._term.health_of(group)
        is_temporary = isinstance(error, Postponed | VolumeBusy)
        problem = f"{_FAILURE_BY_ACTIVITY[activity]}: {error}"
        health.operation_problem = "" if is_temporary else problem
        health.operation_due_at_s = self._clock.monotonic_s() + delay_s

    async def attend_shutdown(self, node_id: NodeId) -> None:
        """Tell a node repeatedly whether its shutdown should wait, until it disconnects."""
        term = self._term
        began_s = delayed_at_s = self._clock.monotonic_s()
        own_keys: set[VolumeKey] = set()
        while (view := term.view()).is_shutting_down(node_id):
            groups, now_s = term.list_groups(view.snapshot), self._clock.monotonic_s()
            staying = [group for group in groups if group.node_id == node_id]
            own_keys.update(group.key for group in staying)
            must_wait = handovers.must_delay_shutdown(view, staying, now_s - began_s)
            if must_wait:
                delayed_at_s = now_s
            elif now_s - delayed_at_s < handovers.START_TIMEOUT_S:
                moved = [g for g in groups if g.key in own_keys and g.node_id != node_id]
                must_wait = not handovers.have_services_arrived(view, moved, node_id)
            action = ReplicaAction.DELAY_SHUTDOWN if must_wait else ReplicaAction.ALLOW_SHUTDOWN
            volumes = tuple(volume.for_node for group in staying for volume in group.replicated)
            with log_failure(term.environment.log, "handover not reported to its node", DrayError):
                await term.execute(node_id, ReplicaCommand(action, volumes), _NOTIFY_TIMEOUT_S)
            await self._clock.sleep(NOTIFY_INTERVAL_S)


def _is_being_read(group: VolumeGroup) -> bool:
    running = filter(None, (volume.pin.running_operation for volume in group.volumes))
    return any(operation.kind in READING_KINDS for operation in running)
