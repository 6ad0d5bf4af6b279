"""Holds a new task back while a task that it succeeds still writes to the same data.

The order of an update covers only one slot of one service. But a volume also passes from a service
that was removed, renamed, stopped or changed to another one, even in another project.

Services and replicas that share a volume do not wait for each other, unless they are database
servers.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from dray.model import ServiceKey, ServiceRecord, UpdateOrder
from dray.scheduler.planning import reasons
from dray.scheduler.planning.reasons import Reason
from dray.scheduler.planning.reconcile.actions import (
    Action,
    ActionReason,
    CreateTask,
    MoveTask,
)
from dray.scheduler.planning.reconcile.data.database_servers import (
    are_rival_servers,
    is_active,
    is_network_data,
)
from dray.scheduler.planning.reconcile.data.users import DataMount, list_data_mounts, list_mounts
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.planning.reconcile.services import ServicePlan
from dray.scheduler.store.core.snapshot import VolumeKey

_POLL_INTERVAL_S: Final = 1.0  # the end of another project's task triggers no plan of this one


@dataclass(frozen=True, slots=True)
class _Writer:
    """A task that writes to data which a new task needs, and has not exited."""

    item: AssignedTask
    name: str
    is_network_data: bool
    is_rival_server: bool
    is_handing_over: bool


def wait_for_predecessors(context: PlanningContext, key: ServiceKey, plan: ServicePlan) -> None:
    """Drop the new tasks of a service's plan that must wait, and note for what."""
    if not plan.start_actions:
        return
    writers = _Writers(context, key)
    allowed: list[Action] = []
    waits: list[Reason] = []
    for action in plan.start_actions:
        assert isinstance(action, CreateTask | MoveTask), action
        reason: Reason | None = None
        for writer in writers.list_for(action):
            reason = reason or _explain_wait(context, action, writer)
        if reason and not _only_stops_old_task(context, action):
            waits.append(reason)
        else:
            allowed.append(action)
    plan.start_actions = allowed
    if waits:
        plan.add_note(key, waits[0])


def _only_stops_old_task(context: PlanningContext, action: CreateTask | MoveTask) -> bool:
    """Return whether a later plan creates the task. Services that swap volumes must both stop."""
    if not isinstance(action, MoveTask) or action.order is not UpdateOrder.STOP_FIRST:
        return False
    return any(
        item.task.task_id == action.old_task_id and not context.has_exited_or_is_lost(item)
        for item in context.assigned_tasks[action.slot.service_key][action.slot.slot]
    )


def _explain_wait(
    context: PlanningContext, action: CreateTask | MoveTask, writer: _Writer
) -> Reason | None:
    """Return why a new task waits for a writer; None: they may run together."""
    task = writer.item.task
    if writer.is_handing_over or (writer.is_rival_server and task.stop):
        if task.slot.project != action.slot.project:
            context.request_wakeup_at(context.now_unix_s + _POLL_INTERVAL_S)
        node = context.node_name(writer.item.node_id)
        return reasons.PredecessorWrites(task.slot, node, writer.name)
    # Writes refuse this setting, but a project may have it from before they did.
    is_autoscaled = context.snapshot.services[action.slot.service_key].spec.dray.autoscale
    if is_autoscaled and writer.is_rival_server and action.reason is ActionReason.NEW_SLOT:
        return reasons.SecondServerRefused(task.slot, writer.name)
    return None


class _Writers:
    """The writers of the data that one service's new tasks need."""

    def __init__(self, context: PlanningContext, service: ServiceKey) -> None:
        self._context = context
        self._service = service
        self._mounts: dict[int, list[DataMount]] = {}
        self._writers: dict[tuple[int, int, str], list[_Writer]] = {}

    def list_for(self, action: CreateTask | MoveTask) -> Iterator[_Writer]:
        """Yield the writers that a new task may have to wait for."""
        snapshot, revision = self._context.snapshot, action.service_revision
        if revision not in self._mounts:
            record = snapshot.service_revision(self._service, revision)
            mounts = list_data_mounts(snapshot, record) if record else []
            self._mounts[revision] = [mount for mount in mounts if mount.is_written]
        for index, mount in enumerate(self._mounts[revision]):
            key = (revision, index, name := mount.expand(action.slot.slot))
            if key not in self._writers:
                self._writers[key] = list(self._find_writers(mount, name))
            for writer in self._writers[key]:
                if writer.is_network_data or self._may_be_on_node(action, writer):
                    yield writer

    def _may_be_on_node(self, action: CreateTask | MoveTask, writer: _Writer) -> bool:
        if action.pinned_to is not None:
            return action.pinned_to == writer.item.node_id
        # Replicas that are spread out each have their own node's data.
        placement = self._context.snapshot.services[self._service].spec.placement
        is_sibling = writer.item.task.slot.service_key == self._service
        return not (is_sibling and placement.replicas_per_node_max == 1)

    def _find_writers(self, mount: DataMount, name: str) -> Iterator[_Writer]:
        context = self._context
        mounts = list_mounts(context.snapshot, VolumeKey(self._service.project, name))
        others = [other for other in mounts if other.is_written]
        # A service that has run beside the others shares the data with them.
        is_sharing = any(
            any(self._list_tasks(other, name)) for other in others if other.service == self._service
        )
        is_network = is_network_data(context.snapshot, mount, name)
        for other in others:
            is_rival = are_rival_servers(mount, other)
            if not is_rival and (is_sharing or other.service == self._service):
                continue
            for item in self._list_tasks(other, name):
                is_leaving = self._is_handing_over(item, name, is_rival=is_rival)
                if (is_rival or is_leaving) and not context.has_exited_or_is_lost(item):
                    yield _Writer(item, name, is_network, is_rival, is_leaving)

    def _list_tasks(self, mount: DataMount, name: str) -> Iterator[AssignedTask]:
        for slot, items in self._context.assigned_tasks.get(mount.service, {}).items():
            for item in items:
                is_own = item.task.service_revision == mount.record.revision
                if is_own and mount.is_named(name, (slot,)):
                    yield item

    def _is_handing_over(self, item: AssignedTask, name: str, *, is_rival: bool) -> bool:
        """Return whether a task's service gives up the data, so that the task is its last user."""
        snapshot, slot = self._context.snapshot, item.task.slot
        if slot.service_key == self._service:
            return False
        newest = snapshot.services.get(slot.service_key)
        if newest is None or not is_active(newest):
            return True
        mounts = list_data_mounts(snapshot, newest)
        if any(mount.is_written and mount.is_named(name, (slot.slot,)) for mount in mounts):
            return False
        # Its update may in turn wait for the new task.
        may_wait = newest.spec.update.order is UpdateOrder.START_FIRST or self._is_needed_by(newest)
        return is_rival or item.task.stop or not may_wait

    def _is_needed_by(self, record: ServiceRecord) -> bool:
        """Return whether a service depends on this one, directly or not."""
        keys = [ServiceKey(record.project, record.spec.name)]
        for key in keys:  # it grows
            member = self._context.snapshot.services.get(key)
            needed = member.spec.depends_on if member else ()
            keys += {ServiceKey(key.project, entry.service) for entry in needed}.difference(keys)
        return self._service in keys
