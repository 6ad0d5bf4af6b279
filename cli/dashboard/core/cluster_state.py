"""Maintains the TUI's copy of the cluster state from a watch stream.

A new leader resends everything. Until that snapshot is complete, and while there is no leader, the
last known state stays on screen: unknown does not mean gone.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, Final, Self

from dray.cli.dashboard.core.usage import node_key, service_key, task_key
from dray.model import NodeCondition

if TYPE_CHECKING:
    from dray.views import Node, ObjectChange, Project, Service, Task, WatchResponse


STALE_STATE_TTL_S: Final = 60.0  # how long stale states are shown without a leader
OUTAGE_GRACE_S: Final = 0.5  # a connection that is back sooner is not mentioned


class ClusterObjects:
    """Projects, services, tasks and nodes by their keys."""

    def __init__(self) -> None:
        """Start empty."""
        self.projects: dict[str, Project] = {}
        self.services: dict[str, Service] = {}
        self.tasks: dict[str, Task] = {}
        self.nodes: dict[str, Node] = {}

    def copy(self) -> Self:
        """Return a shallow copy."""
        other = type(self)()
        for name, objects in vars(self).items():
            setattr(other, name, dict(objects))
        return other

    def apply_changes(self, changes: Iterable[ObjectChange]) -> None:
        """Apply changes in order."""
        for change in changes:
            gone = change.is_deleted
            if (task := change.task) is not None:
                _upsert_or_delete(self.tasks, task_key(task), task, gone)
            elif (service := change.service) is not None:
                key = service_key(service.record.project, service.record.spec.name)
                _upsert_or_delete(self.services, key, service, gone)
            elif (node := change.node) is not None:
                _upsert_or_delete(self.nodes, node_key(node.record.name), node, gone)
            elif (project := change.project) is not None:
                _upsert_or_delete(self.projects, project.name, project, gone)


def _upsert_or_delete[V](objects: dict[str, V], key: str, value: V, is_deleted: bool) -> None:
    if is_deleted:
        objects.pop(key, None)
    else:
        objects[key] = value


class ClusterState:
    """The cluster state that the TUI displays.

    Attributes:
        displayed: The displayed objects.
        change_counter: Increases whenever they change.
        has_snapshot: Whether a complete snapshot has been received.
    """

    def __init__(self) -> None:
        """Start without any state."""
        self.displayed = ClusterObjects()
        self.change_counter = 0
        self.has_snapshot = False
        self._pending_snapshot: ClusterObjects | None = (
            None  # the incoming snapshot, until it replaces `displayed`
        )
        self._is_pending_complete = False
        self._has_leader = False
        self._last_up_to_date_unix_s = 0.0  # when the shown state was last known to be current
        self._disconnect_reason, self._disconnected_at_s = "", 0.0
        self._is_leader_unreachable = False
        self._lost_manager: Node | None = None  # as it was last reported

    @property
    def lost_manager_name(self) -> str:
        """The name of the only manager, while it does not respond; otherwise empty."""
        return self._lost_manager.record.name if self._lost_manager else ""

    def apply_response(self, reply: WatchResponse, now_s: float) -> None:
        """Apply a watch response; `now_s` is the wall clock."""
        is_observed = reply.header.is_observed
        if reply.header.cluster_id is not None:
            self._disconnect_reason, self._is_leader_unreachable = "", False
            self._restore_manager()
        if reply.is_reset or (self._pending_snapshot is None and not self.has_snapshot):
            self._pending_snapshot, self._is_pending_complete = ClusterObjects(), False
        elif self._pending_snapshot is None and self._has_leader and not is_observed:
            self._pending_snapshot, self._is_pending_complete = self.displayed.copy(), True
        target = self.displayed if self._pending_snapshot is None else self._pending_snapshot
        target.apply_changes(reply.changes)
        self._is_pending_complete |= reply.is_complete
        if self._pending_snapshot is None:
            self.change_counter += bool(reply.changes)
        elif self._is_pending_complete and self._may_replace_displayed_state(is_observed, now_s):
            self.displayed, self._pending_snapshot = self._pending_snapshot, None
            self._has_leader, self.has_snapshot = is_observed, True
            self.change_counter += 1
        if self._pending_snapshot is None and is_observed:
            self._has_leader, self._last_up_to_date_unix_s = True, now_s

    def _may_replace_displayed_state(self, is_observed: bool, now_s: float) -> bool:
        return (
            is_observed
            or not self._has_leader
            or now_s - self._last_up_to_date_unix_s > STALE_STATE_TTL_S
        )

    def mark_disconnected(self, reason: str, now_s: float) -> None:
        """Record that the connection broke; the next response clears that."""
        self._disconnected_at_s = self._disconnected_at_s if self._disconnect_reason else now_s
        self._disconnect_reason = reason
        managers = [node for node in self.displayed.nodes.values() if node.record.is_manager]
        if len(managers) == 1 and not (self._lost_manager or self._is_leader_unreachable):
            # No daemon is left that could report it.
            node = self._lost_manager = managers[0]
            self._display_node(
                replace(
                    node,
                    condition=NodeCondition.DOWN,
                    condition_since_unix_s=self._disconnected_at_s,
                    condition_reason="it is the only manager, and does not respond from here",
                )
            )

    def _restore_manager(self) -> None:
        if self._lost_manager is not None:
            self._display_node(self._lost_manager)
            self._lost_manager = None

    def _display_node(self, node: Node) -> None:
        self.displayed.nodes[node_key(node.record.name)] = node
        self.change_counter += 1

    def mark_manager_reachable(self) -> None:
        """Record that a manager responds; if the watch is broken, the leader does not."""
        self._is_leader_unreachable = bool(self._disconnect_reason)
        self._restore_manager()

    def is_disconnected_for(self, duration_s: float, now_s: float) -> bool:
        """Return whether the connection has been broken for longer than a duration."""
        return bool(self._disconnect_reason) and now_s - self._disconnected_at_s > duration_s

    def staleness_warning(self, now_s: float) -> str:
        """Return why what is shown may be out of date; empty: it is not."""
        old_s = max(0.0, now_s - self._last_up_to_date_unix_s)
        since = f"this is the state of {old_s:.0f} s ago" if self._last_up_to_date_unix_s else ""
        age = since or "no states are known"
        if self._is_leader_unreachable:
            return f"There is no leader that responds; {age}"
        if not self.has_snapshot:
            return self._disconnect_reason
        if self.is_disconnected_for(OUTAGE_GRACE_S, now_s):
            if name := self.lost_manager_name:
                return f"{name}, the only manager, is down or cannot be reached; {age}"
            return f"No connection; {age}. Retrying: {self._disconnect_reason}"
        if self._pending_snapshot is not None and self._is_pending_complete:
            return f"There is no leader at the moment; {since}"
        if not self._has_leader:
            return "There is no leader, so the states of nodes and tasks are unknown"
        return ""
