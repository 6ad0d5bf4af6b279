"""A slot that stops for a while gets its task back, so that its node starts the same container."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.node_messages import LayerDatabase, TaskLayer
from dray.model import (
    AttemptReport,
    AttemptState,
    Availability,
    NodeCondition,
    ServiceKey,
    VolumeLoss,
)
from dray.scheduler.features.volumes.core.operations import Kind
from dray.scheduler.nodes.core.assignment_push import build_assignment_push
from dray.scheduler.planning import reasons
from dray.scheduler.planning.reconcile import DeleteVerdict, NodeObservation, StoreVerdict
from dray.scheduler.planning.reconcile.data.layer_databases import list_layer_databases
from dray.scheduler.planning.replication.layers import find_layer_refusal
from dray.scheduler.store.core.kept_records import KeptTask
from dray.scheduler.store.core.records import JobVerdict, ProjectRecord, VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import DatabasePin, VolumeOperation
from tests.support.builders import a_record, node_id
from tests.unit.dray.compose.loading import load_project
from tests.unit.scheduler.planning.round.in_memory_leader import ROOM, Leader

WEB = ServiceKey("shop", "web")
DATA = VolumeKey("shop", "data")


class Cluster(Leader):
    """Three nodes that report a task until the round after it has left their assignment."""

    def __init__(self, options="", others=""):
        super().__init__(3, ROOM)
        text = f"services:\n  web: {{image: web, {options}}}\n  {others}\n"
        project = replace(load_project(text + "volumes: {data: {name: data}}"), name="shop")
        self.snapshot = replace(self.snapshot, projects={"shop": ProjectRecord(project)})
        self.conditions, self.exits, self.lingering, self.notes = {}, {}, {}, []
        self.started, self.exit_fields = (), {}
        self.is_slow_to_forget, self.layers, self.has_reported_layers = False, {}, True
        self.ask(*map(a_record, project.services))
        self.settle()

    def adjust(self, observed):
        """Return the nodes' conditions and reports as the test has set them."""
        attempts = {
            task_id: AttemptReport(
                task_id,
                1,
                self.exits.get(task_id, report.state),
                container_id="c",
                **(self.exit_fields if task_id in self.exits else {}),
            )
            for task_id, report in observed.attempts.items()
        }
        reported = self.lingering | attempts
        self.exits = {key: state for key, state in self.exits.items() if key in attempts}
        self.lingering = reported if self.is_slow_to_forget else attempts
        nodes = {
            key: NodeObservation(
                self.conditions.get(key, NodeCondition.READY),
                0.0,
                info,
                has_reported_all_attempts=True,
                layers=self.layers,
                has_reported_layers=self.has_reported_layers,
                started_kept_tasks=self.started,
            )
            for key, info in self.infos.items()
        }
        return replace(observed, nodes=nodes, attempts=reported)

    def round(self):
        """Plan a round, and store its records."""
        before, planned = self.snapshot, super().round()
        stored = {KeptTask: dict(before.kept_tasks), JobVerdict: dict(before.job_verdicts)}
        stored[DatabasePin] = dict(before.database_pins)
        for change in planned.plan.verdicts:
            if (records := stored.get(type(getattr(change, "verdict", None)))) is not None:
                if isinstance(change, StoreVerdict):
                    records[change.verdict.slot] = change.verdict
                elif isinstance(change, DeleteVerdict):
                    del records[change.verdict.slot]
        pins = [(DATA, pin) for step in planned.steps for _, pin in step.volume_pins]
        self.snapshot = replace(
            self.snapshot,
            kept_tasks=stored[KeptTask],
            job_verdicts=stored[JobVerdict],
            database_pins=stored[DatabasePin],
            volume_pins={**before.volume_pins, **dict(pins)},
        )
        # What a node gets right after the commit is built from the records before it.
        assigned = {t.task_id for a in before.assignments.values() for t in a.tasks}
        left = assigned - set(self.locate())
        for slot, task in self.snapshot.kept_tasks.items():
            assert task.task_id not in left or slot in before.kept_tasks
        self.notes = [note.reason for note in planned.plan.notes]
        return planned

    def locate(self, service=None):
        """Return the nodes of the tasks, by id."""
        return {
            task.task_id: node
            for node, assignment in self.snapshot.assignments.items()
            for task in assignment.tasks
            if service in (None, task.slot.service)
        }

    def list_kept(self):
        """Return the tasks that nodes are told to keep."""
        pushes = (build_assignment_push(self.snapshot, node) for node in self.snapshot.assignments)
        return {task_id for push in pushes for task_id in push.assignment.kept_task_ids}

    def list_startable(self):
        """Return the tasks whose containers a user may start."""
        pushes = (build_assignment_push(self.snapshot, node) for node in self.snapshot.assignments)
        return {task_id for push in pushes for task_id in push.assignment.startable_task_ids}

    def revise(self, spec=None, key=WEB, **fields):
        """Store the next revision of a service."""
        old = self.snapshot.services[key]
        self.ask(replace(old, spec=spec or old.spec, revision=old.revision + 1, **fields))

    def stop(self, key=WEB):
        """Stop a service."""
        spec = self.snapshot.services[key].spec
        self.revise(spec.scaled(0), key, stopped_replicas=spec.scale)
        self.settle()

    def start(self, **task_changes):
        """Start web, with changes to its definition."""
        record = self.snapshot.services[WEB]
        spec = record.spec.scaled(record.stopped_replicas)
        self.revise(replace(spec, task=replace(spec.task, **task_changes)), stopped_replicas=0)
        self.settle()

    def restart(self):
        """Restart web in place; return how often each task was assigned again."""
        self.revise(restarted_revision=self.snapshot.services[WEB].revision + 1)
        steps = [step for _ in range(24) for step in self.round().steps]
        return sorted(step.action.task_id for step in steps if getattr(step.action, "kept", None))

    def set_availability(self, node, availability):
        """Change a node's availability."""
        record = replace(self.snapshot.nodes[node], availability=availability)
        self.snapshot = replace(self.snapshot, nodes={**self.snapshot.nodes, node: record})

    def set_pin(self, **changes):
        """Change the pin of the volume."""
        pin = replace(self.snapshot.volume_pins[DATA], **changes)
        self.snapshot = replace(self.snapshot, volume_pins={DATA: pin})
        self.settle()


