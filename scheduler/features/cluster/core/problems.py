"""Finds what is wrong with nodes, etcd and the leader's own work."""

from __future__ import annotations

import hashlib
import math
import shlex
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.node_messages import DamagedObject
from dray.cluster.problem_kinds import ProblemKind
from dray.cluster.quorum_loss import describe_lost_quorum, is_quorum_lost
from dray.model import Availability, Fault, FaultKind, NodeCondition
from dray.scheduler.features.cluster.core.links import BrokenLinks, describe_link_fault
from dray.scheduler.planning.reconcile import NodeObservation
from dray.scheduler.planning.reconcile.damage import describe_corrupt_record
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.node_groups import OVERLOAD_TOPIC
from dray.scheduler.state.core.symptoms import Symptom, suggest
from dray.scheduler.state.core.warnings import describe_condition
from dray.views import EtcdStatus, NextAction, Node, Problem

DOWN_GRACE_S: Final = 30.0
ZONE_GRACE_S: Final = 5.0  # its nodes go down one after another, having been silent for 30 s
DISCONNECTED_GRACE_S: Final = 120.0  # its containers run, or it reboots
FAULT_GRACE_S: Final = 60.0
OVERLOAD_GRACE_S: Final = 600.0
DISK_USED_FRACTION_MAX: Final = 0.9
_DISK_FAULTS: Final = frozenset({FaultKind.DISK_FULL, FaultKind.INODES_LOW})
_PRUNE_COMMAND: Final = "dray system df, then dray system prune"
_FREE_SPACE: Final = (
    suggest("dray system df", "see what takes the space"),
    suggest("dray system prune --all", "remove unused images"),
)


def list_node_symptoms(state: ClusterState) -> Iterator[Symptom]:
    """Yield the symptoms of all nodes. A drained node may be switched off."""
    observed = state.leader_state.observed.nodes if state.leader_state else {}
    names_by_zone: dict[str, list[str]] = {}
    links = BrokenLinks(state)
    for record in state.snapshot.nodes.values():
        node, name = state.node_view(record), record.name
        if node.condition is NodeCondition.READY:
            yield from _list_fault_symptoms(node, observed.get(record.node_id), links)
        elif record.node_id in observed and (gap := observed[record.node_id].version_gap):
            yield Symptom("node-down", 0.0, _describe_refusal(name, gap), absent_nodes=(name,))
        elif record.availability is Availability.DRAIN and not _was_lost_with_data(state, node):
            problem = _describe_drained_absence(node)
            yield Symptom("drained node", math.inf, problem, is_warning=True)
        elif record.node_id in observed and (zone := observed[record.node_id].cut_off_zone):
            names_by_zone.setdefault(zone, []).append(name)
        else:
            is_host_up = record.node_id in observed and bool(observed[record.node_id].is_host_up)
            is_host_lost = node.condition is NodeCondition.DOWN and not is_host_up
            problem = _describe_absence(node, is_host_up=is_host_up)
            symptom = Symptom(
                "node-down",
                DISCONNECTED_GRACE_S,
                problem,
                absent_nodes=(name,),
                is_host_lost=is_host_lost,
            )
            is_unjudged = node.condition is NodeCondition.UNKNOWN
            upgrade = state.snapshot.upgrade
            is_upgrading = upgrade is not None and upgrade.is_running
            is_expected = is_unjudged or (is_upgrading and node.condition is not NodeCondition.DOWN)
            # The longer timer also runs while it changes condition.
            activity = problem.headline if is_expected else ""
            yield replace(symptom, activity=activity, is_unknown=is_expected)
            if (down_s := _find_earlier_downtime_s(state, node)) is not None:
                yield replace(symptom, grace_s=DOWN_GRACE_S, earlier_s=down_s)
    for zone, names in sorted(names_by_zone.items()):
        yield Symptom(
            "zone-down", ZONE_GRACE_S, _describe_zone_outage(zone, names), absent_nodes=tuple(names)
        )


