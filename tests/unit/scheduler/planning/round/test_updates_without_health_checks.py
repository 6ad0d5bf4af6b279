"""Updates of services without a health check or `deploy:`, with the nodes' real port check."""

import random
from dataclasses import replace

import pytest

from dray.model import (
    AttemptState,
    Availability,
    Dependency,
    DependencyCondition,
    IngressRoute,
    Mount,
    MountKind,
    NodeCondition,
    NodeUsage,
    ProjectSpec,
    RequestCounts,
    RestartCondition,
    RestartPolicy,
    ServiceExtensions,
    ServiceMode,
    ServiceModeKind,
    TaskUsage,
    UpdateOrder,
    UpdatePolicy,
    VolumeLoss,
)
from dray.node.agent.core.port_check import PortObservation, check_ports
from dray.node.agent.core.task import TaskState, build_attempt_report
from dray.node.core.listeners import Listeners
from dray.scheduler.planning.reasons import ConfirmationPending
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState, StoreVerdict
from dray.scheduler.planning.reconcile.listening_ports import with_expected_ports
from dray.scheduler.planning.reconcile.node_checks import ImageCheck, ResponseCheck, ResponseNeed
from dray.scheduler.planning.round.plan import plan_round
from dray.scheduler.planning.round.transactions import step_batches
from dray.scheduler.state.core.ingress.routes import list_routes
from dray.scheduler.store.core.records import RolloutVerdict
from dray.scheduler.store.core.usage_records import PortsVerdict
from dray.views import RolloutState
from tests.support.builders import EPOCH, a_key, a_record, a_service, a_slot
from tests.unit.scheduler.planning.round.in_memory_leader import ROOM, Leader, stored

PLAIN = UpdatePolicy(prefers_rollback=True, has_default_order=True, has_default_monitor=True)
STEP_S = 0.25


def listen_after(delay_s, port=80):
    """Return a program, which gives the ports of a task at an age; None: it has crashed."""
    return lambda task, age_s: {port} if age_s >= delay_s else set()