def test_a_stopped_global_service_keeps_its_container_on_a_node_that_is_away():
    """A reboot during the stop must not cost its files."""
    cluster = Cluster("deploy: {mode: global}")
    before = cluster.locate()
    cluster.stop()
    cluster.conditions = {node_id(1): NodeCondition.DOWN}
    cluster.settle()
    cluster.conditions = {}
    cluster.start()
    assert cluster.locate() == before


@pytest.mark.parametrize("mode", ["replicated-job", "global-job"])
def test_a_stopped_job_holds_up_its_dependents_and_runs_again(mode):
    """Half a migration must not count as completed."""
    app = "app: {image: app, depends_on: {web: {condition: service_completed_successfully}}}"
    cluster = Cluster(f"deploy: {{mode: {mode}}}", app)
    before = cluster.locate("web")
    cluster.stop()
    assert cluster.locate() == {}
    cluster.start()
    assert len(cluster.locate("web")) == len(before) > 0
    assert cluster.locate("app") == {}


@pytest.mark.parametrize("deploy", ["replicas: 4", "mode: global"])
def test_stopped_replicas_return_to_their_containers(deploy):
    """Meanwhile they are not assigned, and hold no capacity."""
    cluster = Cluster(f"deploy: {{{deploy}}}")
    before = cluster.locate()
    cluster.stop()
    assert (cluster.locate(), cluster.list_kept()) == ({}, set(before))
    cluster.start()
    assert (cluster.locate(), cluster.list_kept()) == (before, set())


def test_a_task_is_not_assigned_again_while_its_node_reports_its_end():
    """The leader would take that report for one of the new run."""
    cluster = Cluster()
    before, cluster.is_slow_to_forget = cluster.locate(), True
    cluster.stop()
    cluster.start()
    assert not cluster.locate()
    cluster.is_slow_to_forget = False
    cluster.settle()
    assert cluster.locate() == before


@pytest.mark.parametrize("options", ["x-dray: {on_restart: replace}", ""])
def test_a_service_that_replaces_or_has_changed_gets_a_new_container(options):
    """The old one is not kept any longer."""
    cluster = Cluster(options)
    before = cluster.locate()
    cluster.stop()
    assert bool(cluster.list_kept()) == (not options)
    cluster.start(force=int(not options))
    assert len(cluster.locate().keys() - before.keys()) == 1
    assert not cluster.list_kept()


def test_scaling_down_and_removal_keep_nothing():
    """No start follows."""
    cluster = Cluster("deploy: {replicas: 2}")
    cluster.revise(cluster.snapshot.services[WEB].spec.scaled(1))
    cluster.settle()
    assert not cluster.list_kept()
    cluster.stop()
    cluster.snapshot = replace(cluster.snapshot, services={})
    cluster.settle()
    assert not cluster.snapshot.kept_tasks


