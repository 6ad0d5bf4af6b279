"""A task is moved or evicted only once its node has found no database in its container."""

import contextlib
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.cluster.node_messages import LayerDatabase, TaskLayer
from dray.errors import Unavailable
from dray.model import Availability, NodeCondition, ProjectSpec, VolumeLoss
from dray.scheduler.features.cluster.core.node_data import find_data_loss, list_layer_warnings
from dray.scheduler.features.volumes.core.inventory.layer_findings import list_layer_symptoms
from dray.scheduler.leader.node_checks import query_layer
from dray.scheduler.planning.rebalance.moves import unmovable_services
from dray.scheduler.planning.reconcile.node_checks import LayerNeed
from dray.scheduler.store.core.records import MovesRecord, MovesRun, TaskMove
from dray.views import RebalanceGoal
from dray.views.changed_files import ChangedFiles
from tests.support.builders import a_key, node_id, task_id
from tests.support.fakes.present_images import confirm_all
from tests.unit.scheduler.planning.round.in_memory_leader import ROOM, Leader, asking

DATABASES = (LayerDatabase("/www/shop.db", "SQLite", True),)


class Cluster(Leader):
    """Runs `web`. The test gives the report and the response about its first task."""

    def __init__(self, nodes=2, replicas=1, cpus=3.0, **options):
        super().__init__(nodes, ROOM, ProjectSpec("shop"))
        self.checks, self.home, self.changes = {}, node_id(1), {}
        self.ask(asking("web", replicas, cpus, **options))
        self.settle()
        self.home = min(self.homes("web"))
        self.task = min(self.snapshot.assignments[self.home].tasks, key=lambda task: task.slot)

    def adjust(self, observed):
        """Add the responses, and the changes to the task's node."""
        nodes = {**observed.nodes, self.home: replace(observed.nodes[self.home], **self.changes)}
        return replace(observed, nodes=nodes, node_checks=self.checks)

    def run(self, **response):
        """Plan some rounds; without a response, the node stays silent about the task."""
        for _ in range(10):
            planned = self.round()
            for need, check in confirm_all(planned.node_needs).items():
                if check != TaskLayer(self.task.task_id):
                    self.checks[need] = check
                elif response:
                    self.checks[need] = replace(check, **response)
        return planned

    def report_database(self):
        """Let the node report a database in the task's container."""
        self.changes["layers"] = {self.task.task_id: TaskLayer(self.task.task_id, DATABASES)}

    def is_untouched(self):
        """Return whether the task has neither a stop order nor a successor."""
        return [task for task in self.tasks() if task.slot == self.task.slot] == [self.task]


def drain(**options):
    """Return a cluster in which the task's node is drained."""
    cluster = Cluster(**options)
    nodes = dict(cluster.snapshot.nodes)
    nodes[cluster.home] = replace(nodes[cluster.home], availability=Availability.DRAIN)
    cluster.snapshot = replace(cluster.snapshot, nodes=nodes)
    return cluster


def drain_singleton(**options):
    """Return a cluster in which a singleton's node is drained."""
    return drain(singleton=True, **options)


def isolate(**options):
    """Return a cluster in which the task's node is isolated."""
    cluster = Cluster(**options)
    cluster.changes["condition"] = NodeCondition.ISOLATED
    return cluster


def relieve(**options):
    """Return a cluster with a stored move, as from memory relief or rebalancing."""
    cluster = Cluster(**options)
    [other] = cluster.infos.keys() - {cluster.home}
    move = TaskMove(cluster.task.slot, cluster.task.task_id, cluster.home, other, 1_000.0)
    run = MovesRun("run", RebalanceGoal.EVEN, moves=(move,))
    cluster.snapshot = replace(cluster.snapshot, moves=MovesRecord(run=run))
    return cluster


