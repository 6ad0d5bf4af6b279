"""Builds a leader's state with any combination of common faults, each on its own site or node."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from dray.model import (
    AttemptReport,
    AttemptState,
    Availability,
    Dependency,
    Fault,
    FaultKind,
    NodeCondition,
    NodeUsage,
    ProjectSpec,
    RevisionOutcome,
    TaskUsage,
)
from dray.scheduler.features.alerts.loop import list_symptoms
from dray.scheduler.planning import reasons
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState, TaskIndex
from dray.scheduler.server import FEATURES
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.diagnosis import diagnose
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.store.core.records import ProjectRecord, RolloutVerdict
from dray.views import EtcdStatus, GetStatusResponse, ObjectChange, RolloutState
from tests.support.builders import (
    GIB,
    a_key,
    a_node,
    a_port,
    a_record,
    a_service,
    a_slot,
    a_snapshot,
    a_task,
    an_info,
    node_id,
)
from tests.support.tui.fake_cluster import HEADER, NOW_S

# The node of each project's `web`. Nodes 1 to 3 are managers; 2, 3 and 9 run nothing.
NODE_BY_PROJECT = {
    "shop": 1,
    "blog": 1,
    "crm": 1,
    "docs": 1,
    "api": 1,
    "mail": 1,
    "wiki": 4,
    "chat": 5,
    "search": 6,
    "git": 7,
}
PORT_BY_PROJECT = {project: 8001 + index for index, project in enumerate(NODE_BY_PROJECT)}


class FaultyCluster:
    """Ten sites on nine nodes. Each method named in `FAULTS` breaks something."""

    def __init__(self):
        """Start without a fault."""
        self.nodes = {
            n: NodeObservation(NodeCondition.READY, 0.0, an_info(n)) for n in range(1, 10)
        }
        self.records = {n: a_node(n, is_manager=n <= 3) for n in self.nodes}
        self.etcd = [EtcdStatus(f"{an_info(n).advertise_address}:7404", True) for n in (1, 2, 3)]
        self.services, self.tasks, self.reports = {}, {}, {}
        self.revisions, self.rollouts, self.pending, self.usage = {}, {}, {}, {}
        self.silent = frozenset()
        for project, number in NODE_BY_PROJECT.items():
            spec = a_service(ports=(a_port(80, PORT_BY_PROJECT[project]),))
            needs = (Dependency("db"),) if project == "blog" else ()
            self._run(project, replace(spec, depends_on=needs), number)
        self._run("blog", a_service("db"), 1)

    def _run(self, project, spec, number):
        key = a_key(spec.name, project)
        task = a_task(len(self.tasks) + 1, a_slot(1, spec.name, project))
        self.services[key] = replace(a_record(spec, project=project), created_unix_s=NOW_S - 3_000)
        self.tasks[key] = (number, task)
        self.reports[key] = AttemptReport(
            task.task_id, 1, AttemptState.RUNNING, started_unix_s=NOW_S - 900
        )

    def _crash(self, key, exit_code=1, reason="it failed with exit code 1: no such table"):
        self.reports[key] = replace(
            self.reports[key],
            state=AttemptState.FAILED,
            exit_code=exit_code,
            reason=reason,
            attempt=4,
            restarts_total=4,
            short_runs_s=(1.0,) * 3,
            next_attempt_unix_s=NOW_S + 5,
        )

    def _add_fault(self, number, kind, message, **fields):
        faults = (*self.nodes[number].faults, Fault(kind, NOW_S - 99, message, **fields))
        self.nodes[number] = replace(self.nodes[number], faults=faults)

    def _set_condition(self, number, condition):
        # A day before the deployments, so that a spare node cannot have been theirs.
        self.nodes[number] = replace(
            self.nodes[number], condition=condition, condition_since_unix_s=NOW_S - 86_400
        )

    def lose_spare_node(self):
        """It ran nothing."""
        self._set_condition(9, NodeCondition.DOWN)

    def switch_off_drained_node(self):
        """That is what a drain is for."""
        self.records[8] = replace(self.records[8], availability=Availability.DRAIN)
        self._set_condition(8, NodeCondition.DOWN)

    def lose_manager(self):
        """Its etcd server goes with it."""
        self._set_condition(3, NodeCondition.DOWN)
        self.etcd[2] = replace(self.etcd[2], is_healthy=False)

    def lose_site_node(self):
        """Its task has not been replaced."""
        self._set_condition(4, NodeCondition.DOWN)

    def fill_disk(self):
        """Nothing runs on that node."""
        self._add_fault(2, FaultKind.DISK_FULL, "90 MiB are free")

    def stop_docker(self):
        """Its container may still run."""
        self._add_fault(7, FaultKind.DOCKER_AWAY, "the engine refuses connections")

    def change_worker_address(self):
        """It still reaches the leader, and the others report that they do not reach it."""
        self._set_condition(5, NodeCondition.ISOLATED)
        address, self.silent = an_info(5).advertise_address, frozenset({node_id(5)})
        self._add_fault(5, FaultKind.NETWORK_BROKEN, f"no interface has {address}; no tunnel")
        for number in (1, 2, 6):
            self._add_fault(number, FaultKind.ONE_WAY_LINK, "n5 does not respond to probes")
            self._add_fault(number, FaultKind.NETWORK_BROKEN, "no tunnel", silent_peers=(address,))

    def crash_site(self):
        """Its only container."""
        self._crash(a_key("web", "shop"))

    def crash_database(self):
        """The site that depends on it still runs."""
        self._crash(a_key("db", "blog"))

    def exhaust_memory(self):
        """The kernel keeps killing the site's container."""
        usage = NodeUsage(
            memory_bytes=8 * GIB,
            memory_total_bytes=8 * GIB,
            memory_fault="the kernel has killed a task",
            memory_missing_bytes=GIB,
        )
        self.nodes[6] = replace(self.nodes[6], usage=usage)
        self._crash(a_key("web", "search"), 137, "it was killed for lack of memory")

    def leave_no_capacity(self):
        """The site fits on no node."""
        key = a_key("web", "crm")
        del self.tasks[key], self.reports[key]
        self.pending[a_slot(1, "web", "crm")] = reasons.NoSuitableNode("9 nodes lack memory")

    def delay_restart(self):
        """A site that has served waits for its image."""
        key = a_key("web", "docs")
        self.reports[key] = replace(self.reports[key], state=AttemptState.PULLING)

    def listen_on_wrong_port(self):
        """The container runs."""
        identifier = self.reports[a_key("web", "api")].task_id
        usage = TaskUsage(identifier, listening_ports=(8000,), has_listening_ports=True)
        self.usage[identifier] = usage

    def roll_back_update(self):
        """The old release serves."""
        key = a_key("web", "mail")
        self.revisions[key, 1] = replace(self.services[key], outcome=RevisionOutcome.SERVED)
        self.services[key] = replace(self.services[key], revision=2)
        self.rollouts[key] = RolloutVerdict(
            key, RolloutState.ROLLED_BACK, 1, 2, message="it failed"
        )

    def build_state(self):
        """Return what the leader knows."""
        tasks = {n: [task for on, task in self.tasks.values() if on == n] for n in self.nodes}
        snapshot = replace(
            a_snapshot(self.services.values(), tasks, nodes=self.records.values()),
            projects={name: ProjectRecord(ProjectSpec(name)) for name in NODE_BY_PROJECT},
            revisions=self.revisions,
            rollouts=self.rollouts,
        )
        observed = ObservedState(
            {node_id(number): node for number, node in self.nodes.items()},
            {report.task_id: report for report in self.reports.values()},
        )
        memory = LeaderState(
            observed, self.usage, pending_reasons=self.pending, silent_nodes=self.silent
        )
        return ClusterState(snapshot, TaskIndex(snapshot), memory, NOW_S)

    def observe(self):
        """Return the status with its diagnosis, and the objects that the dashboards watch."""
        state = self.build_state()
        status = GetStatusResponse(
            HEADER,
            etcd=tuple(self.etcd),
            nodes=state.condition_counts(),
            slots=state.slot_counts(),
            diagnosis=diagnose(state, list_symptoms(FEATURES, state, self.etcd), ()),
        )
        return status, [
            *(ObjectChange(project=state.project_view(name)) for name in NODE_BY_PROJECT),
            *(ObjectChange(service=state.service_view(item)) for item in self.services.values()),
            *(ObjectChange(task=task) for key in self.services for task in state.tasks_of(key)),
            *(ObjectChange(node=state.node_view(record)) for record in self.records.values()),
        ]


