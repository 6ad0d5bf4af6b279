"""Plans the loss of some nodes: which tasks stop, and which of them start again elsewhere."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final

from dray.cluster.replication import WRITE_LEASE_S
from dray.data.databases import is_disposable
from dray.model import (
    GLOBAL_KINDS,
    JOB_KINDS,
    AttemptState,
    Health,
    NodeCondition,
    PullPolicy,
    ServiceKey,
    ServiceModeKind,
    ServiceRecord,
    SlotKey,
    VolumeLoss,
    has_data,
)
from dray.names import NodeId
from dray.scheduler.features.risks.core.facts import Facts
from dray.scheduler.features.risks.core.headroom import Headroom
from dray.scheduler.features.risks.core.rehearsal import Rehearsal, Steps
from dray.scheduler.features.volumes.core.health import explain_no_failover
from dray.scheduler.features.volumes.core.leases import find_lease_duration_s
from dray.scheduler.nodes.core.image_sources import can_copy_by_name
from dray.scheduler.planning.placement import PlacementRules, TaskGroup
from dray.scheduler.planning.placement.conditions import RESOURCE_SHORTAGE_REASONS
from dray.scheduler.planning.placement.needs import find_need
from dray.scheduler.planning.rebalance.shortages import find_missing_memory
from dray.scheduler.planning.reconcile import NodeObservation
from dray.scheduler.planning.reconcile.data.anonymous_pins import (
    find_pinned,
    list_awaited_nodes,
    list_database_pins,
)
from dray.scheduler.planning.reconcile.data.anonymous_volumes import (
    list_owned_volumes,
    list_service_mounts,
)
from dray.scheduler.planning.reconcile.data.copies import pin_volume_to_node
from dray.scheduler.planning.reconcile.data.project_groups import list_awaited_members
from dray.scheduler.planning.reconcile.data.volumes import (
    VOLUME_LOSS_GRACE_S,
    external_volume_pins,
    local_volume_pins,
    task_volume_keys,
)
from dray.scheduler.planning.reconcile.failover import PROJECT_WAIT_S
from dray.scheduler.planning.reconcile.inputs.planning_context import (
    SINGLETON_FAILOVER_WAIT_S,
    PlanningContext,
)
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.planning.replication.groups import VolumeGroup, list_groups
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.planning.replication.trial_placement import TrialPlacement
from dray.scheduler.planning.rollout import target_revision
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import DatabasePin

_PENDING_SLOTS_MAX: Final = 1_000  # of one service
_PHASES_MAX: Final = 6  # different failover delays that are planned one after another


class Baseline:
    """The state before any loss, indexed once for all of them.

    Attributes:
        domains: The groups of nodes whose loss is planned, by name.
        plain_groups: The services without data, a gang or a change in progress.
        settled: The state once the pending tasks have taken their capacity.
        serving: The nodes on which each slot serves, by service and slot number.
    """

    def __init__(
        self,
        context: PlanningContext,
        domains: Mapping[str, frozenset[NodeId]],
        rules: PlacementRules | None = None,
    ) -> None:
        """Keep the state; run `index_tasks` and set `facts` before planning a loss."""
        self.context, self.domains, self.snapshot = context, domains, context.snapshot
        self.facts = Facts()
        self.settled = context
        self._large_domains = [nodes for nodes in domains.values() if len(nodes) > 1]
        self.anonymous_data: dict[SlotKey, list[tuple[NodeId, str]]] = {}
        self.columns = ClusterViewBuilder(rules)
        self.trials = TrialPlacement(rules)
        self.plain_groups: dict[ServiceKey, TaskGroup] = {}
        self.volume_groups: list[VolumeGroup] = []
        self.serving: defaultdict[ServiceKey, dict[int, set[NodeId]]] = defaultdict(dict)
        self.tasks_by_node: defaultdict[NodeId, list[AssignedTask]] = defaultdict(list)
        self.pins_by_node: defaultdict[NodeId, list[VolumePin]] = defaultdict(list)
        self.image_users: defaultdict[tuple[str, str], set[NodeId]] = defaultdict(set)

    def index_tasks(self) -> Steps[None]:
        """Find the tasks that should run, and those that serve."""
        context, pending = self.context, Rehearsal(self.context, self.columns)
        for key in self.snapshot.services:
            record = self.get_target(key)
            image = record.local_image_names[0]
            if self._is_plain(key, record):
                need = find_need(self.snapshot, key, record.spec)
                self.plain_groups[key] = TaskGroup(
                    key, record.spec, (), record.spec.mode.replicas, need=need
                )
            for item in self.list_tasks(key):
                self.tasks_by_node[item.node_id].append(item)
                attempt = context.latest_attempt(item)
                is_asleep = attempt is not None and attempt.is_asleep
                if context.is_task_serving(item) or (is_asleep and self.is_ready(item.node_id)):
                    self.serving[key].setdefault(item.task.slot.slot, set()).add(item.node_id)
                    self.image_users[key.project, image].add(item.node_id)
            if record.spec.mode.kind is ServiceModeKind.REPLICATED:
                held = context.assigned_tasks.get(key, {})
                count = min(record.spec.mode.replicas, len(held) + _PENDING_SLOTS_MAX)
                vacant = (number for number in range(1, count + 1) if number not in held)
                slots = (SlotKey(key.project, key.service, number) for number in vacant)
                pending.missing.update(s for s in slots if s not in self.snapshot.job_verdicts)
            yield
        yield from pending.settle()
        self.settled = context if pending.evicted else pending.build_context()
        self.volume_groups = list_groups(self.snapshot)
        # With those that only read a volume, or rely on the cluster's default.
        self.failover_services = {
            key for group in self.volume_groups if group.loss_max_s for key in group.services
        }
        for pin in local_volume_pins(context, self.snapshot.volume_pins):
            self.pins_by_node[pin.node_id].append(pin)
        for node_id, node in context.observed.nodes.items():
            for slot, path in node.anonymous_data:
                if self._is_unpinned_data(node, slot, path):
                    self.anonymous_data.setdefault(slot, []).append((node_id, path))

    def find_share_in_use(self, slot: SlotKey) -> str:
        """Return the share for which a slot would wait for its lost node; empty: there is none."""
        if self.snapshot.services[slot.service_key].spec.dray.singleton:  # its lease ends the wait
            return ""
        items = self.context.assigned_tasks.get(slot.service_key, {}).get(slot.slot, ())
        return next(filter(None, map(self.context.find_share_in_use, items)), "")

    def _is_unpinned_data(self, node: NodeObservation, slot: SlotKey, path: str) -> bool:
        record = self.snapshot.services.get(slot.service_key)
        if record is None or find_pinned(self.snapshot, slot, path):
            return False
        has_database = (slot, path) in node.anonymous_databases
        return has_database or not is_disposable(record.spec.task.container, path)

    def _is_plain(self, key: ServiceKey, record: ServiceRecord) -> bool:
        project, context = self.snapshot.projects.get(key.project), self.context
        return (
            record.spec.mode.kind is ServiceModeKind.REPLICATED
            and not record.spec.awaits_outcome
            and not (has_data(record.spec.task.container) or (project and project.spec.gang))
            and not self.list_pins(SlotKey(key.project, key.service, 1))
            and not (list_owned_volumes(self.snapshot, key) or list_awaited_nodes(context, key))
            and not list_database_pins(context, key)
            and all(
                len(items) == 1 and context.matches_revision(items[0], record.revision)
                for items in context.assigned_tasks.get(key, {}).values()
            )
        )

    @cached_property
    def headroom(self) -> Headroom:
        """The free capacity."""
        return Headroom(self.columns.current_view(self.settled.snapshot, self.settled.observed))

    def outlives_any_loss(self, nodes: Set[NodeId]) -> bool:
        """Return whether one of these nodes is left, whichever domain is lost."""
        return len(nodes) > 1 and not any(nodes <= domain for domain in self._large_domains)

    def list_tasks(self, key: ServiceKey) -> Iterator[AssignedTask]:
        """Yield the tasks of a service that are neither stopped nor finished."""
        for items in self.context.assigned_tasks.get(key, {}).values():
            for item in items:
                if not (item.task.stop or self.context.has_reported_final_exit(item)):
                    yield item

    def get_target(self, key: ServiceKey) -> ServiceRecord:
        """Return the revision that a service's new tasks get."""
        newest = self.snapshot.services[key]
        revision = target_revision(newest, self.snapshot.rollouts.get(key))
        return self.snapshot.service_revision(key, revision) or newest

    def is_ready(self, node_id: NodeId) -> bool:
        """Return whether a node is connected and reachable."""
        node = self.context.node_observation(node_id)
        return node is not None and node.condition is NodeCondition.READY

    def is_serving_without(self, slot: SlotKey, lost: Set[NodeId]) -> bool:
        """Return whether a slot serves on another node than these."""
        nodes = self.serving[slot.service_key].get(slot.slot)
        return nodes is not None and not nodes <= lost

    def list_pins(self, slot: SlotKey) -> list[VolumePin]:
        """Return the pins of a slot's local data."""
        context, key = self.context, slot.service_key
        spec = self.get_target(key).spec
        if (
            not list_service_mounts(self.snapshot, key.project, spec)
            or spec.mode.kind in GLOBAL_KINDS
        ):
            return []
        own = local_volume_pins(context, task_volume_keys(context, key, spec, slot.slot))
        return [*own, *external_volume_pins(context, key, spec)]

    def find_lost_database(self, slot: SlotKey, lost: Set[NodeId]) -> DatabasePin | None:
        """Return the database without a volume pin that a slot would wait for, or None."""
        pin = list_database_pins(self.context, slot.service_key).get(slot.slot)
        return pin if pin and pin.node_id in lost else None