def test_a_start_waits_for_a_node_that_may_return_and_not_for_one_that_is_down():
    """Its container is worth the wait of a failover, and no more."""
    cluster = Cluster()
    [(task_id, node)] = cluster.locate().items()
    cluster.stop()
    cluster.conditions[node] = NodeCondition.AGENT_DOWN
    cluster.start()
    assert not cluster.locate()
    assert cluster.notes == [reasons.KeptContainerWaits(cluster.snapshot.nodes[node].name)]
    cluster.conditions[node] = NodeCondition.DOWN
    cluster.settle()
    [(new_id, new_node)] = cluster.locate().items()
    assert (new_id != task_id, new_node != node, cluster.list_kept()) == (True, True, set())


@pytest.mark.parametrize(
    "options", ["deploy: {replicas: 2}", "deploy: {mode: global}", "x-dray: {singleton: true}"]
)
def test_a_restart_in_place_restarts_each_task_once_even_on_a_paused_node(options):
    """Such a node takes no new task, and this is not one."""
    cluster = Cluster(options)
    before = cluster.locate()
    cluster.set_availability(next(iter(before.values())), Availability.PAUSE)
    assert cluster.restart() == sorted(before)
    assert (cluster.locate(), cluster.list_kept()) == (before, set())


@pytest.mark.parametrize("state", [AttemptState.COMPLETED, AttemptState.FAILED])
def test_a_restart_in_place_runs_a_container_again_that_has_exited(state):
    """Its stored result does not hold it back."""
    cluster = Cluster()
    before = cluster.locate()
    cluster.exits = dict.fromkeys(before, state)
    cluster.settle()
    assert cluster.restart() == sorted(before)
    assert (cluster.locate(), cluster.snapshot.job_verdicts) == (before, {})


def list_turns(cluster, *names):
    """Restart services; return the slots that were down together, in the order of the rounds."""
    every, turns = {task.slot for task in cluster.tasks()}, []
    for key in (ServiceKey("shop", name) for name in names):
        number = cluster.snapshot.services[key].revision + 1
        cluster.revise(key=key, restarted_revision=number, is_restart=True)
    for _ in range(30):
        cluster.round()
        down = every - {task.slot for task in cluster.tasks() if not task.stop}
        turn = " ".join(f"{slot.service}.{slot.slot}" for slot in sorted(down))
        turns += [turn] if turn and turn not in turns else []
    return turns


@pytest.mark.parametrize(
    ("parallelism", "extensions", "turns"),
    [
        (1, "", ["web.1", "web.2", "web.3"]),
        (2, "", ["web.1 web.2", "web.3"]),
        (0, "", ["web.1 web.2 web.3"]),
        (0, "unavailable_max: 1", ["web.1", "web.2", "web.3"]),
    ],
)
def test_replicas_restart_in_turn(parallelism, extensions, turns):
    """Each returns to its container."""
    deploy = f"replicas: 3, update_config: {{parallelism: {parallelism}}}"
    cluster = Cluster(f"deploy: {{{deploy}}}, x-dray: {{{extensions}}}")
    before = cluster.locate()
    assert (list_turns(cluster, "web"), cluster.locate()) == (turns, before)


def test_a_restart_stops_at_a_replica_that_does_not_come_back():
    """The others keep serving, and follow once it does."""
    cluster = Cluster("deploy: {replicas: 2}")
    first = min(cluster.tasks(), key=lambda task: task.slot).task_id
    cluster.revise(restarted_revision=2)
    for _ in range(12):
        is_back = any(task.service_revision == 2 for task in cluster.tasks())
        cluster.exits = {first: AttemptState.STARTING} if is_back else {}
        cluster.round()
    assert sorted(task.service_revision for task in cluster.tasks() if not task.stop) == [1, 2]
    assert reasons.RestartPending("web", 1) in cluster.notes
    cluster.exits = {}
    cluster.settle()
    assert [task.service_revision for task in cluster.tasks()] == [2, 2]


def test_a_dependency_restarts_first():
    """All its replicas are back before its client stops."""
    cluster = Cluster("depends_on: [db]", "db: {image: db, deploy: {replicas: 2}}")
    assert list_turns(cluster, "web", "db") == ["db.1", "db.2", "web.1"]