class PlainService(Leader):
    """One service whose image exposes port 80, planned four times a second."""

    def __init__(self, program, replicas=1, node=None, **spec):
        super().__init__(2, ROOM, ProjectSpec("shop"))
        self.spec = replace(
            a_service().scaled(replicas), **{"update": PLAIN, "rollback": PLAIN, **spec}
        )
        self.node, self.now_s, self.states, self.programs = node or {}, 1_000.0, {}, {}
        self.checks, self.notes, self.exit_state = None, [], AttemptState.FAILED
        self.stalled_at_s, self.cpu_millis, self.error_rate, self.counts = None, 0, None, {}
        self.random, self.unanswered, self.queued = random.Random(1), None, 0
        self.deploy(program, 40)

    def deploy(self, program, duration_s, **record):
        """Run a new release for a while, and return the state of its rollout."""
        revision = len(self.programs) + 1
        self.programs[revision], self.server_counts, self.task_counts = program, [], []
        spec = replace(self.spec, task=replace(self.spec.task, force=revision))
        self.ask(replace(a_record(spec, revision=revision), **record))
        return self.run(duration_s)

    def run(self, duration_s):
        """Let time pass, and return the state of the rollout."""
        for _ in range(round(duration_s / STEP_S)):
            self.now_s += STEP_S
            self._plan({task.task_id: self._report(task) for task in self.tasks()})
        self.rollout = self.snapshot.rollouts.get(a_key())
        return self.rollout and self.rollout.state

    def _report(self, task):
        new = TaskState(
            task.task_id, task.slot, state=AttemptState.RUNNING, started_unix_s=self.now_s
        )
        state = self.states.get(task.task_id, new)
        age_s = self.now_s - state.started_unix_s
        ports = self.programs[task.service_revision](task, age_s)
        entry = with_expected_ports(
            self.snapshot, self.snapshot.service_revision(a_key(), task.service_revision).spec_entry
        )
        if task.stop or ports is None:
            state = replace(state, state=AttemptState.STOPPED if task.stop else self.exit_state)
            state = replace(state, since_unix_s=state.since_unix_s or self.now_s)
        elif entry.expected_ports is not None:
            seen = PortObservation(Listeners(frozenset(ports)), frozenset({80}), age_s, age_s)
            if self.stalled_at_s and entry.expected_ports.has_slow_successor:
                seen = replace(seen, stalled_s=max(0, self.now_s - self.stalled_at_s))
            if self.unanswered and entry.expected_ports.counts_unanswered:
                unanswered = self.unanswered(task.service_revision, age_s)
                seen = replace(seen, unanswered=unanswered, queued=self.queued)
            state = replace(state, ports=check_ports(state.ports, entry, seen))
        self.states[task.task_id] = state
        return build_attempt_report(state)

    def _send_request(self, attempts):
        """Count one request; `error_rate` gives its risk from the revision and the task's age."""
        ports = {task: attempts[task.task_id].ports for task in self.tasks()}
        servers = [task for task in ports if ports[task] and ports[task].is_server]
        rollout = self.snapshot.rollouts.get(a_key())
        if rollout and rollout.traffic_percent == 100:
            servers = sorted(servers, key=lambda task: task.service_revision)[-1:]
        if servers:
            task = self.random.choice(servers)
            revision, age_s = (
                task.service_revision,
                self.now_s - attempts[task.task_id].started_unix_s,
            )
            request = RequestCounts(1, self.random.random() < self.error_rate(revision, age_s))
            self.counts[revision] = self.counts.get(revision, RequestCounts()).plus(request)

    def _plan(self, attempts):
        if self.error_rate:
            self._send_request(attempts)
        self.server_counts.append(
            sum(bool(a.ports and a.ports.is_server) for a in attempts.values())
        )
        self.task_counts.append(len(attempts))
        nodes = {
            key: NodeObservation(
                NodeCondition.READY, 0, info, has_reported_all_volumes=True, **self.node
            )
            for key, info in self.infos.items()
        }
        usage = {
            key: TaskUsage(key, memory_bytes=600, cpu_millis=self.cpu_millis) for key in attempts
        }
        observed = ObservedState(
            nodes,
            attempts,
            usage=usage,
            node_checks=self.checks,
            request_counts={a_key(): self.counts},
        )
        planned = plan_round(
            self.snapshot, observed, self.fleet, epoch=EPOCH, now_unix_s=self.now_s, ids=self.ids
        )
        self.notes += planned.plan.notes
        fields = {"assignments": dict(self.snapshot.assignments)}
        for batch in step_batches(self.snapshot, planned.steps, EPOCH):
            fields["assignments"] |= {item.node_id: stored(item) for item in batch.assignments}
        for change in planned.plan.verdicts:
            if name := {RolloutVerdict: "rollouts", PortsVerdict: "port_verdicts"}.get(
                type(change.verdict)
            ):
                fields[name] = {a_key(): change.verdict} if isinstance(change, StoreVerdict) else {}
        self.snapshot = replace(self.snapshot, **fields)


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [1, 3])
def test_updating_to_a_slow_starting_server_never_reduces_listening_replicas(replicas):
    """The new release is slower than any standby would be."""
    service = PlainService(listen_after(1), replicas)
    assert service.deploy(listen_after(30), 110) is RolloutState.COMPLETED
    assert min(service.server_counts) == service.task_counts[-1] == replicas


@pytest.mark.parametrize("replicas", [1, 3])
def test_a_release_on_the_wrong_port_is_rolled_back_without_stopping_an_old_task(replicas):
    """The message names the port that it has instead."""
    service = PlainService(listen_after(1), replicas)
    before = service.tasks()
    assert service.deploy(listen_after(1, 8080), 80) is RolloutState.ROLLED_BACK
    assert "it listens on port 8080" in service.rollout.message
    assert service.tasks() == before


@pytest.mark.parametrize("exit_s", [0, 3])
def test_a_server_without_a_restart_policy_is_rolled_back_if_its_release_exits_with_0(exit_s):
    """It may have put itself into the background, or printed its usage."""
    task = replace(a_service().task, restart=RestartPolicy(RestartCondition.NONE))
    service = PlainService(listen_after(1), task=task)
    service.exit_state = AttemptState.COMPLETED
    state = service.deploy(lambda _, age_s: {80} if age_s < exit_s else None, 30)
    assert state is RolloutState.ROLLED_BACK
    assert min(service.server_counts) == 1


