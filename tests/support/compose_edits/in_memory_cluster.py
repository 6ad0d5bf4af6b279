"""A cluster without sockets and clocks that carries projects out by the product's own decisions.

Loader, drafts of the users' API, the leader's rounds, a node's share, its plan of volumes, requests
of containers and published facts are the product's. Only engines are made up here: they take what
they are told, and a volume that is there stays as it was made.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from dray.model import (
    AttemptReport,
    AttemptState,
    ClusterRecord,
    ContainerSpec,
    ContentKind,
    NodeCondition,
    ProjectSpec,
    PublishedPort,
    ServiceFacts,
    ServiceKey,
    StoreRevision,
    TaskAssignment,
)
from dray.names import NodeId, RequestId, TaskId
from dray.node.agent.core.assignment import AssignedTasks
from dray.node.agent.core.container_request import (
    AttemptSpec,
    build_container_request,
    build_placeholder_values,
    expand_placeholders,
    list_file_requests,
    resolve_non_cluster_network,
)
from dray.node.agent.core.published_endpoints import build_service_facts
from dray.node.agent.core.task import TaskState
from dray.node.network.core.table.isolation import TaskFirewallInfo, build_task_firewall_info
from dray.node.runtime.core.volumes import plan_volumes
from dray.node.runtime.interface import ContainerNetwork, Refused, VolumeRequest
from dray.scheduler.commands.core import projects as writes
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.commands.core.rules.contents import plan_contents
from dray.scheduler.nodes.core.assignment_push import build_assignment_push
from dray.scheduler.planning.reasons import Reason
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState, TaskIndex
from dray.scheduler.planning.round.events import pending_reasons_and_events
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.planning.round.plan import plan_round
from dray.scheduler.planning.round.transactions import step_batches, verdict_batches
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.records import ContentRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.tables import StoreTables, decode_change
from dray.scheduler.store.interface import Committed, Operation, Put, Txn
from tests.support.builders import CLUSTER_ID, EPOCH, CountingIds, a_node, an_id, an_info, node_id
from tests.support.fakes.store import MemoryData

__all__ = ["Cluster", "Container"]

NODES: Final = 3
ROUND_S: Final = 2.0
ROUNDS_MAX: Final = 150


@dataclass(frozen=True, slots=True)
class Container:
    """What an engine runs for a task.

    Attributes:
        node_id: Where.
        task: The task.
        spec: What it was told, with the mounts as they were asked for.
        volumes: What its named volumes were made with, by target.
        files: Its configs and secrets, by target.
        network: How it is filtered; None: it is on no network of the cluster.
        ports: Ports of its node that it holds.
    """

    node_id: NodeId
    task: TaskAssignment
    spec: ContainerSpec
    volumes: Mapping[str, VolumeRequest]
    files: Mapping[str, bytes]
    network: TaskFirewallInfo | None
    ports: tuple[PublishedPort, ...]


@dataclass(slots=True)
class _Node:
    """One machine: its volumes by name, its containers, and what it was last told."""

    node_id: NodeId
    volumes: dict[str, VolumeRequest] = field(default_factory=dict)
    containers: dict[TaskId, Container] = field(default_factory=dict)
    share: AssignedTasks | None = None


class Cluster:
    """Some nodes, a store, and a leader."""

    def __init__(self) -> None:
        """Make a cluster that runs nothing."""
        self.now_unix_s = 1_000_000.0
        self._data = MemoryData(lambda: self.now_unix_s)
        self._view = StoreTables()
        self._seen = StoreRevision(0)
        self._fleet = ClusterViewBuilder()
        self._index = TaskIndex()
        self._ids = CountingIds()
        self._calls = 0
        self._attempts: dict[TaskId, AttemptReport] = {}
        self._notes: dict[str, tuple[Reason, ...]] = {}
        self._pending = {}
        numbers = range(1, NODES + 1)
        self._nodes = {node_id(number): _Node(node_id(number)) for number in numbers}
        records = [a_node(each, labels={"zone": "a" if each < NODES else "b"}) for each in numbers]
        puts = [Put(keys.node_key(each.node_id), encode(each)) for each in records]
        self._commit((), (Put(keys.CLUSTER_KEY, encode(ClusterRecord(CLUSTER_ID))), *puts))

    # ---- what users do and see

    def apply(self, spec: ProjectSpec) -> bool:
        """Ask for a project as `dray up --remove-orphans` does; return whether anything changes.

        Raises:
            DrayError: It is refused, and nothing has changed.
        """
        snapshot = self.snapshot()
        record = snapshot.projects.get(spec.name)
        known = {
            (ref.kind, ref.key): self._content(spec.name, ref.kind, ref.key, ref.digest)
            for ref in (record.contents if record else ())
        }
        contents = plan_contents(
            spec, {}, known, now_unix_s=self.now_unix_s, random_bytes=lambda size: b"s" * size
        )
        wanted = writes.ApplyRequest(spec, contents.refs, remove_absent_services=True)
        self._calls += 1
        in_use = self._in_use
        call = WriteContext(RequestId(an_id(self._calls)), self.now_unix_s, revisions_in_use=in_use)
        for put in contents.puts:
            self._commit((), (put,))
        draft = writes.apply_project(self.snapshot(), wanted, call)
        if draft.operations:
            self._commit(draft.compares, draft.operations)
        return bool(draft.operations)

    def settle(self, project: str) -> str:
        """Let the cluster work until users are told that it has converged; return what is amiss."""
        for _ in range(ROUNDS_MAX):
            self._round()
            if not (amiss := self._amiss(project)):
                return ""
        return amiss

    def snapshot(self) -> Snapshot:
        """Return what is stored."""
        return self._view.snapshot(self._seen)

    def containers(self, service: ServiceKey) -> list[Container]:
        """Return the containers of a service that run."""
        every = (each for node in self._nodes.values() for each in node.containers.values())
        return [each for each in every if each.task.slot.service_key == service]

    def volumes(self) -> set[str]:
        """Return the names of the volumes that nodes have."""
        return {name for node in self._nodes.values() for name in node.volumes}

    def nodes_without(self, zone: str) -> list[NodeId]:
        """Return the nodes that are not in a zone."""
        nodes = self.snapshot().nodes.values()
        return [each.node_id for each in nodes if dict(each.labels)["zone"] != zone]

    def facts(self, service: ServiceKey) -> list[ServiceFacts]:
        """Return what nodes publish of a service."""
        found = []
        for node in self._nodes.values():
            if node.share is None:
                continue
            states = [
                TaskState(each.task.task_id, each.task.slot, state=AttemptState.RUNNING,
                          container_id="c", address="10.192.0.9")
                for each in node.containers.values()
            ]  # fmt: skip
            published = build_service_facts(node.share, states, "192.0.2.1")
            found += [published[service]] if service in published else []
        return found

    # ---- inside

    def _in_use(self, key: ServiceKey) -> set[int]:
        self._index.update(self.snapshot())
        return {held.task.service_revision for held in self._index.tasks_of_service(key)}

    def _content(self, project: str, kind: ContentKind, key: str, digest: bytes) -> ContentRecord:
        item = self._data.item(keys.content_key(project, kind, key, digest))
        assert item is not None, f"{kind.name} {key} is lost"
        return decode_as(item, ContentRecord)

    def _commit(self, compares: tuple[object, ...], operations: tuple[Operation, ...]) -> None:
        outcome = self._data.commit(Txn(compares, operations))  # type: ignore[arg-type]
        assert isinstance(outcome, Committed), outcome
        for changes in self._data.changes_after(self._seen):
            found = [decode_change(each) for each in changes.changes]
            self._view.apply(each for each in found if each is not None)
        self._seen = StoreRevision(self._data.revision)

    def _observed(self) -> ObservedState:
        nodes = {
            each.node_id: NodeObservation(
                NodeCondition.READY,
                0.0,
                replace(an_info(number), node_id=each.node_id),
                has_reported_all_attempts=True,
                volumes=frozenset(each.volumes),
                has_reported_all_volumes=True,
            )
            for number, each in enumerate(self._nodes.values(), 1)
        }
        return ObservedState(nodes, dict(self._attempts))

    def _round(self) -> None:
        """Plan, commit, and let the nodes do what they are told."""
        snapshot, observed = self.snapshot(), self._observed()
        planned = plan_round(
            snapshot, observed, self._fleet,
            epoch=EPOCH, now_unix_s=self.now_unix_s, ids=self._ids,
        )  # fmt: skip
        self._notes = {note.subject: (note.reason,) for note in planned.plan.notes}
        self._pending, _ = pending_reasons_and_events(planned, {})
        batches = [*verdict_batches(snapshot, planned.plan.verdicts)]
        batches += step_batches(snapshot, planned.steps, EPOCH)
        for batch in batches:
            self._commit((), batch.operations)
        for node in self._nodes.values():
            self._obey(node)
        self.now_unix_s += ROUND_S

    def _obey(self, node: _Node) -> None:
        told = build_assignment_push(self.snapshot(), node.node_id)
        if told is None:
            return
        share = node.share = AssignedTasks(
            told.assignment, {each.project: each for each in told.projects}
        )
        for task_id in [each for each in node.containers if each not in share.tasks]:
            del node.containers[task_id]
        for task in share.assignment.tasks:
            if task.stop:
                node.containers.pop(task.task_id, None)
                self._report(task, AttemptState.STOPPED)
            elif task.task_id not in self._attempts:
                made = self._run(node, share, task)
                if isinstance(made, str):
                    self._report(task, AttemptState.REJECTED, made)
                else:
                    node.containers[task.task_id] = made
                    self._report(task, AttemptState.RUNNING)

    def _report(self, task: TaskAssignment, state: AttemptState, reason: str = "") -> None:
        known = self._attempts.get(task.task_id)
        if known is None or known.state is not state:
            report = AttemptReport(task.task_id, 1, state, reason=reason,
                                   since_unix_s=self.now_unix_s,
                                   started_unix_s=self.now_unix_s)  # fmt: skip
            self._attempts[task.task_id] = report

    def _run(self, node: _Node, share: AssignedTasks, task: TaskAssignment) -> Container | str:
        """Return the container of a task, or why there is none."""
        entry, parts = share.get_spec_entry(task), share.get_project_parts(task.slot.project)
        given = AttemptSpec(CLUSTER_ID, node.node_id, task, entry, parts, 1)
        work = expand_placeholders(given, build_placeholder_values(given, "linux/amd64"))
        if isinstance(work, Refused):
            return work.message
        entry, parts = work.spec_entry, work.project_parts
        plan = plan_volumes(entry.template.container.mounts, parts, CLUSTER_ID)
        if isinstance(plan, Refused):
            return plan.message
        if missing := [name for name in plan.required_names if name not in node.volumes]:
            return f"volume {missing[0]} is not on this node"
        for request in plan.to_create:
            node.volumes.setdefault(request.name, request)
        wanted = list_file_requests(work)
        if isinstance(wanted, Refused):
            return wanted.message
        network = resolve_non_cluster_network(work, {}) or ContainerNetwork(
            "dray", ipv4_address="10.192.0.9"
        )
        made = build_container_request(work, network, mounts=plan.mounts, shared={})
        files = {
            each.mount.target: self._content(
                parts.project, each.content.kind, each.content.key, each.content.digest
            ).content
            for each in wanted
        }
        volumes = {
            mount.target: node.volumes[mount.source]
            for mount in made.spec.mounts
            if mount.source in node.volumes
        }
        spec = replace(made.spec, mounts=entry.template.container.mounts)
        is_own = resolve_non_cluster_network(work, {}) is not None
        local = None if is_own else build_task_firewall_info("10.192.0.9", entry.template, parts)
        return Container(node.node_id, task, spec, volumes, files, local, entry.ports)

    def _amiss(self, project: str) -> str:
        """Return why users are not told yet that all services have converged; empty: they are."""
        snapshot = self.snapshot()
        self._index.update(snapshot)
        memory = LeaderState(
            self._observed(), pending_reasons=self._pending, planning_notes=self._notes
        )
        state = ClusterState(snapshot, self._index, memory, self.now_unix_s)
        for key, record in sorted(snapshot.services.items()):
            if key.project != project:
                continue
            service = state.service_view(record)
            if not service.is_converged:
                told = [f"{name}: {note}" for name, note in (self._notes | self._pending).items()]
                return f"{key.service}: {'; '.join([*service.problems, *told]) or 'unknown'}"
        held = [key for key in self._index if key not in snapshot.services]
        return f"{held[0].service} is still there" if held else ""