@dataclass(slots=True)
class Loss:
    """What follows from the loss of some nodes.

    Attributes:
        name: A node's name, or "zone NAME".
        no_leader: Why nothing is planned afterwards; empty: a leader remains.
        stopped: The slots whose tasks stop, also on other nodes.
        restarted: Those that run again.
        fenced: Those on other nodes that stop because a lease expires.
        exposed: Those on other nodes that may be preempted, depending on timing.
        without_image: Those that get a node which cannot get their image.
        failovers: The seconds of writes that each volume loses as it fails over.
        obstacles: Why replicated volumes do not fail over.
        shortfall: The millicores and bytes of memory of all tasks that fit nowhere.
        crowded_out: One of them that lacks resources.
        missing_memory: The bytes that nodes would lack for the measured peaks of their new tasks.
    """

    name: str
    nodes: frozenset[NodeId]
    no_leader: str
    rehearsal: Rehearsal
    stopped: set[SlotKey] = field(default_factory=set)
    restarted: set[SlotKey] = field(default_factory=set)
    fenced: set[SlotKey] = field(default_factory=set)
    exposed: set[SlotKey] = field(default_factory=set)
    without_image: set[SlotKey] = field(default_factory=set)
    failovers: dict[VolumeKey, float] = field(default_factory=dict)
    obstacles: dict[VolumeKey, str] = field(default_factory=dict)
    shortfall: tuple[int, int] = (0, 0)
    crowded_out: SlotKey | None = None
    missing_memory: dict[NodeId, int] = field(default_factory=dict)