@pytest.mark.parametrize(("order", "kept"), [(None, 1), (UpdateOrder.STOP_FIRST, 0)])
def test_the_retry_of_a_paused_release_that_exits_with_0_fails_too(order, kept):
    """The exited task of the first try does not make the service a command."""
    task = replace(a_service().task, restart=RestartPolicy(RestartCondition.NONE))
    update = replace(PLAIN, prefers_rollback=False)
    update = replace(update, order=order, has_default_order=False) if order else update
    service = PlainService(listen_after(1), task=task, update=update)
    service.exit_state = AttemptState.COMPLETED
    for _ in range(2):
        assert service.deploy(lambda *_: None, 30) is RolloutState.PAUSED
        assert service.rollout.to_revision == len(service.programs)
        assert "a server must stay in the foreground" in service.rollout.message
        assert min(service.server_counts) == kept


@pytest.mark.parametrize("replicas", [1, 3])
def test_a_restarted_leader_whose_clock_is_ahead_completes_no_crashing_release(replicas):
    """It has not seen the step, but the nodes report that the tasks are younger than the watch."""
    service = PlainService(listen_after(0), replicas)
    service.deploy(lambda _, age_s: {80} if age_s < 4 else None, 1.5)
    service.now_s += 60
    for key, state in service.states.items():
        service.states[key] = replace(state, started_unix_s=state.started_unix_s + 60)
    assert service.run(30) is RolloutState.ROLLED_BACK
    assert service.server_counts[-1] == replicas


@pytest.mark.slow
@pytest.mark.parametrize(("replicas", "kept"), [(1, 1), (2, 1), (3, 2), (20, 14)])
def test_a_release_that_crashes_within_monitor_leaves_old_replicas(replicas, kept):
    """It listens before it crashes."""
    service = PlainService(listen_after(0), replicas)
    before = set(service.tasks())
    assert (
        service.deploy(lambda _, age_s: {80} if age_s < 4 else None, 30) is RolloutState.ROLLED_BACK
    )
    assert len(before.intersection(service.tasks())) == kept


@pytest.mark.parametrize(("is_default", "state"), [(True, "COMPLETED"), (False, "RUNNING")])
def test_only_an_explicit_monitor_period_delays_completion(is_default, state):
    """The first new task always outlives it."""
    service = PlainService(
        listen_after(0), 3, update=replace(PLAIN, has_default_monitor=is_default)
    )
    assert service.deploy(listen_after(0), 9).name == state


class NodeResponses(dict):
    """The results of checks: images are there, and every node has one result for responses."""

    def __init__(self, response):
        super().__init__()
        self.response = response

    def get(self, need, default=None):
        """Return the result for any need."""
        return self.response if isinstance(need, ResponseNeed) else ImageCheck()


@pytest.mark.parametrize("response", [None, ResponseCheck.SILENT])
def test_an_update_gets_a_confirmation_pending_note_only_once_its_node_is_silent(response):
    """The note suggests a drain, which is no advice for a node that has just been asked."""
    service = PlainService(listen_after(0))
    service.checks = NodeResponses(response)
    assert service.deploy(listen_after(0), 10) is RolloutState.RUNNING
    is_named = any(isinstance(note.reason, ConfirmationPending) for note in service.notes)
    assert is_named is (response is ResponseCheck.SILENT)


def with_mount(mount):
    """Return the default task with a mount."""
    task = a_service().task
    return replace(task, container=replace(task.container, mounts=(mount,)))


