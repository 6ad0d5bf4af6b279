"""Runs rounds: each takes a snapshot of a group's volumes, and sends it to one holder.

The node of a continuously replicated group sends its changes itself. A periodic round then only
checks the replica, and sends a snapshot if the node has fallen behind.

Between taking a database's snapshot and sending it, a round runs those of the project's files.
Files that need a periodic snapshot ask for such a round instead of going alone.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.replication import ReplicaAction, ReplicaCommand, ReplicaReport
from dray.cluster.round_marks import make_round_mark
from dray.errors import DrayError, ErrorCode, FailedPrecondition, Unavailable
from dray.names import NodeId
from dray.scheduler.features.volumes.connection import NodePair
from dray.scheduler.features.volumes.core.file_order import (
    list_awaited_files,
    list_databases,
    may_send_files,
)
from dray.scheduler.features.volumes.core.health import GroupHealth, HolderHealth
from dray.scheduler.features.volumes.core.releases import (
    get_last_snapshot_id,
    get_undo_snapshot_id,
    list_obsolete,
)
from dray.scheduler.features.volumes.core.snapshots import (
    find_in_report,
    find_replica,
    keep_remnant,
    name_snapshot,
    plan_replication_round,
)
from dray.scheduler.features.volumes.term import Term
from dray.scheduler.planning.replication.groups import GroupVolume, VolumeGroup
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.utils.backoff import Backoff

RETRY_BACKOFF: Final = Backoff(first_s=2.0, max_s=2_048.0)
RETRY_INTERVAL_MAX_S: Final = 300.0
CHECK_INTERVAL_MIN_S: Final = 4.0  # a replica that would be due sooner gets its snapshot at once
FIRST_ROUND_DELAY_S: Final = 4.0  # after a move or a failover
CONVERTED_ROUND_DELAY_S: Final = 8.0  # the project's services start one after the other
SHUTDOWN_INTERVAL_S: Final = 1.0
SHUTDOWN_FAILURES_MAX: Final = 3  # fewer than it takes to replace a holder
FILES_POLL_INTERVAL_S: Final = 0.05
FILES_RECHECK_INTERVAL_S: Final = 5.0
DATABASE_WAIT_MAX_S: Final = 3.0  # then files go alone; `volume_loss` leaves 5 s for a round


def find_due_time(view: ReplicationView, group: VolumeGroup, holder: HolderHealth) -> float:
    """Return when the next round to a holder starts.

    Rounds follow each other while the group's host shuts down. One sends the last writes, and the
    next shows the node, by its parent, that they have arrived.
    """
    is_shutting_down = _is_shutting_down(view, group)
    if holder.taken_at_s is None and not is_shutting_down and _are_services_starting(view, group):
        return math.inf  # a first copy would slow down the start that clients are waiting for
    if holder.has_waiting_files and not holder.failures:
        return 0.0
    if not is_shutting_down or holder.failures >= SHUTDOWN_FAILURES_MAX:
        return holder.due_at_s
    if holder.taken_at_s is None:
        return 0.0
    return min(holder.due_at_s, holder.taken_at_s + SHUTDOWN_INTERVAL_S)


def _are_services_starting(view: ReplicationView, group: VolumeGroup) -> bool:
    volume = group.volumes[0]
    age_s = view.now_unix_s - volume.pin.since_unix_s
    is_converted = 0 <= view.now_unix_s - volume.state.converted_unix_s < CONVERTED_ROUND_DELAY_S
    was_paused = is_converted and volume.state.converted_unix_s > 0 and bool(group.running_services)
    return was_paused or (bool(volume.state.promotions) and 0 <= age_s < FIRST_ROUND_DELAY_S)


def _is_shutting_down(view: ReplicationView, group: VolumeGroup) -> bool:
    node = view.observed.nodes.get(group.node_id)
    return node is not None and node.info is not None and node.info.awaits_last_snapshots


def choose_retry_delay_s(state: HolderHealth, interval_s: float) -> float:
    """Return the delay after a failed round; only refusals, which cost a transfer, make it long."""
    if state.holder_failures:
        return min(RETRY_BACKOFF.step_s(state.holder_failures), RETRY_INTERVAL_MAX_S)
    return min(RETRY_BACKOFF.step_s(state.failures), interval_s)


async def run_round(
    term: Term,
    group: VolumeGroup,
    holder_id: NodeId,
    health: GroupHealth,
    on_bytes: Callable[[int], None],
    *,
    is_periodic: bool = False,
    only_if_changed: bool = False,
    database_id: str = "",
) -> str:
    """Bring a holder up to date, record the result in `health`, and return the snapshot's id.

    A periodic round may instead accept a recent replica that lacks the last changes. With
    `only_if_changed`, it may accept one that lacks nothing. A periodic round that leaves its
    files to a database's round returns "".

    Args:
        database_id: The holder's replica of the database whose round sends these files.

    Raises:
        DrayError: It failed; the holder still has the replica that it had.
    """
    state = health.holders.setdefault(holder_id, HolderHealth())
    began_s = term.clock.monotonic_s()
    may_skip = (is_periodic or only_if_changed) and group.is_continuous and not state.failures
    may_skip = may_skip and not state.has_waiting_files
    may_wait = is_periodic and state.is_synced and not state.awaits_database
    if (may_skip or may_wait) and _is_shutting_down(term.view(), group):
        may_skip = may_wait = False
    if may_wait and not may_skip and _ask_databases(term, group, holder_id, state):
        return ""
    pair = None
    try:
        async with term.connect_pair(group, holder_id) as pair:
            current = _Round(term, group, holder_id, health, pair, database_id)
            snapshot_id = await current.run(
                on_bytes, may_skip=may_skip, may_lag=is_periodic, may_wait=may_wait
            )
    except DrayError as error:
        state.is_synced, state.error = False, str(error)
        state.failures += 1
        state.holder_failures += pair is not None and pair.holder.has_refused
        state.due_at_s = term.clock.monotonic_s() + choose_retry_delay_s(state, group.interval_s)
        raise
    if not snapshot_id:
        return ""
    taken_at_s = began_s - current.accepted_age_s
    health.holders[holder_id] = HolderHealth(
        taken_at_s, is_synced=True, error=current.warning, due_at_s=taken_at_s + group.interval_s
    )
    health.holders[holder_id].has_waiting_files = state.has_waiting_files
    return snapshot_id


def _ask_databases(term: Term, files: VolumeGroup, holder_id: NodeId, state: HolderHealth) -> bool:
    """Make the rounds of the files' databases due; return whether the files wait for them."""
    for database in list_databases(files, term.list_groups(term.view().snapshot)):
        other = term.health_of(database).holders.get(holder_id)
        if other and other.is_synced and holder_id in database.holders and not database.is_held:
            other.has_waiting_files = state.awaits_database = True
            state.due_at_s = term.clock.monotonic_s() + DATABASE_WAIT_MAX_S
    return state.awaits_database


