"""Decides for the stop gate whether a set can spare a member now.

- A member that serves waits while another one is down, or on a drained node, which may reboot.
- So does one that has broken during an update: it may only lack its quorum, or have rebooted, and
  its old revision may be all that works.
- One that was broken before cannot wait for that, since the update may be its repair. While its
  container runs, it waits only for a replacement in progress.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from dray.model import AttemptState, Health, ServiceKey, SlotKey
from dray.scheduler.planning import reasons
from dray.scheduler.planning.reasons import Reason
from dray.scheduler.planning.reconcile import AssignedTask
from dray.scheduler.planning.reconcile.budget import Disruption, DisruptionBudget, get_limit
from dray.scheduler.planning.reconcile.data.member_sets import MemberSet
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.members import (
    check_role,
    has_elapsed,
    list_down_members,
    list_member_tasks,
)
from dray.views import RolloutState

# While no member serves, a new one may be unable to become healthy before the next is replaced.
REPAIR_INTERVAL_S: Final = 10.0


class SetBudget:
    """The budget of one set in one round."""

    def __init__(self, context: PlanningContext, member_set: MemberSet) -> None:
        """Find the members that are down, that are being replaced, and that may go down soon."""
        self._context, self._set = context, member_set
        tasks = [item for slot in member_set.members for item in list_member_tasks(context, slot)]
        self._is_any_serving = any(map(context.is_task_serving, tasks))
        self._down = dict.fromkeys(list_down_members(context, member_set))
        self._changing = dict.fromkeys(item.task.slot for item in tasks if self._is_changing(item))
        slots = (context.assigned_tasks.get(key, {}) for key in member_set.services)
        assigned = {items[0].task.slot for by_number in slots for items in by_number.values()}
        self._surplus = sorted(assigned.difference(member_set.members))
        self._drained = {i.task.slot: i.node_id for i in tasks if context.is_drained(i.node_id)}

    def admit(
        self, tasks: Iterable[AssignedTask], *, are_others_due: bool
    ) -> dict[SlotKey, Reason]:
        """Return what those tasks wait for that may not stop now.

        Args:
            are_others_due: Further members wait for a node or an image.
        """
        waits: dict[SlotKey, Reason] = {}
        roles = [(item, check_role(self._context, item)) for item in tasks]
        has_others = are_others_due or not all(role and role.is_primary for _, role in roles)
        absent = set(self._set.services) - {item.task.slot.service_key for item, _ in roles}
        has_others = has_others or any(map(self._has_member_due, sorted(absent)))
        for item, role in roles:
            if role is None:
                waits[item.task.slot] = reasons.PrimaryUnknown(self._set.name)
            elif role.is_primary and has_others:
                waits[item.task.slot] = reasons.PrimaryGoesLast(self._set.name)
            elif reason := self._claim(item):
                waits[item.task.slot] = reason
        return waits

    def _has_member_due(self, key: ServiceKey) -> bool:
        """Return whether a service's update will soon ask to stop a member that is no primary."""
        context, rollout = self._context, self._context.snapshot.rollouts.get(key)
        # With a message, it waits for a dependency, which may wait for the primary.
        if rollout is None or rollout.state is not RolloutState.RUNNING or rollout.message:
            return False
        roles = (
            check_role(context, item)
            for items in context.assigned_tasks.get(key, {}).values()
            for item in items
            if context.is_task_serving(item)
            and not context.matches_revision(item, rollout.to_revision)
        )
        return not all(role and role.is_primary for role in roles)

    def _claim(self, item: AssignedTask) -> Reason | None:
        """Return why a member must keep running; if it need not, count it as down."""
        context, slot = self._context, item.task.slot
        attempt = context.latest_attempt(item)
        spec = context.snapshot.services[slot.service_key].spec
        limit = get_limit(spec, Disruption.STOP, is_member=True)
        is_broken = self._needs_repair(item)
        if not is_broken or (attempt is not None and attempt.state is AttemptState.RUNNING):
            down = [
                other for other in (self._changing if is_broken else self._down) if other != slot
            ]
            if not DisruptionBudget(limit, down).can_spare(slot):
                return self._explain_wait(down)
            if self._surplus and not self._down:
                return reasons.SurplusMembers(
                    self._set.name, self._set.format_members(self._surplus)
                )
            drained = [] if is_broken or slot in self._drained else list(self._drained)
            if not DisruptionBudget(limit, (*down, *drained)).can_spare(slot):
                node = context.node_name(self._drained[drained[0]])
                name = self._set.format_members(drained[:1])
                return reasons.MemberDrained(self._set.name, name, node)
        self._down[slot] = self._changing[slot] = None
        return None

    def _needs_repair(self, item: AssignedTask) -> bool:
        """Return whether a task is broken, and already was when its update began."""
        context, key = self._context, item.task.slot.service_key
        rollout, newest = context.snapshot.rollouts.get(key), context.snapshot.services[key]
        was_well = (
            rollout is not None
            and rollout.state is RolloutState.RUNNING
            and context.are_revisions_equivalent(key, rollout.to_revision, newest.revision)
            and item.task.slot.slot not in rollout.broken_slots
        )
        return not was_well and context.observed.is_task_broken(item.task.task_id)

    def _explain_wait(self, down: list[SlotKey]) -> Reason:
        """Return the wait for some members, by whether it ends without a user."""
        context, names = self._context, self._set.format_members(down)
        others = [member for member in down if member not in self._changing]
        if not others:
            return reasons.MembersChanging(self._set.name, names)
        if all(any(map(context.is_task_serving, list_member_tasks(context, m))) for m in others):
            return reasons.MembersUnproven(self._set.name, names)
        stopped = [m for m in down if context.snapshot.services[m.service_key].spec.is_stopped]
        service = stopped[0].service_key if stopped else None
        return reasons.MembersDown(self._set.name, names, service, self._set.is_presumed)

    def _is_changing(self, item: AssignedTask) -> bool:
        """Return whether a task stops for a successor, or is a successor that still starts."""
        context, attempt = self._context, self._context.latest_attempt(item)
        if not context.is_schedulable(item.node_id):
            return False
        if item.task.stop or attempt is None:
            return True
        newest = context.snapshot.services[item.task.slot.service_key].revision
        if attempt.attempt > 1 or not context.matches_revision(item, newest):
            return False
        if attempt.state is AttemptState.RUNNING:
            return attempt.health is Health.STARTING and (
                self._is_any_serving
                or not has_elapsed(context, attempt.started_unix_s, REPAIR_INTERVAL_S)
            )
        return attempt.state < AttemptState.RUNNING