class KnownFault(NamedTuple):
    """How to cause a fault, the subject of its one problem, and the project whose site it harms."""

    cause: Callable[[FaultyCluster], None]
    subject: str = ""
    down: str = ""
    affected: str = ""


FAULTS = (
    KnownFault(FaultyCluster.lose_spare_node, "n9"),
    KnownFault(FaultyCluster.switch_off_drained_node),
    KnownFault(FaultyCluster.lose_manager, "n3"),
    KnownFault(FaultyCluster.fill_disk, "n2"),
    KnownFault(FaultyCluster.roll_back_update, "mail/web"),
    KnownFault(FaultyCluster.stop_docker, "n7", affected="git"),
    KnownFault(FaultyCluster.change_worker_address, "n5", affected="chat"),
    KnownFault(FaultyCluster.crash_database, "blog/db", affected="blog"),
    KnownFault(FaultyCluster.lose_site_node, "n4", down="wiki"),
    KnownFault(FaultyCluster.crash_site, "shop/web", down="shop"),
    KnownFault(FaultyCluster.exhaust_memory, "n6", down="search"),
    KnownFault(FaultyCluster.leave_no_capacity, "crm/web", down="crm"),
    KnownFault(FaultyCluster.delay_restart, "docs/web", down="docs"),
    KnownFault(FaultyCluster.listen_on_wrong_port, "api/web", down="api"),
)
