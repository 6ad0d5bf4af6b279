"""Runs rounds with rollouts, in which a test decides what the nodes report."""

from dataclasses import replace

from dray.model import (
    AttemptReport,
    AttemptState,
    Availability,
    Health,
    NodeCondition,
    ProjectSpec,
)
from dray.scheduler.planning.reconcile import (
    DeleteVerdict,
    NodeObservation,
    ObservedState,
    StoreVerdict,
)
from dray.scheduler.planning.reconcile.node_checks import (
    ImageCheck,
    ImageNeed,
    ResponseCheck,
    ResponseNeed,
)
from dray.scheduler.planning.round.plan import plan_round
from dray.scheduler.planning.round.transactions import step_batches
from dray.scheduler.store.core.records import RolloutVerdict
from tests.support.builders import (
    EPOCH,
    a_key,
    a_record,
)
from tests.support.fakes.present_images import confirm_all
from tests.unit.scheduler.planning.round.in_memory_leader import ROOM, Leader, stored

ROUNDS = 20


class FaultyRounds(Leader):
    """Rounds that also store rollouts, with tasks and images that a test can break."""

    def __init__(self, spec, nodes=2, project=None):
        super().__init__(nodes, ROOM, project or ProjectSpec("shop"))
        self.now_s, self.health, self.checks = 1_000.0, Health.HEALTHY, {}
        self.broken, self.unreported, self.is_stalled = set(), set(), False
        self.is_doubting = False
        self.ask(a_record(spec))
        self.run()
        self.first = {task.slot.slot: task.task_id for task in self.tasks()}

    def report(self, task):
        """Return what a task's node says of it."""
        awaits = self.is_doubting and task.needs_successor
        state = AttemptState.STOPPED if task.stop and not awaits else AttemptState.RUNNING
        health = Health.UNHEALTHY if task.task_id in self.broken else self.health
        return AttemptReport(task.task_id, 1, state, health, awaits_successor=awaits)

    def run(self, rounds=ROUNDS):
        """Plan and store some rounds at one time; return the last."""
        for _ in range(rounds):
            nodes = {
                key: NodeObservation(NodeCondition.READY, 0, i) for key, i in self.infos.items()
            }
            known = (task for task in self.tasks() if task.task_id not in self.unreported)
            attempts = {task.task_id: self.report(task) for task in known}
            observed = ObservedState(nodes, attempts, node_checks=self.checks)
            planned = plan_round(
                self.snapshot,
                observed,
                self.fleet,
                epoch=EPOCH,
                now_unix_s=self.now_s,
                ids=self.ids,
            )
            if not self.is_stalled:
                self.checks |= confirm_all(planned.plan.node_needs)
            else:
                asked = (need for need in planned.plan.node_needs if isinstance(need, ResponseNeed))
                self.checks = dict.fromkeys(asked, ResponseCheck.SILENT) | self.checks
            assignments, rollouts = dict(self.snapshot.assignments), dict(self.snapshot.rollouts)
            for batch in step_batches(self.snapshot, planned.steps, EPOCH):
                assignments |= {item.node_id: stored(item) for item in batch.assignments}
            for change in planned.plan.verdicts:
                if isinstance(change, StoreVerdict) and isinstance(change.verdict, RolloutVerdict):
                    rollouts[change.verdict.service] = change.verdict
                elif isinstance(change, DeleteVerdict):
                    rollouts.pop(change.verdict.service)
            self.snapshot = replace(self.snapshot, assignments=assignments, rollouts=rollouts)
        return planned

    def kept(self):
        """Return the slots whose first task has not been told to stop."""
        live = {task.task_id for task in self.tasks() if not task.stop}
        return sorted(slot for slot, task_id in self.first.items() if task_id in live)

    def update(self, spec):
        """Store the next revision."""
        self.ask(a_record(spec, revision=self.snapshot.services[a_key()].revision + 1))

    def drain(self):
        """Drain the nodes of `web`."""
        nodes = dict(self.snapshot.nodes)
        for home in self.homes("web"):
            nodes[home] = replace(nodes[home], availability=Availability.DRAIN)
        self.snapshot = replace(self.snapshot, nodes=nodes)

    def confirm_images(self, revision):
        """Let every node have a revision's image."""
        self.checks |= {ImageNeed(a_key(), revision, node): ImageCheck() for node in self.infos}
