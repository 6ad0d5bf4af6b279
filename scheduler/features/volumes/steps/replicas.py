"""Makes a replica the current copy: without loss in a move, or after its node was lost."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.replication import (
    REVOCATION_SILENCE_S,
    PoolSnapshot,
    ReplicaAction,
    ReplicaCommand,
    ReplicaReport,
)
from dray.errors import DrayError, FailedPrecondition, NotFound, Unavailable
from dray.names import NodeId
from dray.scheduler.features.volumes.attempt import Attempt
from dray.scheduler.features.volumes.core import delays, file_order, leases, promotion
from dray.scheduler.features.volumes.core.handovers import is_handover_due
from dray.scheduler.features.volumes.core.health import HolderHealth, explain_unprepared
from dray.scheduler.features.volumes.core.intents import choose_destination
from dray.scheduler.features.volumes.core.operations import Kind, Postponed
from dray.scheduler.features.volumes.core.pause_turns import TURN_PROGRESS
from dray.scheduler.features.volumes.core.promotion import Takeover
from dray.scheduler.features.volumes.core.snapshots import find_replica
from dray.scheduler.features.volumes.layer_checks import require_no_layer_database
from dray.scheduler.features.volumes.lease_sync import LeaseSync
from dray.scheduler.features.volumes.rounds import run_round
from dray.scheduler.features.volumes.start_checks import prepare_target
from dray.scheduler.features.volumes.steps.transfers import (
    list_stored_volumes,
    require_no_kept_container,
)
from dray.scheduler.features.volumes.term import PinChange, Term
from dray.scheduler.planning.reconcile.data.handovers import list_preparing_moves
from dray.scheduler.planning.replication.drains import explain_immovable
from dray.scheduler.planning.replication.groups import VolumeGroup
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.planning.replication.successors import Role, Successor, list_successors
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import is_armed
from dray.utils.polling import poll

CATCH_UP_ROUNDS_MAX: Final = 5
CAUGHT_UP_ROUND_S: Final = 2.0  # after a round this short, the services stop for the last one
CATCH_UP_RATIO_MAX: Final = 0.8  # of a round's time to the one before; above it, more do not help
FIRST_LEASE_TIMEOUT_S: Final = 4.0  # a blocked port must not prevent a move
_SIBLING_POLL_INTERVAL_S: Final = 0.1
_TURN_POLL_INTERVAL_S: Final = 0.25
_INSPECT_TIMEOUT_S: Final = 5.0
_TAKEOVERS_MAX: Final = 32  # at once; it bounds the leader's relays


# ---- planned moves


def _list_stopping(view: ReplicationView, attempt: Attempt) -> list[Successor]:
    successors = list_successors(view, attempt.find_group(view), attempt.node_id)
    return [successor for successor in successors if successor.role is not Role.FOLLOWER]


async def _prepare_successors(attempt: Attempt) -> list[Successor]:
    """Give the node all that the services need which a move stops, and return those."""
    term, view = attempt.term, attempt.term.view()
    group, successors = attempt.find_group(view), _list_stopping(view, attempt)
    if obstacle := await prepare_target(attempt, (item.service for item in successors)):
        if check := term.health_of(group).image_checks.get(attempt.node_id):
            check.due_at_s = 0.0  # a new check may replace the holder
        raise FailedPrecondition(
            f"{group.display_name} cannot move: {obstacle}",
            hint="nothing was stopped; correct that, or choose another node",
        )
    return successors


async def pull_images(attempt: Attempt) -> None:
    """Make the node a holder, once the services could start there."""
    term, node_id, operation_id = attempt.term, attempt.node_id, attempt.operation.operation_id
    await _prepare_successors(attempt)
    view, secret = term.view(), term.environment.random_bytes(32)
    term.first_leases.create(view, attempt.find_group(view), operation_id, node_id, secret)

    def add_holder(view: ReplicationView) -> PinChange:
        now = attempt.find_group(view)
        holders = tuple(dict.fromkeys((*now.holders, node_id)))
        return [v.with_state(replace(v.state, holders=holders)).pin for v in now.volumes], ()

    await attempt.finish(add_holder)


async def catch_up(attempt: Attempt) -> None:
    """Send snapshots while the services run, until the difference is small.

    The leader's moves of one project wait for each other here, so that the project pauses once.
    """
    term, clock, operation = attempt.term, attempt.term.clock, attempt.operation
    async for _ in poll(clock, _SIBLING_POLL_INTERVAL_S, FIRST_LEASE_TIMEOUT_S):
        if not term.first_leases.is_pending(operation.operation_id):
            break
    previous_s = math.inf
    for _ in range(CATCH_UP_ROUNDS_MAX):
        began_s = clock.monotonic_s()
        await _send_snapshot(attempt)
        duration_s = clock.monotonic_s() - began_s
        if duration_s < CAUGHT_UP_ROUND_S or duration_s > CATCH_UP_RATIO_MAX * previous_s:
            break
        previous_s = duration_s
    prepared = await _prepare_successors(attempt)  # again: a first copy can take hours

    def check(view: ReplicationView) -> PinChange:
        group = attempt.find_group(view)
        is_due = is_handover_due(view, group) or promotion.find_rebalancing_target(view, group)
        if operation.is_automatic and not is_due:
            raise Postponed(f"{group.display_name} no longer has to move")
        choose_destination(view, group, attempt.node_id)
        if _list_stopping(view, attempt) != prepared:
            raise Postponed(f"{group.display_name} was deployed meanwhile", retryable=True)
        return (), ()

    term.caught_up_moves.add(operation.operation_id)
    try:
        while operation.is_automatic and (
            list_preparing_moves(term.view().snapshot, attempt.pins[0]) - term.caught_up_moves
        ):
            await clock.sleep(_SIBLING_POLL_INTERVAL_S)
        group, ready_s = attempt.find_group(term.view()), clock.monotonic_s()
        while operation.is_automatic and not term.take_pause_turn(group, attempt.node_id, ready_s):
            attempt.show(TURN_PROGRESS)
            await clock.sleep(_TURN_POLL_INTERVAL_S)
        await require_no_layer_database(attempt)
        await attempt.finish(check)
    finally:
        term.caught_up_moves.discard(operation.operation_id)


async def send_last_changes(attempt: Attempt) -> None:
    """Send a snapshot once the node confirms that no task has the volumes.

    The store alone does not prove that: the planner forgets the tasks of a node that was down.
    """
    stored = await list_stored_volumes(attempt.term, attempt.pins[0].node_id)
    for volume in filter(None, (stored.get(pin.volume) for pin in attempt.pins)):
        require_no_kept_container(volume)
        if tasks := [user for user in volume.users if "/" in user]:  # PROJECT/SERVICE.SLOT
            raise FailedPrecondition(f"{tasks[0]} has not stopped", retryable=True)
    snapshot_id = await _send_snapshot(attempt)
    await attempt.finish(result=lambda operation: replace(operation, snapshot_id=snapshot_id))


async def _send_snapshot(attempt: Attempt) -> str:
    term, node_id = attempt.term, attempt.node_id
    async with term.lock_round(attempt.find_group(term.view()), node_id):
        group = attempt.find_group(term.view())
        return await run_round(term, group, node_id, term.health_of(group), attempt.count)


async def promote(attempt: Attempt) -> None:
    """Switch to the snapshot with the last changes."""
    node_id, operation = attempt.node_id, attempt.operation

    def describe(view: ReplicationView, group: VolumeGroup) -> list[EventDraft]:
        # An apply may have tied the services to their node since they were stopped.
        if reason := explain_immovable(group) or view.explain_ineligible(group, node_id):
            raise FailedPrecondition(f"{group.display_name} cannot move: {reason}")
        return promotion.describe_move(view, group, node_id, operation.by)

    await _switch(attempt, Takeover(node_id, PoolSnapshot(operation.snapshot_id), 0.0), describe)


async def _switch(
    attempt: Attempt,
    takeover: Takeover,
    describe: Callable[[ReplicationView, VolumeGroup], list[EventDraft]],
) -> None:
    """Make a replica writable, then pin the volumes to it; `describe` may refuse that."""
    term, node_id, view = attempt.term, takeover.node_id, attempt.term.view()
    group = attempt.find_group(view)
    volumes = tuple(v.for_node for v in promotion.promote_volumes(view, group, takeover))
    # A stale copy there may equal a snapshot that was never sent, and that a round removes.
    clone = ReplicaCommand(
        ReplicaAction.CLONE,
        volumes,
        takeover.snapshot.snapshot_id,
        suffix="diverged",
        always_keeps=True,
    )

    def build(view: ReplicationView) -> PinChange:
        now = attempt.find_group(view)
        kept = promotion.describe_kept(view, now.key.project, node_id, report.kept_volumes)
        promoted = promotion.promote_volumes(view, now, takeover)
        pins = [term.first_leases.add_to(attempt.operation.operation_id, v) for v in promoted]
        return pins, [*describe(view, now), *kept]

    age_s, loss_max_s = takeover.snapshot.age_s, takeover.loss_max_s
    async with term.lock_copies(node_id, group.key.project):
        try:
            report = await term.execute(node_id, clone)
            await attempt.finish(
                build, lambda op: replace(op, node_id=node_id, age_s=age_s, loss_max_s=loss_max_s)
            )
        finally:
            term.promotion_counts[node_id] += 1  # the clean-up removes an abandoned clone


# ---- failover


async def inspect_replicas(
    term: Term, group: VolumeGroup, node_ids: Sequence[NodeId]
) -> dict[NodeId, ReplicaReport]:
    """Return the reports of those nodes that respond, and note the ages of their replicas."""
    reports = dict[NodeId, ReplicaReport]()
    inspect = ReplicaCommand(ReplicaAction.INSPECT, tuple(v.for_node for v in group.volumes))

    async def ask(node_id: NodeId) -> None:
        with contextlib.suppress(DrayError):  # a node without a report confirms nothing
            reports[node_id] = await term.execute(node_id, inspect, _INSPECT_TIMEOUT_S)
            if replica := find_replica(group.volumes, reports[node_id]):
                holder = term.health_of(group).holders.setdefault(node_id, HolderHealth())
                holder.taken_at_s = term.clock.monotonic_s() - replica.age_s

    await asyncio.gather(*map(ask, filter(term.view().is_connected, node_ids)))
    return reports


class Failover:
    """Replaces lost copies by replicas, during one term."""

    def __init__(self, term: Term, lease_sync: LeaseSync) -> None:
        self._term = term
        self._lease_sync = lease_sync
        self._slots = asyncio.Semaphore(_TAKEOVERS_MAX)

    async def preview(self, group: VolumeGroup, node_id: NodeId | None) -> Takeover:
        """Return what a recovery would promote, without revoking a lease.

        Raises:
            Unavailable: The old node's lease has yet to expire.
            NotFound: No replica can be used.
        """
        stopped_s = await self._stop_writers(group, is_dry_run=True)
        return await self._choose(
            group, (node_id,) if node_id else group.holders, stopped_s, is_manual=True
        )

    async def take_over(self, attempt: Attempt) -> None:
        """Fence the old node, and promote the newest replica that can be promoted.

        A user answers for a node that no lease can stop, and for the age of the replica.
        """
        async with self._slots:
            group, operation = attempt.find_group(self._term.view()), attempt.operation
            candidates = [operation.node_id] if operation.node_id else list(group.holders)
            if operation.kind == Kind.FAILOVER:
                await self._require_turn(group)
                candidates = self._drop_unprepared(group, candidates)
            stopped_s = await self._stop_writers(group, is_dry_run=False)
            if operation.kind == Kind.FAILOVER and isinstance(stopped_s, str):
                raise FailedPrecondition(stopped_s)
            is_manual = operation.kind != Kind.FAILOVER
            failure: DrayError | None = None
            while True:
                try:
                    takeover = await self._choose(group, candidates, stopped_s, is_manual=is_manual)
                except NotFound as error:
                    # The reason why a replica was refused says more than that no other is left.
                    raise failure or error from None
                candidates.remove(takeover.node_id)
                try:
                    return await self._promote(attempt, group, takeover)
                except DrayError as error:
                    failure = error

    async def _require_turn(self, group: VolumeGroup) -> None:
        """Raise `Unavailable` while an automatic failover has to wait; nothing is revoked yet."""
        view = self._term.view()
        if silence_s := delays.find_default_silence_s(view, group):
            reports = await self._lease_sync.ask_witnesses(group, revoke=False)
            _measure_stop(view, group, leases.assume_revoked(reports, silence_s), silence_s)
        groups = self._term.list_groups(view.snapshot)
        if database := file_order.find_awaited_database(view, group, groups):
            raise Unavailable(
                f"it waits for the failover of {database.display_name}, whose data may refer to "
                "its files"
            )

    def _drop_unprepared(self, group: VolumeGroup, node_ids: Sequence[NodeId]) -> list[NodeId]:
        """Leave out the nodes on which the services could not start: the writes might return.

        Raises:
            Unavailable: No connected node is left.
        """
        view, checks = self._term.view(), self._term.health_of(group).image_checks
        reasons = {
            node_id: explain_unprepared(view, group, node_id, checks, [Role.USER])
            for node_id in filter(view.is_connected, node_ids)
        }
        if reasons and all(reasons.values()):
            raise Unavailable("; ".join(reasons.values()))
        return [node_id for node_id in node_ids if not reasons.get(node_id)]

    async def _promote(self, attempt: Attempt, group: VolumeGroup, takeover: Takeover) -> None:
        def describe(view: ReplicationView, now: VolumeGroup) -> list[EventDraft]:
            if not promotion.is_copy_lost(view, now) or _list_leases(now) != _list_leases(group):
                raise FailedPrecondition(f"{view.name_of(now.node_id)} is back with its data")
            is_automatic = attempt.operation.kind == Kind.FAILOVER
            if is_automatic and (reason := promotion.explain_excess_loss(view, now, takeover)):
                raise FailedPrecondition(reason)
            # Another group of the lost node may have taken the capacity meanwhile.
            if reason := view.explain_misfit(now, takeover.node_id, with_sidecars=False):
                raise FailedPrecondition(reason)
            return promotion.describe_failover(view, now, takeover, attempt.operation.by)

        view = self._term.view()
        describe(view, attempt.find_group(view))  # a refusal must not leave a clone
        await _switch(attempt, takeover, describe)

    async def _choose(
        self,
        group: VolumeGroup,
        node_ids: Sequence[NodeId],
        stopped_s: float | str,
        *,
        is_manual: bool,
    ) -> Takeover:
        """Prefer the node and the round from which the rest of the project starts."""
        reports = await inspect_replicas(self._term, group, node_ids)
        database_ids = await self._list_database_ids(group, list(reports))
        view, proven_s = self._term.view(), None if isinstance(stopped_s, str) else stopped_s

        def choose(among: Mapping[NodeId, ReplicaReport]) -> Takeover | str:
            # Just after a move, the only replica may be the moved snapshot, on the drained node.
            return promotion.choose_takeover(
                view, group, node_ids, among, proven_s, with_origin=True, with_drained=not is_manual
            )

        whole = {
            node_id: file_order.drop_incomplete_round(group, report, database_ids)
            for node_id, report in reports.items()
        }
        gone = file_order.list_failed_over(group, self._term.list_groups(view.snapshot))
        beside = {other.node_id: whole[other.node_id] for other in gone if other.node_id in whole}
        for takeover in map(choose, (beside, whole)):
            if not isinstance(takeover, str) and (
                is_manual or not promotion.explain_excess_loss(view, group, takeover)
            ):
                return takeover
        takeover = choose(reports)
        if isinstance(takeover, str):
            raise NotFound(f"no replica of {group.display_name} can be used: {takeover}")
        return takeover

    async def _list_database_ids(self, files: VolumeGroup, node_ids: Sequence[NodeId]) -> list[str]:
        """Return the snapshots from which a group's databases have started, or would start."""
        view = self._term.view()
        groups = self._term.list_groups(view.snapshot)
        if not view.is_lost(files.node_id):  # its databases keep their current copies
            return []
        gone = file_order.list_failed_over(files, groups)
        ids = [other.volumes[0].state.promotions[-1].snapshot_id for other in gone]
        for database in file_order.list_databases(files, groups):
            reports = await inspect_replicas(self._term, database, node_ids)
            replicas = (find_replica(database.volumes, report) for report in reports.values())
            ids += (replica.snapshot_id for replica in replicas if replica)
        return ids

    async def _stop_writers(self, group: VolumeGroup, *, is_dry_run: bool) -> float | str:
        """Revoke a group's leases; return for how long nothing has written, or why something may.

        Raises:
            Unavailable: A witness has heard from the node lately; it may be silent for good.
        """
        term = self._term
        old = term.view().name_of(group.node_id)
        if promotion.has_failed_without_copy(term.view(), group):
            return 0.0  # since when is unknown, so the whole age of the replica counts as lost
        if not term.view().is_lost(group.node_id):
            return f"{old} is up, and has no such volume"
        if not all(is_armed(volume.state.leases) for volume in group.volumes):
            if leases.lacks_third_node(term.view().snapshot, group.node_id):
                return f"with only two nodes, nothing proves that {old} has stopped writing"
            return f"{old} has no write lease that could stop it"
        if not is_dry_run:
            await term.update(
                group,
                lambda volume: replace(
                    volume.state,
                    leases=tuple(replace(item, is_revoked=True) for item in volume.state.leases),
                ),
            )
        reports = await self._lease_sync.ask_witnesses(group, revoke=not is_dry_run)
        if is_dry_run:
            reports = leases.assume_revoked(reports)
        return _measure_stop(term.view(), group, reports, REVOCATION_SILENCE_S)