def test_a_restart_in_place_stops_nothing_that_could_not_start_again():
    """A service without tasks waits for its dependencies."""
    cluster = Cluster("depends_on: [db]", "db: {image: db}")
    before = cluster.locate()
    cluster.exits = dict.fromkeys(cluster.locate("db"), AttemptState.PULLING)
    assert (cluster.restart(), cluster.locate()) == ([], before)


@pytest.mark.parametrize(
    ("kind", "is_kept"),
    [(Kind.RESTORE, True), (Kind.CONVERT, False), (Kind.MOVE, False), (Kind.TRANSFER, False)],
)
def test_a_pause_keeps_the_container_unless_the_engine_must_remove_its_volume(kind, is_kept):
    """A restore writes into the volume; the others leave it behind."""
    cluster = Cluster("volumes: [data:/data]")
    before = cluster.locate()
    cluster.set_pin(operation=VolumeOperation("1", kind, "copying", is_holding=True))
    assert not cluster.locate()
    cluster.set_pin(operation=None)
    assert len(cluster.locate()) == 1
    assert (cluster.locate() == before) == is_kept


def test_a_container_is_given_up_when_its_volume_has_moved():
    """It would start on outdated data."""
    cluster = Cluster("volumes: [data:/data]")
    [node] = cluster.locate().values()
    cluster.stop()
    assert isinstance(cluster.snapshot.volume_pins[DATA], VolumePin)
    assert cluster.list_kept()
    cluster.set_pin(node_id=next(node_id(n) for n in (1, 2) if node_id(n) != node))
    assert not cluster.list_kept()


@pytest.mark.parametrize("has_database", [False, True])
@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_database_in_a_container_that_does_not_run_holds_it_on_a_drained_node(
    is_stopped, has_database
):
    """It waits for its restart after a crash, or for `dray start`."""
    cluster = Cluster("restart: always")
    [(task_id, node)] = (before := cluster.locate()).items()
    databases = (LayerDatabase("/app/db.sqlite", "SQLite"),) if has_database else ()
    cluster.layers[task_id] = TaskLayer(task_id, databases)
    if is_stopped:
        cluster.stop()
    else:
        cluster.exits[task_id] = AttemptState.STARTING
    observed = NodeObservation(NodeCondition.READY, 0.0, layers=cluster.layers)
    assert len(list(list_layer_databases(cluster.snapshot, node, observed))) == has_database
    cluster.set_availability(node, Availability.DRAIN)
    if is_stopped:
        cluster.start()
    cluster.settle()
    assert (cluster.locate() == before) == has_database


@pytest.mark.parametrize(
    ("options", "other", "owner", "is_refused"),
    [
        ("", "", "web", True),
        ("x-dray: {volume_loss: accept}", "", "web", False),
        ("", "network_mode: 'service:web'", "other", True),
        ("", "", "other", False),
    ],
)
def test_a_stopped_containers_database_stops_a_move(options, other, owner, is_refused):
    """Users stop a service for other reasons, and a move of a plain volume even requires it."""
    cluster = Cluster(f"volumes: [data:/data], {options}", f"other: {{image: other, {other}}}")
    [(task_id, node)] = cluster.locate(owner).items()
    layers = {task_id: TaskLayer(task_id, (LayerDatabase("/app/db.sqlite", "SQLite"),))}
    nodes = {node: NodeObservation(NodeCondition.READY, 0.0, layers=layers)}
    assert bool(find_layer_refusal(cluster.snapshot, nodes, [DATA])) == is_refused
    for name in ("other", "web"):
        cluster.stop(ServiceKey("shop", name))
    assert task_id in cluster.list_kept()
    assert bool(find_layer_refusal(cluster.snapshot, nodes, [DATA])) == is_refused


def start_with_database(options=""):
    """Return a cluster whose only container has reported a database, and that container's node."""
    cluster = Cluster(options)
    [(task_id, node)] = cluster.locate().items()
    cluster.layers[task_id] = TaskLayer(task_id, (LayerDatabase("/app/db.sqlite", "SQLite"),))
    cluster.settle()
    return cluster, node


def test_a_database_in_a_container_stays_on_a_node_that_no_longer_suits_it():
    """A changed label or constraint is no deployment of the container."""
    cluster, node = start_with_database()
    before, spec = cluster.locate(), cluster.snapshot.services[WEB].spec
    text = f"deploy: {{placement: {{constraints: [node.id != {node}]}}}}"
    [elsewhere] = load_project(f"services: {{web: {{image: web, {text}}}}}").services
    cluster.revise(replace(spec, placement=elsewhere.placement))
    cluster.settle()
    assert cluster.locate() == before
    assert reasons.LayerDatabaseStays("/app/db.sqlite") in cluster.notes
    cluster.layers = {}
    cluster.settle()
    assert node not in cluster.locate().values()