@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"program": lambda *_: set()}, id="worker"),
        pytest.param({"program": lambda *_: {80, 6379}}, id="store"),
        pytest.param({"update": UpdatePolicy()}, id="explicit order"),
        pytest.param({"dray": ServiceExtensions(skips_port_check=True)}, id="switched off"),
        pytest.param({"dray": ServiceExtensions(singleton=True)}, id="singleton"),
        pytest.param(
            {"task": with_mount(Mount(kind=MountKind.BIND, source="/srv/data", target="/data"))},
            id="directory",
        ),
        pytest.param({"node": {"anonymous_volumes": {a_slot(): 1.0}}}, id="volume of the image"),
        pytest.param(
            {"node": {"usage": NodeUsage(memory_bytes=700, memory_total_bytes=1_000)}}, id="memory"
        ),
    ],
)
def test_an_update_is_stop_first_for_portless_workers_and_other_exceptions(options):
    """No two tasks are ever assigned, and the rollout says why unless the file does."""
    service = PlainService(**{"program": listen_after(0), **options})
    assert service.deploy(service.programs[1], 15) is RolloutState.COMPLETED
    assert max(service.task_counts) == 1
    assert bool(service.rollout.stop_first_reason) is ("update" not in options)


@pytest.mark.parametrize(("loss", "stays"), [(VolumeLoss.WAIT, True), (VolumeLoss.ACCEPT, False)])
def test_a_drain_moves_a_database_in_an_anonymous_volume_only_if_its_loss_is_accepted(loss, stays):
    """It would start empty."""
    node = dict.fromkeys(
        ("anonymous_data", "anonymous_databases"), frozenset({(a_slot(), "/data")})
    )
    service = PlainService(listen_after(0), node=node, dray=ServiceExtensions(volume_loss=loss))
    (home,), nodes = service.homes("web"), dict(service.snapshot.nodes)
    nodes[home] = replace(nodes[home], availability=Availability.DRAIN)
    service.snapshot = replace(service.snapshot, nodes=nodes)
    service.run(5)
    assert (list(service.homes("web")) == [home]) is stays


def test_a_rollback_restores_the_ingress_port_that_was_changed_in_place():
    """That port was corrected in place, so the task's own revision has another."""

    def route_to(port):
        return ServiceExtensions(ingress=(IngressRoute("shop.test", port),))

    service = PlainService(listen_after(0), dray=route_to(79))
    service.ask(
        a_record(replace(service.snapshot.services[a_key()].spec, dray=route_to(80)), revision=2)
    )
    service.programs[2] = service.programs[1]
    service.run(2)
    service.spec = replace(service.spec, dray=route_to(81))
    assert service.deploy(listen_after(0, 82), 70) is RolloutState.ROLLED_BACK
    assert min(service.server_counts) == 1
    assert [route.port for route in list_routes(service.snapshot, a_key())] == [80]


@pytest.mark.slow
def test_replicas_that_listen_only_while_holding_a_lock_do_not_block_an_update():
    """The oldest running task has the lock, and only that one listens."""
    queue = {}

    def listen_with_lock(task, _):
        queue[task.task_id] = not task.stop
        return {80} if next(filter(queue.get, queue), None) == task.task_id else set()

    service = PlainService(listen_with_lock, 3)
    assert service.deploy(listen_with_lock, 90) is RolloutState.COMPLETED
    assert service.deploy(listen_after(0, 8080), 250) is RolloutState.ROLLED_BACK
    assert service.server_counts[-1] == 1


@pytest.mark.parametrize(
    ("update", "copies"), [(PLAIN, 1), (UpdatePolicy(order=UpdateOrder.START_FIRST), 2)]
)
def test_a_drain_runs_a_store_twice_only_if_the_file_says_start_first(update, copies):
    """Two copies would grant the same lock."""
    service = PlainService(lambda *_: {80, 6379}, update=update)
    (home,), nodes = service.homes("web"), dict(service.snapshot.nodes)
    nodes[home] = replace(nodes[home], availability=Availability.DRAIN)
    service.snapshot = replace(service.snapshot, nodes=nodes)
    service.run(5)
    assert home not in service.homes("web")
    assert max(service.task_counts) == copies


def visited_service(error_rate, replicas=1, **spec):
    """Return a service whose route gets four requests a second."""
    routes = ServiceExtensions(ingress=(IngressRoute("shop.test", 80),))
    service = PlainService(listen_after(0), replicas, dray=routes, **spec)
    service.error_rate = error_rate
    service.run(10)
    return service