def preempt(nodes=1, **options):
    """Return a cluster in which the task is in the way of a higher priority."""
    cluster = Cluster(nodes, replicas=nodes, **options)
    cluster.ask(asking("api", 1, 3.0, priority=5, preempt=True))
    return cluster


each_move = pytest.mark.parametrize("make", [drain, drain_singleton, isolate, relieve, preempt])


@each_move
def test_a_task_stays_until_its_node_has_found_no_database(make):
    """Silence, a failure and a database each hold it."""
    cluster = make()
    assert "holds no database" in cluster.run().plan.notes[-1].message
    assert "disk error" in cluster.run(problem="disk error").plan.notes[-1].message
    cluster.run(databases=DATABASES)
    assert cluster.is_untouched()
    cluster.run(databases=())
    assert cluster.task not in cluster.tasks()


@pytest.mark.parametrize("cause", ["drain", "memory", "rebalancing"])
def test_changed_files_hold_up_only_rebalancing(cause):
    """After the other moves, the node keeps the old container."""
    cluster = drain() if cause == "drain" else relieve()
    if cause == "memory":
        moves = replace(cluster.snapshot.moves, reliefs=cluster.snapshot.moves.run.moves)
        cluster.snapshot = replace(cluster.snapshot, moves=moves)
    cluster.run(changed_files=ChangedFiles(("/www/plugin.php",), 1))
    assert cluster.is_untouched() == (cause == "rebalancing")


@each_move
def test_a_reported_database_outweighs_an_earlier_response(make):
    """The database may have appeared since the node responded."""
    cluster = make()
    cluster.report_database()
    cluster.run(databases=())
    assert cluster.is_untouched()


@each_move
def test_a_service_that_accepts_the_loss_moves_and_is_no_problem(make):
    """Its node does not have to respond."""
    cluster = make(volume_loss=VolumeLoss.ACCEPT)
    cluster.report_database()
    assert not list(list_layer_symptoms(cluster.snapshot, cluster.round().observed.nodes))
    cluster.run()
    assert cluster.task not in cluster.tasks()


def test_a_new_leader_waits_for_the_node():
    """A node that has not connected yet is unknown."""
    cluster = drain()
    cluster.changes["info"] = None
    cluster.run()
    assert cluster.is_untouched()


def test_preemption_takes_another_victim():
    """The higher priority still gets a node."""
    cluster = preempt(nodes=2)
    cluster.report_database()
    cluster.run()
    assert cluster.is_untouched()
    assert cluster.running("api") == [1]


def test_a_task_that_stays_does_not_hold_the_other_replicas():
    """It does not use up the disruption budget."""
    cluster = drain(replicas=4, cpus=1.0, unavailable_max=1)
    cluster.report_database()
    cluster.run()
    assert cluster.snapshot.assignments[cluster.home].tasks == (cluster.task,)


def test_status_rebalancing_drain_and_removal_agree_on_a_database():
    """The problem has the line to add."""
    cluster = Cluster()
    cluster.report_database()
    snapshot, observed = cluster.snapshot, cluster.run().observed
    [symptom] = list_layer_symptoms(snapshot, observed.nodes)
    assert 'volumes: ["web-data:/www"]' in repr(symptom.problem)
    assert unmovable_services(snapshot, observed, lambda _: True) == {a_key()}
    [warning] = list_layer_warnings(snapshot, observed.nodes, cluster.home)
    assert "it stays on" in warning
    assert "/www/shop.db" in find_data_loss(snapshot, observed.nodes, cluster.home).message


@pytest.mark.parametrize("error", [Unavailable("no stream"), TimeoutError(), None])
async def test_a_relay_without_a_result_is_unknown(error):
    """That holds for an error, a timeout and an early end."""

    async def output():
        yield b""
        if error:
            raise error

    relays = SimpleNamespace(open=lambda *_: contextlib.nullcontext(SimpleNamespace(output=output)))
    assert (await query_layer(relays, LayerNeed(a_key(), 1, node_id(1), task_id(1)))).problem
