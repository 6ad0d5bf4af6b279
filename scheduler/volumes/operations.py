"""Converts a group of volumes, moves it, or fails it over to a replica."""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.replication import (
    REVOCATION_SILENCE_S,
    PoolSnapshot,
    ReplicaAction,
    ReplicaCommand,
    ReplicaReport,
)
from dray.errors import DeadlineExceeded, DrayError, ErrorCode, FailedPrecondition, Unavailable
from dray.model import EventKind, EventLevel
from dray.names import NodeId
from dray.scheduler.api.core.events import EventDraft
from dray.scheduler.nodes.core.image_sources import can_copy_by_name
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.volumes.core import leases, promotion
from dray.scheduler.volumes.core.groups import (
    VolumeGroup,
    lineage_of,
    list_group_images,
    list_group_tasks,
)
from dray.scheduler.volumes.core.health import GroupHealth, HolderHealth
from dray.scheduler.volumes.core.nodes import ClusterView
from dray.scheduler.volumes.core.promotion import Takeover
from dray.scheduler.volumes.core.snapshots import find_in_report, find_replica
from dray.scheduler.volumes.lease_sync import LeaseSync
from dray.scheduler.volumes.rounds import run_round
from dray.scheduler.volumes.term import Change, Term
from dray.views import TransferProgress

__all__ = ["OnProgress", "Operations", "Postponed"]

OnProgress = Callable[[TransferProgress], None]
CATCH_UP_ROUNDS_MAX: Final = 5
CAUGHT_UP_ROUND_S: Final = 2.0  # after a round this short, the services stop for the last one
STOP_MARGIN_S: Final = 60.0  # beyond their own grace periods
CONTAINER_REMOVAL_TIMEOUT_S: Final = 30.0
_RETRY_INTERVAL_S: Final = 0.5
_POLL_INTERVAL_S: Final = 0.05
_INSPECT_TIMEOUT_S: Final = 5.0


class Postponed(FailedPrecondition):
    """A job or an update is running, which stopping the services would make fail."""


