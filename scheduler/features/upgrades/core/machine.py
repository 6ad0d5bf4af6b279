"""Advances an upgrade, and derives the nodes' orders from its record.

Both follow from the stored record and from what nodes report, so a new leader continues where the
last one was. A node is in `Upgrade.switching` before it gets an order to restart anything.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.upgrade_rules import (
    LEASE_EXTENSION_S,
    LOG_TAIL_CHARS_MAX,
    PROBLEM_CHARS_MAX,
    choose_batch,
    format_names,
    parse_release,
)
from dray.cluster.upgrades import UpgradeOrder, UpgradeStep
from dray.names import NodeId
from dray.scheduler.features.upgrades.core.facts import ClusterFacts, EtcdFacts, NodeFacts
from dray.views import NodeUpgradeState as State
from dray.views import Upgrade, UpgradePhase

PAUSE_S: Final = 3.0  # before each restart; singletons renew their leases meanwhile
RECONNECT_WAIT_S: Final = 15.0  # until a node that is not connected counts as absent
HEALTH_TIMEOUT_S: Final = 300.0
STAGING_TIMEOUT_S: Final = 3_600.0
RESTART_TIMEOUT_S: Final = 300.0  # for a node's report, beyond its own timeouts
BACKUPS_KEPT: Final = 3
BACKUPS_KEPT_ON_RETRY: Final = 20


def progress_of(upgrade: Upgrade) -> Upgrade:
    """Return the record without what changes while it waits; `waited_s` restarts with this."""
    return replace(upgrade, waiting="", failure="", log_tail="", behind=())


def is_at_rest(upgrade: Upgrade) -> bool:
    """Return whether only a node that connects can give the upgrade more to do."""
    return not (upgrade.is_running or upgrade.switching or upgrade.has_extended_leases)


def count_backups_kept(upgrade: Upgrade, facts: ClusterFacts) -> int:
    """Return how many backups stay. Retries must not displace the last one of the old release."""
    is_retry = any(node.is_manager and node.version == upgrade.version for node in facts.nodes)
    return BACKUPS_KEPT_ON_RETRY if is_retry else BACKUPS_KEPT


def finish_backup(upgrade: Upgrade, location: str, problem: str) -> Upgrade:
    """Return the record after the leader's attempt to back up the cluster."""
    if problem:
        return _stop(upgrade, f"the backup failed: {problem}")
    return replace(_extend_leases(upgrade), phase=UpgradePhase.STAGING, backup=location)


def advance(upgrade: Upgrade, facts: ClusterFacts, waited_s: float) -> Upgrade:
    """Return the next record, which may be the same.

    Args:
        waited_s: How long this leader has seen the same `progress_of` the record.
    """
    if not upgrade.is_announced:
        return replace(upgrade, is_announced=True)
    if upgrade.has_extended_leases and not upgrade.extends_leases and waited_s > LEASE_EXTENSION_S:
        return replace(upgrade, has_extended_leases=False)
    if upgrade.is_running and upgrade.generation != facts.generation:
        return _stop(upgrade, "the cluster was restored or recovered meanwhile")
    match upgrade.phase:
        case UpgradePhase.STAGING:
            return _advance_staging(upgrade, facts, waited_s)
        case UpgradePhase.SWITCHING:
            return _advance_switching(upgrade, facts, waited_s)
        case UpgradePhase.ETCD:
            return _advance_etcd(upgrade, facts, waited_s)
        case UpgradePhase.DONE:
            return _advance_catching_up(upgrade, facts, waited_s)
        case UpgradePhase.BACKUP | UpgradePhase.STOPPED:
            return upgrade