class _Round:
    """One round, with its connections open.

    Attributes:
        warning: What will soon make the volume's writes fail; empty: nothing.
        accepted_age_s: The age of the replica that it has left as it was; otherwise 0.
    """

    def __init__(
        self,
        term: Term,
        group: VolumeGroup,
        holder_id: NodeId,
        health: GroupHealth,
        pair: NodePair,
        database_id: str,
    ) -> None:
        self.warning = ""
        self.accepted_age_s = 0.0
        self._term = term
        self._group = group
        self._holder_id = holder_id
        self._health = health
        self._database_id = database_id
        self._pair = pair
        self._source = pair.source
        self._holder = pair.holder

    async def run(
        self, on_bytes: Callable[[int], None], *, may_skip: bool, may_lag: bool, may_wait: bool
    ) -> str:
        """Prune both nodes, take the snapshot, and send it."""
        volumes, state = self._group.replicated, self._health.holders[self._holder_id]
        inspect = ReplicaCommand(ReplicaAction.INSPECT, tuple(item.for_node for item in volumes))
        on_holder = await self._holder.execute(inspect)
        replica = find_replica(volumes, on_holder)
        state.taken_at_s = self._term.clock.monotonic_s() - replica.age_s if replica else None
        compare = replace(inspect, snapshot_id=replica.snapshot_id if replica and may_skip else "")
        on_source = await self._source.execute(compare)
        await self._require_pooled(volumes, on_source)
        others = [node for node in self._group.holders if node != self._holder_id]
        plans = plan_replication_round(
            volumes,
            on_source,
            on_holder,
            other_holders=others,
            are_others_synced=set(others) <= set(self._health.synced),
        )
        for plan in plans:
            for command in keep_remnant(
                plan.volume.pin, find_in_report(on_holder, plan.volume.pin.volume)
            ):
                await self._holder.execute(command)
            if plan.volume.pin.is_held:
                continue  # its services are down for this round, so a later one prunes
            prune = ReplicaCommand(ReplicaAction.PRUNE, (plan.volume.for_node,))
            if ids := plan.obsolete_on_source + self._list_old_releases(plan.volume, on_source):
                await self._source.execute(replace(prune, remove_ids=ids))
            if plan.obsolete_on_holder:
                await self._holder.execute(replace(prune, remove_ids=plan.obsolete_on_holder))
        is_recent = on_source.is_unchanged or (may_lag and on_source.sends_changes)
        if replica and is_recent and await self._accept_replica(compare, on_source):
            self._note_warning(on_source)
            return replica.snapshot_id
        if may_wait and _ask_databases(self._term, self._group, self._holder_id, state):
            return ""
        unique, replica_id = self._term.environment.random_bytes(8).hex(), ""
        if replica:
            replica_id = replica.snapshot_id
            unique += make_round_mark(self._database_id, replica_id) if self._database_id else ""
        is_final = _is_shutting_down(self._term.view(), self._group)
        snapshot_id = name_snapshot(self._holder_id, unique, is_final=is_final)
        report = await self._source.execute(
            replace(inspect, action=ReplicaAction.SNAPSHOT, snapshot_id=snapshot_id)
        )
        self._note_warning(report)
        try:
            await self._send_files(state, replica_id)
        finally:
            state.awaited_files = ""
        # The holder's parent may be damaged. If it is merely full, the difference may still fit.
        is_full = state.holder_failures > 0 and state.holder_failures % 2 == 0
        for plan in plans:
            parent_id = "" if is_full else plan.parent_id
            volume = plan.volume.for_node
            await self._pair.transfer_snapshot(volume, snapshot_id, parent_id, on_bytes)
        self._term.environment.log.debug(
            "volume replicated",
            volume=self._group.display_name,
            node=self._holder.name,
            pause_ms=round(report.paused_s * 1000),
        )
        return snapshot_id

    def _list_old_releases(self, volume: GroupVolume, report: ReplicaReport) -> tuple[str, ...]:
        snapshot = self._term.view().snapshot
        pin = snapshot.volume_pins.get(volume.key)
        if pin is None or pin.is_reverting:  # the project no longer names that revert's snapshot
            return ()
        needed_id = get_undo_snapshot_id(snapshot, pin.project)
        last_id = get_last_snapshot_id(snapshot, pin.project)
        return list_obsolete(find_in_report(report, pin.volume), needed_id, last_id)

    async def _send_files(self, state: HolderHealth, replica_id: str) -> None:
        """Wait until the holder has all files that the group's snapshot may refer to.

        It does not wait for their first copy, which may take hours or never fit.
        """
        term, holder_id, done = self._term, self._holder_id, set[VolumeKey]()

        def list_remaining() -> list[VolumeGroup]:
            view = term.view()
            groups = term.list_groups(view.snapshot)
            awaited = list_awaited_files(view, self._group, groups, holder_id)
            return [files for files in awaited if files.key not in done]

        for files in list_remaining():
            volumes = tuple(volume.for_node for volume in files.replicated)
            report = await self._holder.execute(ReplicaCommand(ReplicaAction.INSPECT, volumes))
            if find_replica(files.replicated, report, with_origin=True) is None:
                done.add(files.key)
        state.waits_since_s, state.has_waiting_files = term.clock.monotonic_s(), False
        while remaining := list_remaining():
            state.awaited_files = remaining[0].display_name
            lock = term.lock_round(remaining[0], holder_id)
            try:
                async with asyncio.timeout(FILES_RECHECK_INTERVAL_S):
                    await lock.acquire()
            except TimeoutError:  # a deployment may have changed which group waits for which
                continue
            try:
                is_unchanged = list_remaining()[:1] == remaining[:1]
                if is_unchanged and may_send_files(remaining[0]):
                    await self._run_files_round(remaining[0], replica_id)
                    done.add(remaining[0].key)
                    continue
            finally:
                lock.release()
            await term.clock.sleep(FILES_POLL_INTERVAL_S)

    async def _run_files_round(self, files: VolumeGroup, replica_id: str) -> None:
        term, health = self._term, self._term.health_of(files)
        state = health.holders.get(self._holder_id, HolderHealth())
        waits = f"it waits for {files.display_name}, whose files it may refer to"
        if state.holder_failures and term.clock.monotonic_s() < state.due_at_s:
            raise Unavailable(f"{waits}: {state.error}")
        # Another database may arrive in between, and need these files.
        is_only = len(list_databases(files, term.list_groups(term.view().snapshot))) == 1
        try:
            await run_round(
                term,
                files,
                self._holder_id,
                health,
                lambda _: None,
                only_if_changed=True,
                database_id=replica_id if is_only else "",
            )
        except DrayError as error:
            raise Unavailable(f"{waits}: {error}") from error

    async def _accept_replica(self, compare: ReplicaCommand, on_source: ReplicaReport) -> bool:
        """Return whether the holder has a recent replica without another snapshot."""
        report = await self._holder.execute(
            replace(compare, renews_snapshot=on_source.is_unchanged)
        )
        replica = find_replica(self._group.replicated, report)
        if replica is None or replica.age_s > self._group.interval_s - CHECK_INTERVAL_MIN_S:
            return False  # also if the holder's release cannot renew a snapshot
        self.accepted_age_s = replica.age_s
        return True

    def _note_warning(self, report: ReplicaReport) -> None:
        if report.pool_warning:
            self.warning = f"the storage pool of {self._source.name} {report.pool_warning}"

    async def _require_pooled(self, volumes: Sequence[GroupVolume], report: ReplicaReport) -> None:
        """Refuse a volume that is not in its node's pool, and have a plain one converted again."""
        absent = [v for v in volumes if not find_in_report(report, v.pin.volume).is_writable]
        if not absent:
            return
        name, keys = absent[0].display_name, {volume.key for volume in absent}
        missing = FailedPrecondition(
            f"{name} is missing from the pool of {self._source.name}",
            hint=f"if it was deleted, `dray volume failover {name}` uses a replica",
        )
        # Only the node can tell a restored volume from a deleted one: its reports lag behind.
        # If only the Docker volume was removed, this creates it again.
        prepare = ReplicaCommand(ReplicaAction.PREPARE, tuple(item.for_node for item in absent))
        try:
            await self._source.execute(prepare)
        except DrayError as error:
            if error.code is not ErrorCode.NOT_FOUND:
                raise
            raise missing from error
        await self._term.update(
            self._group,
            lambda item: replace(item.state, is_pooled=False) if item.key in keys else item.state,
        )
        raise missing