def _was_lost_with_data(state: ClusterState, node: Node) -> bool:
    """Return whether a node is down with replicated data, or with writes that only it has."""
    if node.condition is not NodeCondition.DOWN:
        return False
    for pin in state.snapshot.volume_pins.values():
        if pin.replication is None or not pin.replication.is_pooled or pin.is_removed:
            continue
        losses = (loss for loss in pin.replication.lost_writes if not loss.kept_volume)
        has_lost_writes = any(loss.node_name == node.record.name for loss in losses)
        if has_lost_writes or pin.node_id == node.record.node_id:
            return True
    return False


def _describe_drained_absence(node: Node) -> Problem:
    name = node.record.name
    action = suggest(f"dray node activate {name}", "once it is back")
    headline = f"drained node {name} is {node.condition.name.lower()}"
    if node.condition in (NodeCondition.AGENT_DOWN, NodeCondition.UNKNOWN):
        headline = f"drained node {name} is not connected"
    problem = Problem(ProblemKind.NODE_DOWN, name, "", "", name, headline, action.command)
    return replace(problem, headline=headline, actions=(action,))


def _describe_refusal(name: str, version_gap: str) -> Problem:
    headline = f"node {name} is refused by the leader"
    problem = Problem(ProblemKind.NODE_DOWN, name, "", "", name, f"{headline}: {version_gap}")
    return replace(problem, headline=headline, cause=version_gap)


def _describe_absence(node: Node, *, is_host_up: bool) -> Problem:
    name, headline = node.record.name, describe_condition(node.record.name, node.condition)
    remove = suggest(f"dray node rm {name}", "only if the host is gone for good")
    actions: tuple[NextAction, ...]
    if node.condition is NodeCondition.DOWN and is_host_up:
        headline = f"dray on {name} is down, but its host responds"
        actions = (suggest("dray node doctor", f"on {name}; then start dray"),)
    elif node.condition is NodeCondition.DOWN:
        actions = (
            suggest(f"dray ps --node {name}", "see what ran there; then check the host"),
            remove,
        )
    else:
        actions = (suggest("dray node doctor", f"on {name}: check its daemon and network"),)
        if node.info is not None:
            purpose = f"on {name}, if its address is no longer {node.info.advertise_address}"
            actions += (suggest("dray readdress", purpose),)
    cause = node.condition_reason
    if node.condition is NodeCondition.DOWN and is_host_up:
        cause = "its daemon has stopped or hangs; its containers may still run and serve"
    elif node.condition is NodeCondition.ISOLATED:  # it still reports, and may know why
        broken = (fault for fault in node.faults if fault.kind is FaultKind.NETWORK_BROKEN)
        cause = next((fault.message.partition("; ")[0] for fault in broken), cause)
    elif node.condition is NodeCondition.UNKNOWN:  # its reason would repeat the headline
        cause = "the leader cannot tell yet if it is down"
    next_step = f"check the host; if it is gone for good, `dray node rm {name}`"
    return Problem(
        *(
            ProblemKind.NODE_DOWN,
            name,
            "",
            "",
            name,
            f"{headline}: {node.condition_reason}",
            next_step,
        ),
        headline=headline,
        cause=cause,
        actions=actions,
    )


def _find_earlier_downtime_s(state: ClusterState, node: Node) -> float | None:
    """Return how long a node was away before this leader found it down; None: it is not down.

    A new leader needs up to a minute to judge a node that has never connected to it.
    """
    is_down = node.condition is NodeCondition.DOWN
    if node.info is not None:  # it has connected in this term
        return 0.0 if is_down else None
    leader, record = state.snapshot.leader, node.record
    verdict = state.snapshot.node_verdicts.get(record.node_id)
    down_unix_s = state.wall_clock.to_date(verdict.down_since_unix_s) if verdict else 0.0
    times = [down_unix_s] if down_unix_s else []
    if not (is_down or times):
        return None
    times += [max(leader.record.since_unix_s, record.created_unix_s)] if leader else []
    return state.now_unix_s - min((state.now_unix_s, *times))


