"""Tables of docs/reference/thresholds.md, with the values that the code uses."""

from __future__ import annotations

from typing import Final

from dray.cluster import memory, node_messages, replication, upgrade_rules
from dray.data.replication import DEFAULT_FAILOVER_SILENCE_S, DEFAULT_INTERVAL_S
from dray.machine import disk_space
from dray.model import cluster
from dray.node.agent.core import held_connections
from dray.node.gossip.core.config import SwimParameters
from dray.node.guard import process as guard
from dray.node.resources.core import memory_pressure
from dray.node.volumes import pacing
from dray.node.volumes.pool import reclaim, sizing, store
from dray.scheduler.features.volumes import conversions
from dray.scheduler.features.volumes.core import delays, health, holders
from dray.scheduler.leader.election import sole_lease
from dray.scheduler.nodes import roles
from dray.scheduler.nodes.core import conditions
from dray.scheduler.planning.placement import needs
from dray.scheduler.planning.rebalance import moves, node_autoscaling, relief
from dray.scheduler.planning.reconcile import budget, failover, global_slots
from dray.scheduler.planning.reconcile.data import project_groups, volumes
from dray.scheduler.planning.reconcile.inputs import planning_context
from dray.scheduler.planning.replication import remains
from dray.utils.backoff import Backoff
from tests.tools.manual.markdown import table

_HEAD: Final = ("what", "value")


def render_nodes() -> str:
    """Return the times of failure detection."""
    gossip = SwimParameters()
    longest_suspicion_s = gossip.suspicion_s * gossip.suspicion_timeout_max_factor
    rows = {
        "gossip declares a suspect dead after": f"{gossip.suspicion_s:g} to "
        + _format_time(longest_suspicion_s),
        "a node behind NAT is dead after": _format_time(gossip.mesh_silence_s),
        "a silent node is `down` when it is silent to": (
            f"{conditions.WITNESSES_NEEDED_FOR_SILENCE} witnesses, or all if there are fewer"
        ),
        "a connected node is `isolated` after": _format_time(conditions.ISOLATED_AFTER_S),
        "a `stalled` node is `down` after": _format_time(conditions.STALLED_TIMEOUT_S),
        "an `agent_down` node is `down` after": _format_time(conditions.AGENT_DOWN_TIMEOUT_S),
        "a node that announced a reboot keeps its tasks for": _format_time(
            conditions.REBOOT_TIMEOUT_S
        ),
        "a node that a new leader has never seen is `down` after": (
            f"{_format_time(conditions.NEVER_SEEN_TIMEOUT_S)} with half of the nodes connected"
        ),
        "a leader with few connected nodes decides nothing for": _format_time(
            conditions.FEW_REPORTERS_VERDICT_DELAY_S
        ),
        "silent nodes count as a network fault from": (
            f"a third of the cluster or {conditions.MASS_FAILURE_NODES_MIN} nodes, and at least two"
        ),
        "these nodes are `unknown` for": _format_time(conditions.MASS_FAILURE_VERDICT_DELAY_S),
        "a node without its scheduler counts as a manager for": _format_time(
            roles.MANAGER_ROLE_GRACE_S
        ),
        "the only manager's lease as the leader lasts": _format_time(sole_lease.SOLE_LEASE_TTL_S),
    }
    return table(_HEAD, rows.items())


def render_failover() -> str:
    """Return the waits before a failover, and the lengths of leases."""
    extension_s = DEFAULT_FAILOVER_SILENCE_S - replication.REVOCATION_SILENCE_S
    times_s = {
        "the default failover delay of a zone that is cut off": (
            cluster._ZONE_FAILOVER_DELAY_DEFAULT_S
        ),
        "a service waits with its project's data, and a store without a volume for its node": (
            failover.PROJECT_WAIT_S
        ),
        "a service waits with that data after a host without its daemon falls silent": (
            failover.SILENCED_HOST_WAIT_S
        ),
        "after the failover delay, a global service's task is kept for": (
            global_slots.NODE_RETURN_TIMEOUT_S
        ),
        "after the failover delay, `volume_loss: accept` without a replica starts empty in": (
            volumes.VOLUME_LOSS_GRACE_S
        ),
        "after the fault `docker_away`, tasks that do not serve move in": (
            planning_context.ENGINE_UNRESPONSIVE_GRACE_S
        ),
        "a replicated volume fails over after a silence of": DEFAULT_FAILOVER_SILENCE_S,
        "the same with a failover delay of 0": replication.REVOCATION_SILENCE_S,
        "a host that had responded without dray must in any case be silent for": (
            remains.UNFENCED_SILENCE_S
        ),
        "a write lease lasts by default, and at most": (
            replication.WRITE_LEASE_S + extension_s / delays._CLOCK_DRIFT_FACTOR
        ),
        "with a short failover delay or `volume_loss`, it lasts at least": (
            replication.WRITE_LEASE_S
        ),
        "a singleton's lease lasts": node_messages.GRANT_S,
        "during an upgrade, it is longer by": upgrade_rules.LEASE_EXTENSION_S,
        "the stop signal precedes the end of a lease by": guard.STOP_GRACE_S,
        "new connections wait for a successor to start, and again for it to listen": (
            held_connections.HOLD_TIMEOUT_S
        ),
    }
    return table(_HEAD, ((text, _format_time(time_s)) for text, time_s in times_s.items()))