class Operations:
    """The operations of one term; a volume has one at a time.

    Attributes:
        activity_by_volume: What is being done with each claimed volume.
        round_locks: Let one round run at a time, by group and holder.
    """

    def __init__(self, term: Term, lease_sync: LeaseSync) -> None:
        """Start without operations."""
        self.term = term
        self._lease_sync = lease_sync
        self._health: dict[tuple[VolumeKey, str], GroupHealth] = {}
        self.activity_by_volume: dict[VolumeKey, str] = {}
        self.round_locks: defaultdict[tuple[VolumeKey, str, NodeId], asyncio.Lock] = defaultdict(
            asyncio.Lock
        )

    def health_of(self, group: VolumeGroup) -> GroupHealth:
        """Return what is known of a group's present copies."""
        return self._health.setdefault(_identify(group), GroupHealth())

    def lock_round(self, group: VolumeGroup, holder_id: NodeId) -> asyncio.Lock:
        """Return the lock of the rounds to one holder."""
        return self.round_locks[(*_identify(group), holder_id)]

    def forget_other_groups(self, groups: Sequence[VolumeGroup]) -> None:
        """Drop what is known of groups that no longer exist."""
        present = set(map(_identify, groups))
        self._health = {key: health for key, health in self._health.items() if key in present}
        for key in [key for key in self.round_locks if key[:2] not in present]:
            del self.round_locks[key]

    def activity_of(self, group: VolumeGroup) -> str:
        """Return the operation that has claimed a volume of a group; empty: none has."""
        return next(filter(None, (self.activity_by_volume.get(v.key) for v in group.volumes)), "")

    @contextlib.contextmanager
    def claim(self, group: VolumeGroup, activity: str) -> Iterator[None]:
        """Reserve a group's volumes. Once nothing claims a held volume, the loop releases it.

        Raises:
            FailedPrecondition: Another operation has one.
        """
        if running := self.activity_of(group):
            raise FailedPrecondition(
                f"{group.display_name} is busy: {running}", hint="retry when that has finished"
            )
        self.activity_by_volume.update((volume.key, activity) for volume in group.volumes)
        try:
            yield
        finally:
            for volume in group.volumes:
                del self.activity_by_volume[volume.key]

    # ---- stopping the services

    async def hold(self, group: VolumeGroup) -> None:
        """Stop the tasks of a claimed group, and keep new ones from starting.

        Raises:
            DrayError: A job or an update would fail, or the tasks do not stop.
        """
        term = self.term

        def build(view: ClusterView, now: VolumeGroup) -> Change:
            _refuse_if_busy(view, now)
            return [item.with_state(replace(item.state, is_held=True)) for item in now.volumes], ()

        began_s = term.clock.monotonic_s()
        await term.commit(group, build)
        graces = (spec.task.container.stop_grace_s for spec in group.services.values())
        deadline_s = term.clock.monotonic_s() + 2 * max(graces, default=0.0) + STOP_MARGIN_S
        while list_group_tasks((view := term.view()).snapshot, group):
            if term.clock.monotonic_s() > deadline_s or view.is_lost(group.node_id):
                raise DeadlineExceeded(f"the services of {group.display_name} have not stopped")
            await term.clock.sleep(_POLL_INTERVAL_S)
        # The planner forgets the tasks of a node that is down, although they may still run.
        steady_s, elapsed_s = (
            view.seconds_in_condition(group.node_id),
            term.clock.monotonic_s() - began_s,
        )
        if view.is_lost(group.node_id) or steady_s + _POLL_INTERVAL_S < elapsed_s:
            raise Unavailable(f"{view.name_of(group.node_id)} lost its connection meanwhile")

    # ---- conversion

    async def convert(self, group: VolumeGroup) -> None:
        """Move a claimed group's volumes into their node's pool or out of it, as the file says."""
        term, node_id = self.term, group.node_id
        inspect = ReplicaCommand(ReplicaAction.INSPECT, tuple(v.for_node for v in group.volumes))
        await self._store_places(group, await term.execute(node_id, inspect))
        group = term.refresh(term.view(), group)
        volumes = [volume for volume in group.volumes if volume.needs_conversion]
        if not volumes:
            return
        _refuse_if_busy(term.view(), group)
        names = tuple(volume.for_node for volume in volumes)
        await term.execute(node_id, ReplicaCommand(ReplicaAction.PREPARE, names), None)
        await self.hold(group)
        events = []
        for volume in volumes:
            is_in = volume.spec.copies > 1
            action = ReplicaAction.MOVE_INTO_POOL if is_in else ReplicaAction.MOVE_OUT_OF_POOL
            await self._execute_when_unused(node_id, ReplicaCommand(action, (volume.for_node,)))
            name, kind = volume.display_name, "replicated" if is_in else "plain"
            text = f"volume {name} was converted into a {kind} volume"
            events.append(
                EventDraft(EventKind.VOLUME, EventLevel.INFO, name, text, "volume converted")
            )
        await self._store_places(group, await term.execute(node_id, inspect), events)

    async def _execute_when_unused(self, node_id: NodeId, command: ReplicaCommand) -> None:
        """Retry a command while its node still has the container of a task that has stopped."""
        clock = self.term.clock
        deadline_s = clock.monotonic_s() + CONTAINER_REMOVAL_TIMEOUT_S
        while True:
            try:
                await self.term.execute(node_id, command, None)
            except DrayError as error:
                is_in_use = error.retryable and error.code is ErrorCode.FAILED_PRECONDITION
                if not is_in_use or clock.monotonic_s() > deadline_s:
                    raise
                await clock.sleep(_RETRY_INTERVAL_S)
            else:
                return

    async def _store_places(
        self, group: VolumeGroup, report: ReplicaReport, events: Sequence[EventDraft] = ()
    ) -> None:
        """Record which volumes are in the pool, and release them."""

        def build(_: ClusterView, now: VolumeGroup) -> Change:
            volumes = []
            for volume in now.volumes:
                state = replace(volume.state, is_held=False)
                if find_in_report(report, volume.pin.volume).is_writable:
                    state = replace(state, is_pooled=True)
                elif volume.spec.copies == 1:
                    state = replace(state, is_pooled=False, holders=(), leases=(), problem="")
                volumes.append(volume.with_state(state))
            return volumes, events

        await self.term.commit(group, build)

    # ---- planned moves

    def choose_destination(self, group: VolumeGroup, requested: NodeId | None) -> NodeId:
        """Return the node that a group can move to now.

        Raises:
            FailedPrecondition: There is none, or it is not the requested one.
        """
        view, synced = self.term.view(), self.health_of(group).synced
        if not view.is_connected(group.node_id):
            name = group.volumes[0].display_name
            raise FailedPrecondition(
                f"{group.display_name} cannot move: {view.name_of(group.node_id)} does not respond",
                hint=f"if the node is lost, see `dray volume recover {name}`",
            )
        if requested == group.node_id:
            raise FailedPrecondition(
                f"{group.display_name} is on {view.name_of(requested)} already"
            )
        if reason := promotion.explain_immovable(group):
            raise FailedPrecondition(f"{group.display_name} cannot move: {reason}")
        _refuse_if_busy(view, group)
        candidates = (
            [requested] if requested else sorted(group.holders, key=lambda n: n not in synced)
        )
        reasons = {node_id: view.explain_unsuitable(group, node_id) for node_id in candidates}
        for node_id, reason in reasons.items():
            if not reason:
                return node_id
        cause = "; ".join(reasons.values()) or "it has no replica"
        raise FailedPrecondition(f"{group.display_name} cannot move: {cause}")

    async def move(
        self, group: VolumeGroup, node_id: NodeId, on_progress: OnProgress, by: str
    ) -> None:
        """Move a claimed group without loss; its services stop only for the last difference."""
        term, health = self.term, self.health_of(group)
        progress = TransferProgress("copying")

        def count(size_bytes: int) -> None:
            nonlocal progress
            progress = replace(progress, done_bytes=progress.done_bytes + size_bytes)
            on_progress(progress)

        def describe(view: ClusterView, now: VolumeGroup) -> list[EventDraft]:
            is_held = all(volume.pin.is_held for volume in now.volumes)
            if not is_held or list_group_tasks(view.snapshot, now):
                raise FailedPrecondition(f"a task has started on {now.display_name} meanwhile")
            return promotion.describe_move(view, now, node_id, by)

        on_progress(TransferProgress("pulling its images"))
        await self._pull_images(group, node_id)
        holders = tuple(dict.fromkeys((*group.holders, node_id)))
        await term.update(group, lambda volume: replace(volume.state, holders=holders))
        on_progress(progress)
        async with self.lock_round(group, node_id):
            for _ in range(CATCH_UP_ROUNDS_MAX):
                began_s = term.clock.monotonic_s()
                await run_round(term, term.refresh(term.view(), group), node_id, health, count)
                if term.clock.monotonic_s() - began_s < CAUGHT_UP_ROUND_S:
                    break
            group = term.refresh(term.view(), group)
            self.choose_destination(group, node_id)
            on_progress(progress := replace(progress, step="stopping its services"))
            async with self._warn_of_failed_move(group, node_id, by):
                await self.hold(group)
                on_progress(progress := TransferProgress("copying the last changes"))
                snapshot_id = await run_round(term, group, node_id, health, count)
                takeover = Takeover(node_id, PoolSnapshot(snapshot_id), 0.0)
                await self._take_over(group, takeover, describe, fences_tasks=True)

    async def _pull_images(self, group: VolumeGroup, node_id: NodeId) -> None:
        """Refuse a move if the node lacks an image that the new task could not copy either."""
        view = self.term.view()
        records = filter(None, map(view.snapshot.services.get, group.running_services))
        needed = {
            record.spec.pinned_image.reference
            for record in records
            if not can_copy_by_name(view.snapshot, record)
        }
        for image in list_group_images(view.snapshot, group):
            failure = await self.term.images.pull(node_id, (image,))
            if failure and image.reference in needed:
                raise FailedPrecondition(
                    f"{group.display_name} cannot move: {view.name_of(node_id)} {failure}",
                    hint="nothing was stopped; make the registry reachable, or `docker load` the "
                    "image there",
                )

    @contextlib.asynccontextmanager
    async def _warn_of_failed_move(
        self, group: VolumeGroup, node_id: NodeId, by: str
    ) -> AsyncIterator[None]:
        """Explain in an event why the services were stopped although they have not moved."""
        try:
            yield
        except Postponed:  # nothing was stopped
            raise
        except DrayError as error:
            with contextlib.suppress(DrayError):
                view = self.term.view()
                await self.term.emit(
                    promotion.describe_failed_move(view, group, node_id, error, by)
                )
            raise

    # ---- failover

    async def stop_writers(self, group: VolumeGroup, *, is_dry_run: bool = False) -> float | str:
        """Revoke a group's leases; return for how long nothing has written, or why something may.

        Raises:
            Unavailable: A witness has heard from the node lately; it may be silent for good.
        """
        term = self.term
        old = term.view().name_of(group.node_id)
        if not all(leases.is_armed(volume.state.leases) for volume in group.volumes):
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
        stopped = [leases.measure_stopped_s(v.state.leases, reports) for v in group.volumes]
        if None not in stopped:
            return min(value for value in stopped if value is not None)
        view, all_leases = term.view(), [x for v in group.volumes for x in v.state.leases]
        for node_id, states in reports.items():
            for lease in all_leases:
                state = states.get(lease.lease_id)
                if state and not state.is_revoked and state.silent_s < REVOCATION_SILENCE_S:
                    raise Unavailable(
                        f"{old} may still be writing: {view.name_of(node_id)} has heard from it "
                        f"within the last {REVOCATION_SILENCE_S:g} s",
                        hint="retry in a moment, or switch it off",
                    )
        absent = {view.name_of(n) for x in all_leases for n in x.witnesses if n not in reports}
        return (
            f"{old} may still be writing, since its witness {', '.join(sorted(absent))} is silent"
        )

    async def find_takeover(
        self, group: VolumeGroup, node_ids: Sequence[NodeId], stopped_s: float | None
    ) -> Takeover | str:
        """Return the best replica on one of these nodes, or why there is none."""
        reports = await self.inspect_replicas(group, node_ids)
        return promotion.choose_takeover(self.term.view(), group, node_ids, reports, stopped_s)

    async def inspect_replicas(
        self, group: VolumeGroup, node_ids: Sequence[NodeId]
    ) -> dict[NodeId, ReplicaReport]:
        """Return the reports of those nodes that respond, and note the ages of their replicas."""
        term, reports = self.term, dict[NodeId, ReplicaReport]()
        inspect = ReplicaCommand(ReplicaAction.INSPECT, tuple(v.for_node for v in group.volumes))

        async def ask(node_id: NodeId) -> None:
            with contextlib.suppress(DrayError):
                reports[node_id] = await term.execute(node_id, inspect, _INSPECT_TIMEOUT_S)
                if replica := find_replica(group.volumes, reports[node_id]):
                    holder = self.health_of(group).holders.setdefault(node_id, HolderHealth())
                    holder.taken_at_s = term.clock.monotonic_s() - replica.age_s

        await asyncio.gather(*map(ask, filter(term.view().is_connected, node_ids)))
        return reports

    async def fail_over(
        self, group: VolumeGroup, takeover: Takeover, by: str, *, is_automatic: bool = False
    ) -> None:
        """Promote a replica of a claimed group, unless its node or its leases have come back.

        An automatic failover must still be due when it is committed.
        """

        def describe(view: ClusterView, now: VolumeGroup) -> list[EventDraft]:
            if not promotion.is_copy_lost(view, now) or _list_lease_ids(now) != _list_lease_ids(
                group
            ):
                raise FailedPrecondition(f"{view.name_of(now.node_id)} is back with its data")
            if is_automatic and not promotion.is_failover_due(view, now):
                raise FailedPrecondition("its services were changed meanwhile")
            if is_automatic and (reason := promotion.explain_excess_loss(view, now, takeover)):
                raise FailedPrecondition(reason)
            return promotion.describe_failover(view, now, takeover, by)

        await self._take_over(group, takeover, describe)

    async def _take_over(
        self,
        group: VolumeGroup,
        takeover: Takeover,
        describe: Callable[[ClusterView, VolumeGroup], list[EventDraft]],
        *,
        fences_tasks: bool = False,
    ) -> None:
        """Make a replica writable, then pin the volumes to it; `describe` may refuse that."""
        term, node_id, snapshot_id = self.term, takeover.node_id, takeover.snapshot.snapshot_id
        volumes = tuple(v.for_node for v in promotion.promote_volumes(term.view(), group, takeover))
        # A stale copy there may equal a snapshot that was never sent, and that a round removes.
        clone = ReplicaCommand(
            ReplicaAction.CLONE, volumes, snapshot_id, suffix="diverged", always_keeps=True
        )

        def build(view: ClusterView, now: VolumeGroup) -> Change:
            kept = promotion.describe_kept(view, now.key.project, node_id, report.kept_volumes)
            return promotion.promote_volumes(view, now, takeover), [*describe(view, now), *kept]

        async with term.copy_locks[node_id, group.key.project]:
            try:
                report = await term.execute(node_id, clone)
                await term.commit(group, build, fences_tasks=fences_tasks)
            finally:
                term.promotion_counts[node_id] += 1  # the clean-up removes an abandoned clone


def _identify(group: VolumeGroup) -> tuple[VolumeKey, str]:
    return group.key, " ".join(lineage_of(volume.pin) for volume in group.volumes)


def _list_lease_ids(group: VolumeGroup) -> Mapping[VolumeKey, list[str]]:
    return {v.key: [lease.lease_id for lease in v.state.leases] for v in group.volumes}


def _refuse_if_busy(view: ClusterView, group: VolumeGroup) -> None:
    if reason := promotion.explain_busy(view, group):
        raise Postponed(
            f"{group.display_name} is in use: {reason}", hint="retry when it has finished"
        )