def plan_loss(base: Baseline, name: str, nodes: frozenset[NodeId]) -> Steps[Loss]:
    """Return what the leader would do if these nodes lost power now, and stayed off."""
    rehearsal = Rehearsal(base.settled, base.columns)
    loss = Loss(name, nodes, base.facts.managers.explain_no_leader(nodes), rehearsal)
    for node_id in sorted(nodes):
        for slot in (item.task.slot for item in base.tasks_by_node[node_id]):
            if not base.is_serving_without(slot, nodes):
                loss.stopped.add(slot)
                if successor := _find_successor(base, slot, nodes):
                    rehearsal.placed[slot] = successor
                elif base.snapshot.services[slot.service_key].spec.mode.kind not in GLOBAL_KINDS:
                    rehearsal.missing.add(slot)
        yield
    if loss.no_leader:
        loss.fenced = set(_list_fenced_slots(base, nodes)) - loss.stopped
    elif not _restart_in_headroom(base, loss):
        yield from _plan_failover(base, loss)
    for slot, node_id in rehearsal.placed.items():
        if _can_get_image(base, slot.service_key, node_id, nodes):
            loss.restarted.add(slot)
        else:
            loss.without_image.add(slot)
    loss.missing_memory = _find_missing_memory(base, loss)
    unplaced = rehearsal.missing & rehearsal.refusals.keys()
    sizes = [base.get_target(slot.service_key).spec.task.reservations for slot in unplaced]
    loss.shortfall = sum(r.cpu_millis for r in sizes), sum(r.memory_bytes for r in sizes)
    for slot in unplaced:
        if any(c.reason in RESOURCE_SHORTAGE_REASONS for c in rehearsal.refusals[slot].refusals):
            loss.crowded_out = min(slot, loss.crowded_out or slot)
    if loss.crowded_out and rehearsal.evicted:
        loss.exposed = set(_list_exposed_slots(base, loss))
    loss.stopped = {
        slot
        for slot in loss.stopped | loss.fenced | loss.exposed | rehearsal.evicted
        if (record := base.snapshot.services.get(slot.service_key))
        and record.spec.mode.kind not in JOB_KINDS
    }
    return loss


