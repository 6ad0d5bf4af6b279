"""Runs planning rounds for the members of a set."""

import json
from dataclasses import replace

from dray.model import AttemptReport, AttemptState, Availability, Health, NodeCondition
from dray.scheduler.planning.reconcile import (
    DeleteVerdict,
    NodeObservation,
    ObservedState,
    StoreVerdict,
)
from dray.scheduler.planning.reconcile.data.member_sets import list_sets
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.members import describe_shared_nodes
from dray.scheduler.planning.reconcile.node_checks import RoleCheck, RoleNeed
from dray.scheduler.planning.round.events import task_action_events
from dray.scheduler.planning.round.plan import plan_round
from dray.scheduler.planning.round.transactions import step_batches
from dray.scheduler.store.core.records import JobVerdict, ProjectRecord, RolloutVerdict
from dray.scheduler.store.core.snapshot import VolumeKey
from tests.support.builders import EPOCH, a_record, node_id
from tests.support.fakes.present_images import confirm_all
from tests.unit.dray.compose.project.loading import loaded
from tests.unit.scheduler.planning.round.in_memory_leader import ROOM, Leader, stored

VOLUMES = {f"d{n}": {"name": f"d{n}"} for n in range(1, 7)} | {"each": {"name": "d{{.Task.Slot}}"}}
START_S = 3


def as_services(count=3, **keys):
    """Return members that are a service each."""
    numbers = range(1, count + 1)
    return {f"m{n}": {"image": "db:1", "volumes": [f"d{n}:/data"], **keys} for n in numbers}


def number_of(task):
    """Return a member's number in either form."""
    return int(task.slot.service[1:] or task.slot.slot)


class Cluster(Leader):
    """One round a second. Members are healthy after `START_S`, if `is_well` says so."""

    def __init__(self, services, nodes=3, zones="", paused=()):
        super().__init__(nodes, ROOM)
        self.now_s, self.revision, self.started, self.checks = 1_000.0, 0, {}, {}
        self.primary, self.lost, self.has_health_check = 0, set(), True
        self.is_well = lambda task: True
        self.has_crashed = lambda task: False
        self.stops, self.down_max, self.events, self.role_failure = [], 0, [], ""
        for number, zone in enumerate(zones, 1):
            self.edit_node(node_id(number), labels=(("zone", zone),))
        for number in paused:
            self.edit_node(node_id(number), availability=Availability.PAUSE)
        self.apply(services)
        self.run(10)
        self.down_max = 0
        for number in paused:
            self.edit_node(node_id(number), availability=Availability.ACTIVE)

    def edit_node(self, node, **changes):
        """Change a node's record."""
        nodes = {**self.snapshot.nodes, node: replace(self.snapshot.nodes[node], **changes)}
        self.snapshot = replace(self.snapshot, nodes=nodes)

    def apply(self, services):
        """Store the next revision of all services."""
        file = {"services": services, "volumes": VOLUMES, "networks": {"other": {}}}
        project = replace(loaded(json.dumps(file)).project, name="shop")
        self.snapshot = replace(self.snapshot, projects={"shop": ProjectRecord(project)})
        self.revision += 1
        self.ask(*(a_record(spec, revision=self.revision) for spec in project.services))

    def locate(self):
        """Return the members' nodes by number."""
        return {
            number_of(task): node
            for node, assignment in self.snapshot.assignments.items()
            for task in assignment.tasks
            if task.slot.service.startswith("m")
        }

    def report(self, task):
        """Return what a task's node says of it."""
        since_s = self.started.setdefault(task.task_id, self.now_s)
        state, health = AttemptState.RUNNING, Health.NONE
        if self.has_health_check:
            health = Health.STARTING if self.now_s < since_s + 60 else Health.UNHEALTHY
            if self.now_s >= since_s + START_S and self.is_well(task):
                health = Health.HEALTHY
        if task.stop:
            state = AttemptState.STOPPED
        elif task.slot.service.startswith("i"):
            state = AttemptState.COMPLETED
        elif self.has_crashed(task) and self.now_s > since_s + START_S:
            state = AttemptState.FAILED
        return AttemptReport(task.task_id, 1, state, health, started_unix_s=since_s)

    def observe(self):
        """Return the reports of all nodes."""
        conditions = dict.fromkeys(self.lost, NodeCondition.DOWN)
        nodes = {
            node: NodeObservation(conditions.get(node, NodeCondition.READY), 0, info)
            for node, info in self.infos.items()
        }
        attempts = {task.task_id: self.report(task) for task in self.tasks()}
        return ObservedState(nodes, attempts, node_checks=self.checks)

    def run(self, seconds=70):
        """Plan and store rounds; return what slots wait for in the last."""
        for _ in range(seconds):
            self.now_s += 1
            observed, tasks = self.observe(), self.tasks()
            down = sum(observed.is_task_broken(task.task_id) for task in tasks)
            self.down_max = max(self.down_max, down)
            self.stops += [number_of(task) for task in tasks if task.stop]
            planned = plan_round(
                self.snapshot,
                observed,
                self.fleet,
                epoch=EPOCH,
                now_unix_s=self.now_s,
                ids=self.ids,
            )
            primaries = {task.task_id for task in tasks if number_of(task) == self.primary}
            roles = {need for need in planned.node_needs if isinstance(need, RoleNeed)}
            self.checks |= confirm_all(planned.node_needs - roles) | {
                need: RoleCheck(need.task_id in primaries, self.role_failure)
                for need in roles
                if need.task_id in primaries or self.now_s % 5 == 0  # others are slower
            }
            self.events += [event.message for event in task_action_events(planned, planned.steps)]
            self.store(planned)
        return list(planned.wait_by_slot.values())

    def store(self, planned):
        """Commit a round."""
        old = self.snapshot
        batches = step_batches(old, planned.steps, EPOCH)
        assignments = {a.node_id: stored(a) for batch in batches for a in batch.assignments}
        verdicts = [c.verdict for c in planned.plan.verdicts if isinstance(c, StoreVerdict)]
        deleted = [c.verdict for c in planned.plan.verdicts if isinstance(c, DeleteVerdict)]
        pins = [pin for step in planned.steps for _, pin in step.volume_pins]
        self.snapshot = replace(
            old,
            assignments=old.assignments | assignments,
            rollouts={key: v for key, v in old.rollouts.items() if v not in deleted}
            | {v.service: v for v in verdicts if isinstance(v, RolloutVerdict)},
            job_verdicts=old.job_verdicts
            | {v.slot: v for v in verdicts if isinstance(v, JobVerdict)},
            volume_pins=old.volume_pins | {VolumeKey("shop", pin.volume): pin for pin in pins},
        )

    def describe_sharing(self):
        """Return the report of members on one node."""
        context = PlanningContext(self.snapshot, self.observe(), self.now_s, self.ids)
        return list(describe_shared_nodes(context, *list_sets(self.snapshot)))