def list_orders(upgrade: Upgrade, facts: ClusterFacts) -> dict[NodeId, UpgradeOrder]:
    """Return the orders that nodes have yet to begin."""
    if upgrade.phase in (UpgradePhase.BACKUP, UpgradePhase.STOPPED):
        return {}
    orders = {}
    # Unpacking can stall etcd's disk, so managers stage one at a time.
    is_manager_busy = any(n.is_manager for n in _select(upgrade, facts.nodes, State.WORKING))
    for node in _list_targets(upgrade, facts):
        state, is_chosen = node.judge(upgrade), node.node_id in upgrade.switching
        if state is State.PENDING and not (node.is_manager and is_manager_busy):
            step, is_manager_busy = UpgradeStep.STAGE, is_manager_busy or node.is_manager
        elif is_chosen and upgrade.phase is UpgradePhase.ETCD and state is State.UPGRADED:
            step = UpgradeStep.ETCD
        elif is_chosen and upgrade.phase is not UpgradePhase.ETCD and state is State.STAGED:
            step = UpgradeStep.SWITCH
        else:
            continue
        order = _build_order(upgrade, node, step)
        if node.report is not None and node.report.order != order:
            orders[node.node_id] = order
    return orders


def _build_order(upgrade: Upgrade, node: NodeFacts, step: UpgradeStep) -> UpgradeOrder:
    bundle = next((b for b in upgrade.bundles if b.architecture == node.architecture), None)
    return UpgradeOrder(
        upgrade.upgrade_id,
        step,
        upgrade.version,
        bundle.sha256 if bundle else "",
        bundle.size_bytes if bundle else 0,
        upgrade.previous_version,
        upgrade.timeout_s,
        upgrade.etcd_version if step is UpgradeStep.ETCD else "",
    )


def _list_targets(upgrade: Upgrade, facts: ClusterFacts) -> Sequence[NodeFacts]:
    """Return the nodes that the upgrade may change. Once done, it undoes no change by hand."""
    if upgrade.phase is not UpgradePhase.DONE:
        return facts.nodes
    if facts.leader_version != upgrade.version:
        return ()
    behind, release = set(upgrade.behind), parse_release(upgrade.version)
    return [
        node
        for node in facts.nodes
        if node.node_id in behind
        or (node.joined_unix_s > upgrade.started_unix_s and parse_release(node.version) <= release)
    ]


def _select(upgrade: Upgrade, nodes: Sequence[NodeFacts], *states: State) -> list[NodeFacts]:
    return [node for node in nodes if node.judge(upgrade) in states]


def _names(nodes: Sequence[NodeFacts]) -> str:
    return format_names([node.name for node in nodes])


def _stop(upgrade: Upgrade, failure: str, log_tail: str = "") -> Upgrade:
    return replace(_rest(upgrade), phase=UpgradePhase.STOPPED, failure=failure, log_tail=log_tail)


def _extend_leases(upgrade: Upgrade) -> Upgrade:
    return replace(upgrade, extends_leases=True, has_extended_leases=True)


def _rest(upgrade: Upgrade) -> Upgrade:
    return replace(
        upgrade, switching=(), switched=(), etcd_version="", waiting="", extends_leases=False
    )


def _describe_failure(node: NodeFacts) -> tuple[str, str]:
    assert node.report is not None
    problem, log_tail = node.report.problem, node.report.log_tail
    return f"{node.name}: {problem[:PROBLEM_CHARS_MAX]}", log_tail[-LOG_TAIL_CHARS_MAX:]


def _wait(upgrade: Upgrade, what: str, waited_s: float, timeout_s: float) -> Upgrade:
    if waited_s <= timeout_s:
        return replace(upgrade, waiting=what)
    if upgrade.phase is UpgradePhase.DONE:
        return _rest(upgrade)
    return _stop(upgrade, f"timed out after {timeout_s / 60:.0f} minutes: {what}")


def _advance_staging(upgrade: Upgrade, facts: ClusterFacts, waited_s: float) -> Upgrade:
    if failed := _select(upgrade, facts.nodes, State.FAILED):
        return _stop(upgrade, *_describe_failure(failed[0]))
    if busy := _select(upgrade, facts.nodes, State.PENDING, State.WORKING):
        return _wait(upgrade, f"preparing {_names(busy)}", waited_s, STAGING_TIMEOUT_S)
    if (absent := _select(upgrade, facts.nodes, State.ABSENT)) and waited_s < RECONNECT_WAIT_S:
        return replace(upgrade, waiting=f"waiting for {_names(absent)} to connect")
    return replace(upgrade, phase=UpgradePhase.SWITCHING, waiting="")