def _find_missing_memory(base: Baseline, loss: Loss) -> dict[NodeId, int]:
    added: Counter[NodeId] = Counter()
    for slot, node_id in loss.rehearsal.placed.items() if base.snapshot.usage else ():
        key = slot.service_key
        if all(
            item.node_id != node_id
            for item in base.context.assigned_tasks.get(key, {}).get(slot.slot, ())
        ):
            added[node_id] += find_need(base.snapshot, key, base.get_target(key).spec).peak_bytes
    return find_missing_memory(base.headroom.view, added) if added else {}


def _list_exposed_slots(base: Baseline, loss: Loss) -> Iterator[SlotKey]:
    """Yield the neighbours of a preemption's victims, if a node has several victims.

    These exit one by one. Another task may take the first one's capacity, so that more are evicted.
    """
    evicted, services = loss.rehearsal.evicted, base.snapshot.services
    options = (services[slot.service_key].spec.dray for slot in loss.stopped)
    priority = max((item.priority for item in options if item.preempt), default=0)
    projects = {slot.project for slot in evicted}
    victims = Counter(n for s in evicted for n in base.serving[s.service_key].get(s.slot, ()))
    for node_id in (node_id for node_id, count in victims.items() if count > 1):
        for slot in (item.task.slot for item in base.tasks_by_node[node_id]):
            is_lower = services[slot.service_key].spec.dray.priority < priority
            if is_lower and slot.project in projects and slot not in evicted | loss.stopped:
                yield slot


def _find_successor(base: Baseline, slot: SlotKey, lost: Set[NodeId]) -> NodeId | None:
    """Return another node on which a task of the slot is starting, and has not failed."""
    for item in base.context.assigned_tasks[slot.service_key][slot.slot]:
        if item.node_id not in lost and not item.task.stop and base.is_ready(item.node_id):
            report = base.context.latest_attempt(item)
            if report is None or not (
                report.restarts
                or report.state is AttemptState.FAILED
                or report.health is Health.UNHEALTHY
            ):
                return item.node_id
    return None


def _restart_in_headroom(base: Baseline, loss: Loss) -> bool:
    """Restart the lost tasks without planning, if each certainly fits or waits for its data."""
    groups: dict[ServiceKey, TaskGroup] = {}
    movable = []
    for slot in loss.rehearsal.missing:
        key = slot.service_key
        if group := groups.get(key) or base.plain_groups.get(key):
            groups[key] = group
            movable.append(slot)
            continue
        if base.find_lost_database(slot, loss.nodes):
            continue
        options = base.snapshot.services[key].spec.dray
        may_move = options.volume_loss is VolumeLoss.ACCEPT or key in base.failover_services
        if may_move or not any(pin.node_id in loss.nodes for pin in base.list_pins(slot)):
            return False
    if not all(_can_get_image(base, key, None, loss.nodes) for key in groups):
        return False
    if groups and not base.headroom.fits_all(groups.values(), len(movable), loss.nodes):
        return False
    loss.restarted.update(movable)
    return True


