"""Runs planning rounds on a snapshot in memory."""

from __future__ import annotations

from dataclasses import replace

from dray.model import (
    Assignment,
    AttemptReport,
    AttemptState,
    NodeCapacity,
    NodeCondition,
    NodeInfo,
    ProjectSpec,
    ServiceExtensions,
    ServiceKey,
    ServiceRecord,
    SlotKey,
    StoreRevision,
    TaskAssignment,
)
from dray.names import NodeId
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.planning.round.plan import RoundPlan, plan_round
from dray.scheduler.planning.round.transactions import step_batches
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.keys import assignment_key
from dray.scheduler.store.core.records import ProjectRecord
from dray.scheduler.store.interface import Item
from tests.support.builders import (
    EPOCH,
    GIB,
    CountingIds,
    a_node,
    a_record,
    a_service,
    a_snapshot,
    an_info,
    node_id,
    reserving,
)

ROUNDS = 6


class Leader:
    """Rounds over a cluster in memory; every task runs at once, and ends at once when told to."""

    def __init__(self, nodes: int, capacity: NodeCapacity, *projects: ProjectSpec) -> None:
        self.snapshot = replace(
            a_snapshot(nodes=[a_node(number) for number in range(1, nodes + 1)]),
            projects={spec.name: ProjectRecord(spec) for spec in projects},
        )
        self.infos: dict[NodeId, NodeInfo] = {}
        for number in range(1, nodes + 1):
            info = replace(an_info(number), capacity=capacity)
            self.infos[info.node_id] = info
        self.fleet, self.ids = ClusterViewBuilder(), CountingIds()
        self.anonymous_volumes: dict[NodeId, dict[SlotKey, float]] = {}

    def ask(self, *records: ServiceRecord) -> None:
        """Ask for services, beside those that there are."""
        fresh = {ServiceKey(each.project, each.spec.name): each for each in records}
        before = self.snapshot.services
        older = {(key, before[key].revision): before[key] for key in fresh.keys() & before.keys()}
        self.snapshot = replace(
            self.snapshot,
            services={**before, **fresh},
            revisions={**self.snapshot.revisions, **older},
        )

    def tasks(self) -> list[TaskAssignment]:
        """Return everything that is assigned."""
        return [task for each in self.snapshot.assignments.values() for task in each.tasks]

    def running(self, service: str) -> list[int]:
        """Return the slots of a service that have a task which is to run."""
        return sorted(
            task.slot.slot
            for task in self.tasks()
            if task.slot.service == service and not task.stop
        )

    def homes(self, service: str) -> set[NodeId]:
        """Return the nodes that should run a service."""
        return {
            node_id
            for node_id, assignment in self.snapshot.assignments.items()
            for task in assignment.tasks
            if task.slot.service == service and not task.stop
        }

    def set_managers(self, *numbers: int) -> None:
        """Make these nodes managers, and the others workers."""
        managers = set(map(node_id, numbers))
        nodes = {
            key: replace(record, is_manager=key in managers)
            for key, record in self.snapshot.nodes.items()
        }
        self.snapshot = replace(self.snapshot, nodes=nodes)

    def round(self, *, is_slow: bool = False, state=AttemptState.RUNNING) -> RoundPlan:
        """Plan, and store what comes of it; `is_slow`: what was told to stop still runs."""
        ended = AttemptState.STOPPING if is_slow else AttemptState.STOPPED
        attempts = {
            task.task_id: AttemptReport(task.task_id, 1, ended if task.stop else state)
            for task in self.tasks()
        }
        nodes = {
            node_id: NodeObservation(
                NodeCondition.READY,
                0.0,
                info,
                anonymous_volumes=self.anonymous_volumes.get(node_id, {}),
            )
            for node_id, info in self.infos.items()
        }
        planned = plan_round(
            self.snapshot,
            self.adjust(ObservedState(nodes, attempts)),
            self.fleet,
            epoch=EPOCH,
            now_unix_s=1_000.0,
            ids=self.ids,
        )
        assignments = dict(self.snapshot.assignments)
        for batch in step_batches(self.snapshot, planned.steps, EPOCH):
            assignments |= {each.node_id: stored(each) for each in batch.assignments}
        self.snapshot = replace(self.snapshot, assignments=assignments)
        return planned

    def adjust(self, observed: ObservedState) -> ObservedState:
        """Return the reports to plan from; a subclass may change them."""
        return observed

    def settle(self) -> None:
        """Make rounds until nothing changes."""
        for _ in range(ROUNDS):
            self.round()
        assert self.round().steps == (), "it does not come to rest"


def stored(assignment: Assignment) -> Assignment:
    """Return an assignment as it comes back from the store."""
    revision = StoreRevision(7)
    item = Item(assignment_key(assignment.node_id), encode(assignment), revision, revision)
    return decode_as(item, Assignment)


def asking(name: str, replicas: int, cpus: float, **dray: object) -> ServiceRecord:
    """Return a service that takes CPUs."""
    extensions = ServiceExtensions(**dray)  # type: ignore[arg-type]
    spec = a_service(name, replicas=replicas, reservations=reserving(cpus=cpus), dray=extensions)
    return a_record(spec)


ROOM = NodeCapacity(4_000, 8 * GIB)
