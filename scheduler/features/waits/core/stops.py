"""Checks what the nodes have confirmed of containers that were to stop, or to be created.

The leader gives up the tasks of a node that is down, so a service converges without them. If the
node is only cut off, their containers run until it reconnects.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Final

from dray.model import (
    TERMINAL_ATTEMPT_STATES,
    AttemptState,
    NodeCondition,
    NodeRecord,
    ServiceKey,
    ServiceRevision,
    StringMap,
)
from dray.scheduler.planning.round.events import PRE_STOP_EVENT_REASON
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.task_history import task_history
from dray.scheduler.store.core.events import events_newest_first
from dray.views import ChangeKind, Task, WaitQuery
from dray.views.text import join_truncated

FAILURES_SHOWN_MAX: Final = 10
NODES_MAX: Final = 100
_NAMES_SHOWN_MAX: Final = 5  # tasks of one node


def find_unconfirmed(
    state: ClusterState, keys: Iterable[ServiceKey], earlier: StringMap
) -> StringMap:
    """Return the nodes whose tasks may still run, each with the names of those tasks.

    Singletons are left out: a node that is cut off stops them itself.

    Args:
        earlier: The last result. It holds for the nodes that are not connected now.
    """
    names: dict[str, set[str]] = {}
    planned = state.leader_state.tasks if state.leader_state else None
    for key in keys:
        # A task that was given up enters the history only at the end of its round.
        held = (
            *state.task_index.tasks_of_service(key),
            *(planned.tasks_of_service(key) if planned is not None else ()),
        )
        for task in (*map(state.task_view, held), *task_history(state, key)):
            record = state.snapshot.service_revision(key, ServiceRevision(task.service_revision))
            node = state.snapshot.nodes.get(task.node_id) if task.node_id else None
            is_singleton = record is not None and record.spec.dray.singleton
            if node is not None and not is_singleton and _may_still_run(state, task, node):
                names.setdefault(node.name, set()).add(f"{key.service}.{task.slot.slot}")
    found = {node: join_truncated(sorted(own), _NAMES_SHOWN_MAX) for node, own in names.items()}
    found |= {node: text for node, text in earlier if _is_absent(state, node)}
    return tuple(sorted(found.items()))


def list_absent(state: ClusterState, unconfirmed: StringMap) -> StringMap:
    """Return the part of `find_unconfirmed` that a later leader cannot find out again."""
    return tuple(item for item in unconfirmed if _is_absent(state, item[0]))[:NODES_MAX]


def describe_unconfirmed(state: ClusterState, unconfirmed: StringMap) -> list[str]:
    """Return a sentence for each of those nodes that is down."""
    return [
        f"{tasks} may still run on node {node}, which is down, until it reconnects; "
        f"if it is gone for good, run `dray node rm {node}`"
        for node, tasks in unconfirmed
        if _get_condition(state, node) is NodeCondition.DOWN
    ]


def _get_condition(state: ClusterState, name: str) -> NodeCondition | None:
    node_id = state.snapshot.node_names.get(name)
    if node_id is None or state.leader_state is None:
        return None
    node = state.leader_state.observed.nodes.get(node_id)
    return node.condition if node else NodeCondition.UNKNOWN


def _is_absent(state: ClusterState, name: str) -> bool:
    return _get_condition(state, name) not in (None, NodeCondition.READY, NodeCondition.ISOLATED)


def _may_still_run(state: ClusterState, task: Task, node: NodeRecord) -> bool:
    """Return whether a task's node has never reported its end."""
    report = task.observed
    if report is None or report.state not in TERMINAL_ATTEMPT_STATES:
        return True
    if task.is_replaced:  # without a reported end, this is when the leader gave it up
        since_unix_s = state.node_view(node).condition_since_unix_s
        return _is_absent(state, node.name) and report.since_unix_s >= since_unix_s
    return report.next_attempt_unix_s > 0


def list_failed_hooks(
    state: ClusterState, project: str, services: Collection[str] | None, revision: int
) -> tuple[str, ...]:
    """Return the `pre_stop` hooks of services (None: all) that have failed from a revision on."""
    failures = [
        event.message
        for event in reversed(events_newest_first(state.snapshot.events))
        if event.reason == PRE_STOP_EVENT_REASON and event.subject.startswith(f"{project}/")
        if int((fields := dict(event.fields)).get("store_revision", 0)) >= revision
        if services is None or fields.get("service") in services
    ]
    if len(failures) > FAILURES_SHOWN_MAX:
        failures[FAILURES_SHOWN_MAX:] = [
            f"more hooks failed: see `dray events -p {project} --warnings`"
        ]
    return tuple(failures)


def find_uncreated(state: ClusterState, query: WaitQuery) -> Iterator[tuple[str, str]]:
    """Yield each stopped service that has got no container, with the node's refusal if any."""
    for change in query.changes:
        key = ServiceKey(query.project, change.service)
        record = state.snapshot.services.get(key)
        if change.kind is ChangeKind.UNCHANGED or record is None or not record.stopped_replicas:
            continue
        if not record.creates_container:
            yield key.service, ""
        for task in (*state.tasks_of(key), *task_history(state, key)):
            if task.service_revision == record.revision and (report := task.observed):
                if report.state is AttemptState.REJECTED:
                    yield key.service, report.reason or "its node has refused it"
                elif not report.container_id:
                    yield key.service, ""