def _describe_zone_outage(zone: str, names: list[str]) -> Problem:
    message = f"zone {zone} is cut off; its containers may still run on {', '.join(sorted(names))}"
    next_step = (
        "check the zone's network and power; "
        "`dray cluster failover-delay` shows when tasks are replaced"
    )
    problem = Problem(ProblemKind.ZONE_DOWN, f"zone {zone}", message=message, next_step=next_step)
    cause = f"its containers may still run on {', '.join(sorted(names))}"
    return replace(problem, headline=f"zone {zone} is cut off", cause=cause)


def _list_fault_symptoms(
    node: Node, observation: NodeObservation | None, links: BrokenLinks
) -> Iterator[Symptom]:
    name = node.record.name
    for fault in node.faults:
        if fault.kind in _DISK_FAULTS:
            yield Symptom("disk", 0.0, _describe_full_disk(name, fault.message))
        elif fault.kind is FaultKind.DAEMON_LATE:
            problem, activity = _describe_fault(name, fault), f"node {name} is overloaded"
            problem = replace(problem, cause="it is short of CPU time")
            yield Symptom(OVERLOAD_TOPIC, OVERLOAD_GRACE_S, problem, activity=activity)
        elif fault.unpublished and fault.is_only_unpublished:
            action = suggest("dray up", f"after changing the port; or free it on {name}")
            headline = f"node {name} cannot publish a port"
            problem = replace(_describe_fault(name, fault), headline=headline, actions=(action,))
            topic, services = fault.kind.name.lower(), frozenset(fault.unpublished)
            yield Symptom(topic, FAULT_GRACE_S, problem, is_effect=True, unpublished=services)
        elif fault.kind is not FaultKind.LIVE_RESTORE_OFF:  # a setting, which may be intended
            absent = (name,) if fault.kind is FaultKind.DOCKER_AWAY else ()
            topic, problem = fault.kind.name.lower(), _describe_fault(name, fault)
            symptom = Symptom(topic, FAULT_GRACE_S, problem, absent_nodes=absent)
            yield links.add_cause(symptom, fault)
    for damaged in observation.damaged_objects if observation else ():
        yield Symptom("damage", FAULT_GRACE_S, _describe_damage(name, damaged))
    size_bytes = node.info.capacity.disk_bytes if node.info else 0
    if node.usage and size_bytes and node.usage.disk_bytes >= DISK_USED_FRACTION_MAX * size_bytes:
        message = f"Docker's disk is {100 * node.usage.disk_bytes // size_bytes} % full"
        yield Symptom("disk", FAULT_GRACE_S, _describe_full_disk(name, message))


def _describe_damage(node: str, damaged: DamagedObject) -> Problem:
    owner = f" of {damaged.project}/{damaged.service}" if damaged.project else ""
    what = f"{damaged.kind} {damaged.name}{owner}"
    headline = f"Docker on {node} fails for the {what}"
    action = suggest("journalctl -u docker", f"on {node}: see why; then check its disk")
    if damaged.is_abandoned:
        headline = f"the {what} on {node} is damaged, and no longer used"
        purpose = f"on {node}, if you need none of the files outside its mounts"
        action = suggest(f"docker rm {shlex.quote(damaged.name)}", purpose)
    subject, message = f"{damaged.name} on {node}", f"{headline}: {damaged.cause}"
    problem = Problem(ProblemKind.NODE, subject, damaged.project, "", node, message, action.command)
    return replace(problem, headline=headline, cause=damaged.cause, actions=(action,))


def _describe_full_disk(name: str, message: str) -> Problem:
    problem = Problem(ProblemKind.DISK, name, "", "", name, message, _PRUNE_COMMAND)
    headline = f"the disk of {name} is nearly full"
    return replace(problem, headline=headline, cause=message, actions=_FREE_SPACE)