def _advance_switching(upgrade: Upgrade, facts: ClusterFacts, waited_s: float) -> Upgrade:
    if failed := _select(upgrade, facts.nodes, State.FAILED):
        return _stop(upgrade, *_describe_failure(failed[0]))
    if (after := _switch_nodes(upgrade, facts, facts.nodes, waited_s)) is not None:
        return after
    if others := sorted({*facts.scheduler_versions} - {upgrade.version}):
        what = f"a scheduler still runs {others[0]}; `dray version` shows which"
        return _wait(upgrade, what, waited_s, HEALTH_TIMEOUT_S)
    return replace(upgrade, phase=UpgradePhase.ETCD, waiting="")


def _switch_nodes(
    upgrade: Upgrade, facts: ClusterFacts, nodes: Sequence[NodeFacts], waited_s: float
) -> Upgrade | None:
    """Wait for the current batch, or choose the next; None: no connected node is left."""
    if upgrade.switching:
        batch = [node for node in facts.nodes if node.node_id in upgrade.switching]
        ended = (State.UPGRADED, State.FAILED)
        if busy := [node for node in batch if node.judge(upgrade) not in ended]:
            timeout_s = RESTART_TIMEOUT_S + 2 * upgrade.timeout_s
            return _wait(upgrade, f"restarting dray on {_names(busy)}", waited_s, timeout_s)
        ids = tuple(dict.fromkeys((*upgrade.switched, *upgrade.switching)))
        return replace(upgrade, switching=(), switched=ids, waiting="")
    if (after := _check_switched(upgrade, facts, waited_s)) is not None:
        return after
    left = _select(upgrade, nodes, State.PENDING, State.WORKING, State.STAGED)
    if not left:
        return None
    batch = choose_batch(left, sum(not node.is_manager for node in facts.nodes))
    if busy := [node for node in batch if node.judge(upgrade) is not State.STAGED]:
        return _wait(upgrade, f"preparing {_names(busy)}", waited_s, STAGING_TIMEOUT_S)
    # Workers too: a manager that has not reconnected to a new leader must not be overtaken.
    is_checked = not upgrade.is_rollback and (upgrade.is_running or batch[0].is_manager)
    if is_checked and (problem := facts.find_health_problem()):
        return _wait(upgrade, problem, waited_s, HEALTH_TIMEOUT_S)
    return _begin_restart(upgrade, batch, waited_s)


def _check_switched(upgrade: Upgrade, facts: ClusterFacts, waited_s: float) -> Upgrade | None:
    """Stop or wait if the release fails on nodes that have passed their trial; None: go on."""
    ids = set(upgrade.switched if upgrade.is_running else ())
    switched = [node for node in facts.nodes if node.node_id in ids]
    restarted = [node for node in switched if node.report and node.report.has_restarted]
    if restarted and not upgrade.is_rollback:
        return _stop(
            upgrade,
            f"the new node daemon has restarted on {_names(restarted)}; "
            "`journalctl -u dray-node` there shows why",
        )
    if lost := [node for node in switched if node.report is None]:
        what = f"upgraded nodes are not connected: {_names(lost)}"
        return _wait(upgrade, what, waited_s, HEALTH_TIMEOUT_S)
    return None


def _begin_restart(upgrade: Upgrade, batch: Sequence[NodeFacts], waited_s: float) -> Upgrade:
    if not upgrade.extends_leases or waited_s < PAUSE_S:
        return replace(_extend_leases(upgrade), waiting="")
    return replace(upgrade, switching=tuple(node.node_id for node in batch), waiting="")