@pytest.mark.parametrize(("replicas", "rate"), [(1, 0.6), (3, 1.0)])
def test_a_release_whose_requests_fail_more_often_is_rolled_back(replicas, rate):
    """Old tasks serve throughout."""
    service = visited_service(lambda revision, _: rate if revision == 2 else 0.05, replicas)
    before = set(service.tasks())
    assert service.deploy(listen_after(1), 70) is RolloutState.ROLLED_BACK
    assert len(before.intersection(service.tasks())) == max(1, replicas - 1)
    assert "dray up --no-compare" in service.rollout.message


@pytest.mark.parametrize(("exit_s", "state"), [(99, "COMPLETED"), (3, "ROLLED_BACK")])
def test_without_the_comparison_only_a_crash_fails_a_release(exit_s, state):
    """It is a maintenance page."""
    service = visited_service(lambda revision, _: revision == 2)
    result = service.deploy(
        lambda _, age_s: {80} if age_s < exit_s else None, 12, skips_comparison=True
    )
    assert result is RolloutState[state]


@pytest.mark.parametrize(
    ("old", "new", "until_s", "state"),
    [
        pytest.param(0, 9, 99, "ROLLED_BACK", id="hangs"),
        pytest.param(0, 9, 40, "COMPLETED", id="warms up"),
        pytest.param(0, 2, 99, "COMPLETED", id="two exports"),
        pytest.param(1, 9, 99, "COMPLETED", id="long polls"),
    ],
)
def test_without_routes_a_release_fails_if_only_its_requests_hang(old, new, until_s, state):
    """The old release's long polls end soon after the new one has got the traffic."""
    service = PlainService(listen_after(0))
    before = set(service.tasks())
    service.unanswered = lambda revision, age_s: (
        old * (age_s < 42) if revision == 1 else new * (4 < age_s < until_s)
    )
    service.deploy(listen_after(1), 3)
    assert service.rollout.traffic_percent == 100
    assert service.run(72) is RolloutState[state]
    assert (set(service.tasks()) == before) is (state == "ROLLED_BACK")


@pytest.mark.parametrize(("queued", "state"), [(8, "PAUSED"), (0, "COMPLETED")])
def test_after_the_old_task_has_stopped_only_a_standing_queue_is_a_hang(queued, state):
    """A receiver of logs accepts, and never responds. The pause lasts although the task runs."""
    update = UpdatePolicy(order=UpdateOrder.STOP_FIRST)
    service = PlainService(listen_after(0), update=update)
    service.queued = queued
    service.unanswered = lambda revision, age_s: 9 * (revision == 2 and age_s > 4)
    assert service.deploy(listen_after(1), 85) is RolloutState[state]
    tasks, record = service.tasks(), service.snapshot.services[a_key()]
    service.programs[3] = service.programs[2]
    service.ask(replace(record, revision=3, skips_comparison=True))
    assert service.run(1) is None
    assert [task.task_id for task in service.tasks()] == [task.task_id for task in tasks]


def test_an_update_that_crashed_under_suspicion_ends_once_its_task_has_stayed_up():
    """Clients queue up at a database that recovers its files."""
    service = PlainService(listen_after(0), update=UpdatePolicy(order=UpdateOrder.STOP_FIRST))
    service.queued, service.unanswered = 8, lambda revision, age_s: 9 * (revision == 2)
    assert service.deploy(lambda _, age_s: {80} if age_s < 8 else None, 12) is RolloutState.PAUSED
    (task,) = service.tasks()
    service.programs[2], service.unanswered = listen_after(0), None
    del service.states[task.task_id]  # its node starts it again
    assert service.run(4) is RolloutState.PAUSED
    assert service.run(2) is None
    assert service.tasks() == [task]


@pytest.mark.parametrize(
    "error_rate",
    [
        pytest.param(lambda revision, age_s: revision == 2 and age_s < 20, id="warm-up"),
        pytest.param(lambda revision, age_s: revision == 2 or age_s > 52, id="dependency fails"),
    ],
)
def test_errors_that_end_or_that_hit_both_releases_roll_nothing_back(error_rate):
    """The dependency fails just as the new release gets the traffic."""
    assert visited_service(error_rate).deploy(listen_after(1), 50) is RolloutState.COMPLETED