def _describe_fault(name: str, fault: Fault) -> Problem:
    headline = f"node {name} {describe_link_fault(fault) or 'has a fault'}"
    actions: tuple[NextAction, ...] = (suggest("dray node doctor", f"on {name}"),)
    if fault.kind is FaultKind.DOCKER_AWAY:
        headline = f"Docker on {name} does not respond"
        actions = (
            suggest("systemctl restart docker", f"on {name}; this may stop its containers"),
            *actions,
        )
    problem = Problem(
        ProblemKind.NODE, name, "", "", name, fault.message, "dray node doctor, on that node"
    )
    return replace(problem, headline=headline, cause=fault.message, actions=actions)


def describe_skipped(state: ClusterState) -> Iterator[str]:
    """Yield the records, projects and nodes that the leader cannot process."""
    for key in sorted(state.snapshot.damaged):
        yield describe_corrupt_record(state.snapshot, key)
    yield from state.leader_state.problems if state.leader_state else ()


def list_cluster_symptoms(state: ClusterState, etcd: Sequence[EtcdStatus]) -> Iterator[Symptom]:
    """Yield the symptoms of etcd's servers, and what the leader skips."""
    if failing := [server for server in etcd if not server.is_healthy]:
        problem = _describe_failing_servers(etcd, failing)
        is_expected = len(failing) == 1 < len(etcd) - 1 and _is_in_maintenance(state)
        activity = f"etcd member {failing[0].endpoint} restarts" if is_expected else ""
        # A lost quorum needs its own advice.
        nodes = () if is_quorum_lost(etcd) else _find_absent_hosts(state, failing)
        yield Symptom("quorum", DOWN_GRACE_S, problem, activity=activity, needed_nodes=nodes)
    for server in etcd:
        if server.is_healthy and server.problems:
            problem = Problem(
                ProblemKind.CLUSTER, f"etcd {server.endpoint}", message=server.problems[0]
            )
            yield Symptom("etcd", FAULT_GRACE_S, problem)
    for message in describe_skipped(state):
        topic = hashlib.sha256(message.partition(":")[0].encode()).hexdigest()[:16]
        yield Symptom(
            topic, FAULT_GRACE_S, Problem(ProblemKind.CLUSTER, "cluster", message=message)
        )


def _find_absent_hosts(state: ClusterState, failing: Sequence[EtcdStatus]) -> tuple[str, ...]:
    """Return the absent nodes that run these etcd servers; none, unless they run all of them."""
    hosts = {server.endpoint.rpartition(":")[0].strip("[]") for server in failing}
    observed = state.leader_state.observed.nodes if state.leader_state else {}
    names = []
    for node_id, node in observed.items():
        record = state.snapshot.nodes.get(node_id)
        if record is None or node.condition is NodeCondition.READY:
            continue
        # A new leader does not know the address of a node that has never connected to it.
        if node.info.advertise_address in hosts if node.info else record.is_manager:
            names.append(record.name)
    return tuple(sorted(names)) if len(names) >= len(hosts) else ()


def _is_in_maintenance(state: ClusterState) -> bool:
    steps = (state.snapshot.reboot, state.snapshot.upgrade)
    return any(step is not None and step.is_running for step in steps)


def _describe_failing_servers(etcd: Sequence[EtcdStatus], failing: list[EtcdStatus]) -> Problem:
    healthy = len(etcd) - len(failing)
    spare = healthy - (len(etcd) // 2 + 1)
    risk = "; one more failure stops all changes and failovers" if spare == 0 else ""
    summary = f"{healthy} of {len(etcd)} etcd servers are healthy{risk}"
    problem = Problem(
        ProblemKind.QUORUM, "etcd", message=_join(summary, failing), next_step="dray status"
    )
    if is_quorum_lost(etcd):
        return replace(describe_lost_quorum(etcd), message=problem.message)
    causes = (f"{item.endpoint}: {next(iter(item.problems), 'no response')}" for item in failing)
    action = suggest("dray status --verbose", "see each server; start those that are down")
    return replace(problem, headline=summary, cause="; ".join(causes), actions=(action,))


def _join(message: str, servers: Iterable[EtcdStatus]) -> str:
    causes = (f"{item.endpoint}: {next(iter(item.problems), 'no response')}" for item in servers)
    return "; ".join((message, *causes))