def _measure_stop(
    view: ReplicationView, group: VolumeGroup, reports: leases.WitnessReports, silence_s: float
) -> float | str:
    """Return for how long nothing has written to a group, or why something may.

    Raises:
        Unavailable: A witness has heard from the node within `silence_s`, or within its lease.
    """
    stopped = [leases.measure_stopped_s(v.state.leases, reports) for v in group.volumes]
    if None not in stopped:
        return min(value for value in stopped if value is not None)
    old = view.name_of(group.node_id)
    all_leases = [lease for volume in group.volumes for lease in volume.state.leases]
    for node_id, states in reports.items():
        for lease in all_leases:
            state = states.get(lease.lease_id)
            needed_s = max(silence_s, delays.find_expiry_silence_s(lease))
            if state and not leases.has_expired(lease, state) and state.silent_s < needed_s:
                raise Unavailable(
                    f"{old} may still be writing: {view.name_of(node_id)} has heard from it "
                    f"within the last {needed_s:g} s",
                    hint="retry in a moment, or switch it off",
                )
    absent = {view.name_of(n) for x in all_leases for n in x.witnesses if n not in reports}
    return f"{old} may still be writing, since its witness {', '.join(sorted(absent))} is silent"


def _list_leases(group: VolumeGroup) -> Mapping[VolumeKey, list[str]]:
    return {v.key: [lease.lease_id for lease in v.state.leases] for v in group.volumes}