@pytest.mark.slow
@pytest.mark.parametrize(
    ("delay_s", "cpu_millis", "state"),
    [(2, 0, "ROLLED_BACK"), (-10, 0, "ROLLED_BACK"), (-35, 0, "COMPLETED"), (2, 900, "COMPLETED")],
    ids=["blocked by its successor", "blocked with a backlog", "hung before the update", "busy"],
)
def test_an_old_task_that_stops_answering_ends_the_update_only_if_it_is_blocked(
    delay_s, cpu_millis, state
):
    """The new release may be the fix for a hang."""
    service = PlainService(listen_after(0))
    service.stalled_at_s, service.cpu_millis = service.now_s + delay_s, cpu_millis
    service.deploy(listen_after(48), 45)
    service.stalled_at_s = None
    assert service.run(10).name == state
    assert ("order: stop-first" in service.rollout.message) is (state == "ROLLED_BACK")
    assert len(service.tasks()) == 1


def test_an_old_task_that_crashes_once_its_successor_serves_rolls_nothing_back():
    """The new release may have migrated the schema."""
    service = PlainService(lambda _, age_s: {80} if age_s < 42 else None)
    assert service.deploy(listen_after(0), 10) is RolloutState.COMPLETED


def test_an_old_task_that_crashes_beside_its_successor_ends_the_update():
    """Two copies of a polling bot end each other."""
    service = PlainService(lambda _, age_s: {80} if age_s < 42 else None)
    state = service.deploy(listen_after(4), 15)
    assert state is RolloutState.ROLLED_BACK
    assert "order: stop-first" in service.rollout.message
    assert [task.service_revision for task in service.tasks()] == [1]
    assert service.server_counts[-1] == 1


def test_a_crash_after_the_monitor_period_fails_an_update_that_still_runs():
    """The first new task serves for 9 s, while the others are replaced."""
    service = PlainService(listen_after(0), 3)
    state = service.deploy(
        lambda task, age_s: listen_after(3)(task, age_s) if age_s < 12 else None, 30
    )
    assert state is RolloutState.ROLLED_BACK


@pytest.mark.parametrize(
    ("short_runs_s", "result"), [((), RolloutState.COMPLETED), ((12.0,), RolloutState.ROLLED_BACK)]
)
def test_after_the_monitor_period_only_a_crash_of_the_first_task_counts(short_runs_s, result):
    """Its host may reboot during a long update, or it may be a worker that exits on purpose."""
    service = PlainService(listen_after(0), 3)
    assert service.deploy(listen_after(3), 12) is RolloutState.RUNNING
    new = (service.states.get(t.task_id) for t in service.tasks() if t.service_revision == 2)
    first = min(filter(None, new), key=lambda state: state.started_unix_s)
    service.states[first.task_id] = replace(first, attempt=2, short_runs_s=short_runs_s)
    assert service.run(18) is result


@pytest.mark.parametrize("replicas", [1, 2])
def test_a_crash_after_a_release_that_never_started_returns_to_the_one_that_serves(replicas):
    """The release between them has waited for its migration."""
    service = PlainService(listen_after(1), replicas)
    before, plain = service.tasks(), service.spec
    job = replace(a_service("migrate"), mode=ServiceMode(ServiceModeKind.REPLICATED_JOB, 1))
    service.ask(replace(a_record(job.scaled(0)), stopped_replicas=1))
    service.spec = replace(
        plain, depends_on=(Dependency("migrate", DependencyCondition.COMPLETED),)
    )
    assert service.deploy(listen_after(1), 5) is RolloutState.RUNNING
    assert service.tasks() == before
    service.spec = plain
    assert service.deploy(lambda *_: None, 10) is RolloutState.ROLLED_BACK
    assert (service.tasks(), min(service.server_counts)) == (before, replicas)


def test_a_crash_with_a_volume_of_the_image_says_why_it_is_not_rolled_back():
    """The Compose file shows no volume."""
    service = PlainService(listen_after(1), node={"anonymous_volumes": {a_slot(1): 0.0}})
    assert service.deploy(lambda *_: None, 10) is RolloutState.PAUSED
    assert service.rollout.message.endswith("a VOLUME of its image")