def render_replication() -> str:
    """Return the intervals of replication, and the sizes of the storage pool."""
    disk_share = _format_share(2 * disk_space.REQUIRED_FREE_FRACTION)
    rows = {
        "the first write after a quiet time is sent within about": _format_time(
            pacing.CHANGE_POLL_INTERVAL_S
        ),
        "a busy volume is sent every": _format_time(pacing.ROUND_INTERVAL_MIN_S),
        "or, if that is longer, at an interval of": (
            f"{_format_time(pacing.INTERVAL_PER_NEIGHBOUR_S)} for each other busy replica "
            "that its node sends"
        ),
        "on a busy disk or link, sending takes at most": (
            f"{_format_share(pacing.ROUND_SHARE_MAX)} of the time"
        ),
        "without `every`, the interval never exceeds": _format_time(DEFAULT_INTERVAL_S),
        "an idle volume sends an empty snapshot every": _format_time(store.UNCHANGED_AGE_MAX_S),
        "a database's wait for its project's files is reported within": _format_time(
            health.FILES_WAIT_REPORTED_S
        ),
        "the replica of a node that is down is rebuilt elsewhere after": _format_time(
            holders.REBUILD_DELAY_S
        ),
        "a failed conversion is retried after": _format_backoff(conversions.BACKOFF),
        "the same if it had stopped the services": _format_backoff(conversions.BACKOFF_AFTER_STOP),
        "by default, the pool leaves free on its disk": (
            f"{disk_share}, or {_format_size(2 * disk_space.REQUIRED_FREE_BYTES_CAP)} if less"
        ),
        "the pool shrinks at a time by at most": _format_size(sizing.SHRINK_BYTES_MAX),
        "the pool's reserve for containers": (
            f"a tenth, from {_format_size(sizing.RESERVE_BYTES_MIN)} "
            f"to {_format_size(sizing.RESERVE_BYTES_MAX)}"
        ),
        "a full pool drops the last transfer's snapshot after": (
            f"{_format_time(reclaim.PARENT_GRACE_S)} without a transfer, if that doubles the free "
            f"space and frees {_format_share(reclaim.PARENT_RESERVE_SHARE_MIN)} of the reserve"
        ),
    }
    return table(_HEAD, rows.items())


def render_placement() -> str:
    """Return the margins of estimates, and the limits of moves."""
    rows = {
        "the margin on a service's measured peak": _format_share(needs.MARGIN - 1),
        "a new service's memory is guessed as": (
            f"its reservation, or else {_format_size(needs.GUESSED_MEMORY_BYTES)} or half of its "
            "limit, whichever is more, but never above the limit"
        ),
        "the guess counts until it has been measured for": _format_time(needs.WARM_UP_S),
        "a project's group has at most": f"{project_groups.MEMBERS_MAX} services",
        "a node is under memory pressure with less available than": (
            f"{_format_share(memory._FREE_SHARE_MIN)}, or "
            f"{_format_size(memory._FREE_BYTES_ENOUGH)} if less, "
            f"for {_format_time(memory_pressure.SUSTAINED_S)}"
        ),
        "a replica that memory pressure has moved stays for": _format_time(relief.TASK_REST_S),
        "rebalancing moves at a time at most": (
            f"{moves.CONCURRENT_MOVES_MAX} tasks, and "
            f"{_format_share(budget._REBALANCED_FRACTION)} of a service's"
        ),
        "`on_scale` asks for nodes when tasks have been pending for": _format_time(
            node_autoscaling.SCALE_UP_AFTER_S
        ),
        "it gives a node up that has been idle for": _format_time(
            node_autoscaling.SCALE_DOWN_AFTER_S
        ),
        "it runs again after": _format_time(node_autoscaling.COOLDOWN_S),
    }
    return table(_HEAD, rows.items())


def _format_time(time_s: float) -> str:
    for unit, unit_s in (("h", 3_600), ("min", 60)):
        if time_s >= unit_s and time_s % unit_s == 0:
            return f"{time_s / unit_s:g} {unit}"
    return f"{time_s:g} s"


def _format_backoff(backoff: Backoff) -> str:
    return f"{_format_time(backoff.first_s)}, doubling up to {_format_time(backoff.max_s)}"


def _format_share(share: float) -> str:
    return f"{100 * share:.0f} %"


def _format_size(size_bytes: int) -> str:
    if size_bytes >= memory.GIB:
        return f"{size_bytes / memory.GIB:g} GiB"
    return f"{size_bytes / memory.MIB:g} MiB"