def _plan_failover(base: Baseline, loss: Loss) -> Steps[None]:
    """Plan at each time at which a service fails over: the earlier ones get the free capacity."""
    rehearsal, delays_s = loss.rehearsal, set[float]()
    zone = _find_lost_zone(base, loss.nodes)
    for key in {slot.service_key for slot in rehearsal.missing}:
        options = base.snapshot.services[key].spec.dray
        delay_s = base.snapshot.cluster.choose_failover_delay_s(
            options.failover_delay_s, is_zone_cut_off=bool(zone)
        )
        delays_s.add(SINGLETON_FAILOVER_WAIT_S if options.singleton else delay_s)
        if any(list_awaited_members(base.snapshot, key, node_id) for node_id in loss.nodes):
            delays_s.add(delay_s + PROJECT_WAIT_S)
        if options.volume_loss is VolumeLoss.ACCEPT:
            delays_s.add(delay_s + VOLUME_LOSS_GRACE_S)
        elif key in base.failover_services:
            delays_s.add(max(delay_s, WRITE_LEASE_S))
    groups = [g for g in base.volume_groups if g.node_id in loss.nodes and g.loss_max_s]
    for delay_s in sorted(delays_s)[-_PHASES_MAX:]:
        has_expired = delay_s >= SINGLETON_FAILOVER_WAIT_S
        rehearsal.switch_off(loss.nodes, delay_s + 0.001, zone, has_lease_expired=has_expired)
        while groups and delay_s >= WRITE_LEASE_S:
            _promote_replica(base, loss, groups.pop())
            yield
        yield from rehearsal.settle()


def _find_lost_zone(base: Baseline, lost: Set[NodeId]) -> str:
    """Return the zone of several nodes that has none left, and so gets the zone delay; or ""."""
    zone = base.snapshot.nodes[min(lost)].zone
    nodes = [key for key, record in base.snapshot.nodes.items() if zone and record.zone == zone]
    is_lost = len(nodes) > 1 and all(key in lost or base.context.is_down(key) for key in nodes)
    return zone if is_lost else ""


def _promote_replica(base: Baseline, loss: Loss, group: VolumeGroup) -> None:
    """Fail a group of replicated volumes over, or note why that would not happen."""
    rehearsal, ages_s = loss.rehearsal, base.facts.replica_ages_s.get(group.key, {})
    rehearsal.apply_steps()
    view = ReplicationView(
        rehearsal.snapshot, rehearsal.observed, base.context.wall_unix_s, base.trials
    )
    keys = [volume.key for volume in group.volumes]
    obstacle = base.facts.failover_obstacles.get(group.key)
    if obstacle := obstacle or explain_no_failover(view, group, ages_s):
        loss.obstacles.update(dict.fromkeys(keys, obstacle))
        return
    age_s, holder = min(
        (s, n)
        for n, s in ages_s.items()
        if not view.explain_unsuitable(group, n, with_sidecars=False)
    )
    loss.failovers.update(dict.fromkeys(keys, age_s + find_lease_duration_s(group)))
    rehearsal.store_pins(
        [pin_volume_to_node(view.snapshot, k, holder, view.now_unix_s, is_made=True) for k in keys]
    )


def _list_fenced_slots(base: Baseline, lost: Set[NodeId]) -> Iterator[SlotKey]:
    """Yield the singletons, and the writers whose lost witnesses no leader replaces."""
    keys = {key for key, record in base.snapshot.services.items() if record.spec.dray.singleton}
    for group in base.volume_groups:
        for lease in group.volumes[0].state.leases:
            if sum(n not in lost and base.is_ready(n) for n in lease.witnesses) < lease.quorum:
                keys.update(group.running_services)
    return (item.task.slot for key in keys for item in base.list_tasks(key))


def _can_get_image(
    base: Baseline, key: ServiceKey, node_id: NodeId | None, lost: Set[NodeId]
) -> bool:
    """Return whether a node (None: any) has a service's image, or can pull or copy it."""
    if not base.facts.images:
        return True
    record = base.get_target(key)
    name = record.local_image_names[0]
    copies = base.facts.images.get(name)
    if copies is None or node_id in copies.holders:
        return True
    if record.spec.pinned_image.pull_policy is PullPolicy.NEVER:
        return False
    if not base.image_users[key.project, name] | copies.spares <= lost:
        return True
    return not copies.holders <= lost and can_copy_by_name(base.snapshot, record)
