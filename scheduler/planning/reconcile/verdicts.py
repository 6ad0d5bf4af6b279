"""Records which nodes are down, and deletes stored verdicts and assignments that are obsolete.

A *verdict* is a conclusion of the leader that is stored so that it survives a failover.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from dray.model import ONLY_BY_HAND, NodeCondition, ServiceKey
from dray.scheduler.planning.reconcile.actions import (
    DeleteAssignment,
    DeleteJobRun,
    DeleteProject,
    DeleteVerdict,
    StoreJobRun,
    StoreVerdict,
    Verdict,
    VerdictChange,
)
from dray.scheduler.planning.reconcile.data.anonymous_pins import list_obsolete_pins
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.store.core.kept_records import KeptTask, ReplacedSlots
from dray.scheduler.store.core.keys import (
    assignment_key,
    cron_key,
    database_key,
    job_key,
    kept_task_key,
    listeners_key,
    node_verdict_key,
    project_key,
    replaced_slots_key,
    rollout_key,
    run_key,
    service_key,
    volume_key,
)
from dray.scheduler.store.core.records import (
    CronVerdict,
    JobVerdict,
    NodeVerdict,
    RolloutVerdict,
    RunVerdict,
    VolumePin,
)
from dray.scheduler.store.core.usage_records import PortsVerdict
from dray.scheduler.store.core.volume_records import DatabasePin

_CLOCK_SKEW_MAX_S: Final = 60.0  # between the clocks of two leaders
_STANDALONE_RESULT_TTL_S: Final = 86_400.0  # of a run whose service is not deployed
_SUBJECT_DELETED_REASON: Final = "its subject is gone"


def housekeeping_changes(context: PlanningContext) -> list[VerdictChange]:
    """Return new verdicts about nodes, and deletions of what is no longer needed."""
    return [
        *_node_verdict_changes(context),
        *_obsolete_assignments(context),
        *_obsolete_rollouts_and_results(context),
        *_obsolete_job_records(context),
        *list_obsolete_pins(context),
    ]


def store_key_of_change(change: VerdictChange) -> str:
    """Return the key that a change writes or deletes."""
    match change:
        case DeleteAssignment(node_id):
            return assignment_key(node_id)
        case DeleteProject(project):
            return project_key(project)
        case StoreJobRun(record) | DeleteJobRun(record):
            return service_key(ServiceKey(record.project, record.spec.name))
        case StoreVerdict(verdict) | DeleteVerdict(verdict):
            return _store_key_of_verdict(verdict)


def _store_key_of_verdict(verdict: Verdict) -> str:
    match verdict:
        case CronVerdict():
            return cron_key(verdict.service)
        case DatabasePin():
            return database_key(verdict.slot)
        case JobVerdict():
            return job_key(verdict.slot)
        case KeptTask():
            return kept_task_key(verdict.slot)
        case NodeVerdict():
            return node_verdict_key(verdict.node_id)
        case PortsVerdict():
            return listeners_key(verdict.service)
        case ReplacedSlots():
            return replaced_slots_key(verdict.node_id)
        case RolloutVerdict():
            return rollout_key(verdict.service)
        case RunVerdict():
            return run_key(verdict.job, verdict.run.number)
        case VolumePin():
            return volume_key(verdict.project, verdict.volume)


def _node_verdict_changes(context: PlanningContext) -> Iterable[VerdictChange]:
    """Yield changes of the verdicts on nodes that are down, which a new leader relies on."""
    stored = context.snapshot.node_verdicts
    for node_id in sorted(context.snapshot.nodes):
        node, verdict = context.node_observation(node_id), stored.get(node_id)
        if node is None:
            continue
        if node.condition is NodeCondition.DOWN and verdict is None:
            yield StoreVerdict(NodeVerdict(node_id, node.condition_since_unix_s), "node down")
        elif node.condition is NodeCondition.READY and verdict is not None:
            yield DeleteVerdict(verdict, "node is back")
    for node_id in sorted(stored):  # of a removed node: kept while it has tasks
        if context.is_registered(node_id):
            continue
        if node_id not in context.snapshot.assignments:
            yield DeleteVerdict(stored[node_id], _SUBJECT_DELETED_REASON)
        elif not 0 < stored[node_id].down_since_unix_s <= context.now_unix_s + _CLOCK_SKEW_MAX_S:
            # The scheduler that removed it has another clock, or this one was ahead.
            yield StoreVerdict(NodeVerdict(node_id, context.now_unix_s), "node removed")


def _obsolete_assignments(context: PlanningContext) -> Iterable[VerdictChange]:
    for node_id, assignment in sorted(context.snapshot.assignments.items()):
        if not assignment.tasks and not context.is_registered(node_id):
            yield DeleteAssignment(node_id, "node removed")


def _obsolete_rollouts_and_results(context: PlanningContext) -> Iterable[VerdictChange]:
    services = context.snapshot.services
    unreadable = context.corrupt_records.corrupt_key_by_project
    for key, rollout in sorted(context.snapshot.rollouts.items()):
        if key not in services and key.project not in unreadable:
            yield DeleteVerdict(rollout, _SUBJECT_DELETED_REASON)
    for key in sorted(context.snapshot.port_verdicts.keys() - services.keys()):
        if key.project not in unreadable:
            yield DeleteVerdict(context.snapshot.port_verdicts[key], _SUBJECT_DELETED_REASON)
    snapshot = context.snapshot
    for verdicts in (snapshot.job_verdicts, snapshot.database_pins, snapshot.kept_tasks):
        for slot in sorted(verdicts):
            if slot.service_key not in services and slot.project not in unreadable:
                yield DeleteVerdict(verdicts[slot], _SUBJECT_DELETED_REASON)


def _obsolete_job_records(context: PlanningContext) -> Iterable[VerdictChange]:
    """Yield deletions for the records of jobs that are gone, or no longer scheduled."""
    services = context.snapshot.services
    unreadable = context.corrupt_records.corrupt_key_by_project
    for key, cron_verdict in sorted(context.snapshot.cron_verdicts.items()):
        record = services.get(key)
        is_scheduled = record is not None and record.spec.dray.schedule not in ("", ONLY_BY_HAND)
        if not is_scheduled and key.project not in unreadable:
            yield DeleteVerdict(cron_verdict, "it does not run by the clock")
    for (key, _), verdict in sorted(context.snapshot.run_verdicts.items()):
        is_kept = (
            verdict.run.is_standalone
            and key.project in context.snapshot.projects
            and context.now_unix_s
            < context.locate_date(verdict.ended_unix_s) + _STANDALONE_RESULT_TTL_S
        )
        if key not in services and key.project not in unreadable and not is_kept:
            yield DeleteVerdict(verdict, _SUBJECT_DELETED_REASON)
