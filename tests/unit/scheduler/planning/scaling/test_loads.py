"""Which tasks count towards a service's load."""

from __future__ import annotations

from collections.abc import Mapping

from dray.model import (
    AttemptReport,
    AttemptState,
    Autoscale,
    Health,
    NodeCondition,
    ServiceExtensions,
    TaskUsage,
)
from dray.names import TaskId
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState, TaskIndex
from dray.scheduler.planning.scaling.replicas import recommend_replicas
from tests.support.builders import (
    GIB,
    a_key,
    a_record,
    a_service,
    a_slot,
    a_snapshot,
    a_task,
    node_id,
    reserving,
    task_id,
)

NOW_S = 1_000.0


def usage(*millis: int) -> Mapping[TaskId, TaskUsage]:
    """Return what the first tasks use of the CPU, and 1 GiB each."""
    ids = map(task_id, range(1, len(millis) + 1))
    return {each: TaskUsage(each, cpu, GIB) for each, cpu in zip(ids, millis, strict=True)}


def test_load_metrics_count_only_healthy_warmed_up_tasks_on_reachable_nodes() -> None:
    """Neither one that starts, is unhealthy or stops, nor one whose node is silent."""
    scaled = ServiceExtensions(autoscale=Autoscale(1, 20, 50, 50, requests_target=5))
    spec = a_service(replicas=5, reservations=reserving(0.5, 4), dray=scaled)
    record = a_record(spec)
    tasks = [a_task(number, a_slot(number), stop=number == 4) for number in range(1, 5)]
    snapshot = a_snapshot([record], {1: tasks, 2: [a_task(5, a_slot(5))]})
    healths = {3: Health.UNHEALTHY}
    attempts = {
        task_id(number): AttemptReport(
            task_id(number),
            1,
            AttemptState.RUNNING,
            healths.get(number, Health.NONE),
            started_unix_s=NOW_S - (5 if number == 2 else 60),
        )
        for number in range(1, 6)
    }
    observed = ObservedState(
        {node_id(2): NodeObservation(NodeCondition.UNREACHABLE, 0.0)}, attempts
    )
    held = TaskIndex(snapshot)[a_key()]
    used = usage(400, 9_999, 9_999, 9_999, 9_999)
    cpu, memory, requests = recommend_replicas(record, held, observed, used, {}, 60.0, NOW_S)
    assert (cpu.target, cpu.measured) == ("cpu_percent", 80.0)
    assert (memory.target, memory.measured) == ("memory_percent", 25.0)
    assert (requests.target, requests.measured, requests.replicas) == ("requests", 12.0, 12)