@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_database_in_a_container_is_waited_for_while_its_node_is_down(is_stopped):
    """A new leader has no report of that node, and the node has none just after its return."""
    cluster, node = start_with_database()
    before = cluster.locate()
    if is_stopped:
        cluster.stop()
    cluster.layers, cluster.has_reported_layers = {}, False
    cluster.conditions[node] = NodeCondition.DOWN
    if is_stopped:
        cluster.start()
    cluster.settle()
    assert set(cluster.locate().values()) <= {node}
    name = cluster.snapshot.nodes[node].name
    assert reasons.AnonymousDatabaseLost("/app/db.sqlite", name, True) in cluster.notes
    del cluster.conditions[node]
    cluster.settle()
    assert cluster.locate() == before
    assert cluster.snapshot.database_pins


@pytest.mark.parametrize("cause", ["deleted", "accepted", "replaced at each restart"])
def test_a_database_that_is_gone_or_given_up_is_not_waited_for(cause):
    """The loss can still be accepted while the node is down."""
    is_replaced = cause.startswith("replaced")
    cluster, node = start_with_database("x-dray: {on_restart: replace}" if is_replaced else "")
    if cause == "deleted":
        cluster.layers = {}
        cluster.settle()
    cluster.conditions[node] = NodeCondition.DOWN
    cluster.settle()
    if cause == "accepted":
        spec = cluster.snapshot.services[WEB].spec
        cluster.revise(replace(spec, dray=replace(spec.dray, volume_loss=VolumeLoss.ACCEPT)))
        cluster.layers = {}
        cluster.settle()
    assert set(cluster.locate().values()) - {node}
    assert not cluster.snapshot.database_pins


def test_a_task_that_its_volume_holds_on_a_drained_node_keeps_its_container():
    """It has no other node to go to."""
    cluster = Cluster("volumes: [data:/data]")
    [node] = (before := cluster.locate()).values()
    cluster.set_availability(node, Availability.DRAIN)
    assert cluster.restart() == sorted(before)
    cluster.stop()
    cluster.start()
    cluster.set_availability(node, Availability.ACTIVE)
    cluster.settle()
    assert cluster.locate() == before


def test_a_service_is_replaced_like_the_owner_of_its_namespace():
    """Warnings about its files would otherwise promise that a restart keeps them."""
    text = """services:
      a: {image: a, x-dray: {on_restart: replace}}
      b: {image: b, network_mode: "service:a"}
      c: {image: c, ipc: "service:b"}
      d: {image: d, depends_on: [a]}
    """
    assert [spec.name for spec in load_project(text).services if spec.keeps_containers] == ["d"]


def test_a_created_service_gets_one_container_and_starts_in_it():
    """Its volume is pinned beside that container, and its task holds no capacity meanwhile."""
    cluster = Cluster("volumes: ['data:/data'], deploy: {replicas: 0}")
    cluster.revise(stopped_replicas=1, creates_container=True)
    [step] = cluster.round().steps
    assert [task.stop for task in cluster.tasks()] == [True]
    [(task_id, node)] = cluster.locate().items()
    cluster.settle()
    assert (cluster.locate(), cluster.list_kept()) == ({}, {task_id})
    assert cluster.snapshot.volume_pins[DATA].node_id == node
    spec = cluster.snapshot.services[WEB].spec.scaled(1)
    cluster.revise(spec, stopped_replicas=0, creates_container=False)
    cluster.settle()
    assert cluster.locate() == {step.action.task_id: node}


@pytest.mark.parametrize("options", ["", "volumes: ['data:/data'], "])
def test_created_replicas_are_spread_as_at_a_start_and_start_in_their_containers(options):
    """Those that share a volume are beside it."""
    started = Cluster(options + "deploy: {replicas: 4}").locate()
    cluster = Cluster(options + "deploy: {replicas: 0}")
    cluster.revise(stopped_replicas=4, creates_container=True)
    cluster.settle()
    created = {task.task_id: task.node_id for task in cluster.snapshot.kept_tasks.values()}
    assert (cluster.locate(), sorted(created.values())) == ({}, sorted(started.values()))
    spec = cluster.snapshot.services[WEB].spec.scaled(4)
    cluster.revise(spec, stopped_replicas=0, creates_container=False)
    cluster.settle()
    assert cluster.locate() == created