def _advance_etcd(upgrade: Upgrade, facts: ClusterFacts, waited_s: float) -> Upgrade:
    if upgrade.switching:
        return _wait_for_etcd(upgrade, facts, waited_s)
    if _select(upgrade, facts.nodes, State.PENDING, State.WORKING, State.STAGED, State.FAILED):
        return replace(upgrade, phase=UpgradePhase.SWITCHING, etcd_version="")  # one has returned
    if (after := _check_switched(upgrade, facts, waited_s)) is not None:
        return after
    if upgrade.is_rollback or not facts.is_etcd_managed:
        return _finish(upgrade, facts, waited_s)
    if problem := facts.find_health_problem():
        return _wait(upgrade, problem, waited_s, HEALTH_TIMEOUT_S)
    version, members = _find_etcd_step(upgrade, facts.etcd)
    if not members:
        return _finish(upgrade, facts, waited_s)
    member = min(members, key=lambda member: (member.is_leader, member.name))
    node = next((node for node in facts.nodes if node.name == member.name), None)
    if node is None or node.judge(upgrade) is not State.UPGRADED:
        what = f"the etcd member {member.name} is on no upgraded node"
        return _wait(upgrade, what, waited_s, HEALTH_TIMEOUT_S)
    return _begin_restart(replace(upgrade, etcd_version=version), [node], waited_s)


def _find_etcd_step(upgrade: Upgrade, etcd: Sequence[EtcdFacts]) -> tuple[str, list[EtcdFacts]]:
    """Return the oldest bundled version that members are below, and those members.

    etcd supports only the step from the latest patch of one minor version to the next minor.
    """
    for version in sorted(upgrade.bundles[0].etcd_versions, key=parse_release):
        target = parse_release(version)
        if below := [member for member in etcd if parse_release(member.version) < target]:
            return version, below
    return "", []


def _wait_for_etcd(upgrade: Upgrade, facts: ClusterFacts, waited_s: float) -> Upgrade:
    node = next((node for node in facts.nodes if node.node_id in upgrade.switching), None)
    if node is None:  # it was removed
        return replace(upgrade, switching=(), waiting="")
    report, order = node.report, _build_order(upgrade, node, UpgradeStep.ETCD)
    if report is not None and report.order == order and not report.is_running:
        if report.problem:
            return _stop(upgrade, *_describe_failure(node))
        if any(
            (member.name, member.version) == (node.name, order.etcd_version)
            for member in facts.etcd
        ):
            return replace(upgrade, switching=(), waiting="")
    what = f"restarting etcd with {upgrade.etcd_version} on {node.name}"
    return _wait(upgrade, what, waited_s, 2 * RESTART_TIMEOUT_S)


def _finish(upgrade: Upgrade, facts: ClusterFacts, waited_s: float) -> Upgrade:
    behind = [node for node in facts.nodes if node.judge(upgrade) is not State.UPGRADED]
    if behind and waited_s < RECONNECT_WAIT_S:
        return replace(upgrade, waiting=f"waiting for {_names(behind)} to connect")
    return replace(
        _rest(upgrade), phase=UpgradePhase.DONE, behind=tuple(node.node_id for node in behind)
    )


def _advance_catching_up(upgrade: Upgrade, facts: ClusterFacts, waited_s: float) -> Upgrade:
    """Upgrade nodes that have returned or joined. One that fails does not hold up the others."""
    nodes = _list_targets(upgrade, facts)
    left = {node.node_id for node in facts.nodes if node.judge(upgrade) is not State.UPGRADED}
    upgrade = replace(upgrade, behind=tuple(key for key in upgrade.behind if key in left))
    if failed := _select(upgrade, nodes, State.FAILED):
        failure, log_tail = _describe_failure(failed[0])
        upgrade = replace(upgrade, failure=failure, log_tail=log_tail)
    elif not any(node.node_id in left for node in nodes):
        upgrade = replace(upgrade, failure="", log_tail="")
    return _switch_nodes(upgrade, facts, nodes, waited_s) or _rest(upgrade)