@pytest.mark.parametrize(
    ("options", "is_startable"),
    [
        ("", True),
        ("deploy: {replicas: 2}", False),
        ("x-dray: {singleton: true}", False),
    ],
)
def test_docker_may_start_only_a_single_replica(options, is_startable):
    """A start of one container must not start others, or one that needs a lease."""
    cluster = Cluster(options)
    cluster.stop()
    assert cluster.list_kept()
    assert bool(cluster.list_startable()) == is_startable


def test_docker_may_not_start_a_container_whose_volume_or_node_is_busy():
    """Its writes would be lost in a move or a restore."""
    cluster = Cluster("volumes: ['data:/data']")
    [node] = cluster.locate().values()
    cluster.stop()
    cluster.set_pin(operation=VolumeOperation("1", "restore", "copying"))
    assert not cluster.list_startable()
    cluster.set_pin(operation=None)
    assert cluster.list_startable()
    cluster.set_availability(node, Availability.DRAIN)
    cluster.settle()
    assert not cluster.list_startable()


def test_a_refused_start_is_allowed_again_after_a_change():
    """Until then the node keeps the container stopped."""
    cluster = Cluster()
    cluster.stop()
    kept = cluster.snapshot.kept_tasks
    refused = {slot: replace(task, is_start_refused=True) for slot, task in kept.items()}
    cluster.snapshot = replace(cluster.snapshot, kept_tasks=refused)
    cluster.settle()
    assert not cluster.list_startable()
    cluster.revise()
    cluster.settle()
    assert cluster.list_startable()


def test_a_container_that_a_user_has_started_waits_for_no_dependency():
    """It runs already, and would otherwise have no endpoint."""
    cluster = Cluster("depends_on: [db]", "db: {image: db}")
    before, db = cluster.locate("web"), cluster.snapshot.services[ServiceKey("shop", "db")]
    cluster.stop()
    cluster.snapshot = replace(cluster.snapshot, services={WEB: cluster.snapshot.services[WEB]})
    cluster.settle()
    cluster.started = tuple(before)
    cluster.ask(replace(db, revision=2))
    cluster.revise(cluster.snapshot.services[WEB].spec.scaled(1), stopped_replicas=0)
    cluster.round()
    assert cluster.locate("web") == before


@pytest.mark.parametrize(("created_unix_s", "is_started"), [(500.0, False), (700.0, True)])
def test_a_later_revision_starts_only_the_replica_that_docker_has_stopped(
    created_unix_s, is_started
):
    """One from before the stop must not start it under a backup."""
    cluster = Cluster("deploy: {replicas: 2}")
    before = cluster.locate()
    stopped = min(before)
    cluster.exits = {stopped: AttemptState.FAILED}
    cluster.exit_fields = {"is_stopped_by_user": True, "since_unix_s": 600.0}
    cluster.revise(created_unix_s=created_unix_s)
    steps = [step for _ in range(24) for step in cluster.round().steps]
    resumed = [step.action.task_id for step in steps if getattr(step.action, "kept", None)]
    assert (resumed, cluster.locate()) == ([stopped] if is_started else [], before)


@pytest.mark.parametrize("state", [AttemptState.COMPLETED, AttemptState.FAILED])
@pytest.mark.parametrize("is_up", [True, False])
def test_only_an_up_starts_a_replica_that_has_exited_beside_another(state, is_up):
    """A revision for another reason, such as scaling, repeats nothing."""
    cluster = Cluster("scale: 2")
    before = cluster.locate()
    exited = min(before)
    cluster.exits = {exited: state}
    cluster.exit_fields = {"since_unix_s": 600.0, "started_unix_s": 1.0}
    cluster.settle()
    assert cluster.snapshot.job_verdicts
    cluster.revise(created_unix_s=700.0, is_restart=is_up)
    steps = [step for _ in range(24) for step in cluster.round().steps]
    resumed = [step.action.task_id for step in steps if getattr(step.action, "kept", None)]
    assert (resumed, cluster.locate()) == ([exited] if is_up else [], before)


def test_a_task_that_docker_has_stopped_starts_again_in_its_container():
    """Its policy has not changed, so that is no reason to replace it."""
    cluster = Cluster("restart: always")
    before = cluster.locate()
    cluster.exits = dict.fromkeys(before, AttemptState.FAILED)
    assert cluster.restart() == sorted(before)
