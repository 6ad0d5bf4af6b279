"""Changes volumes within one node's storage pool: conversions, reverts and forks."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.replication import (
    CopyProgress,
    ReplicaAction,
    ReplicaCommand,
    ReplicaReport,
    ReplicaVolume,
)
from dray.errors import FailedPrecondition
from dray.model import EventKind, EventLevel
from dray.scheduler.features.volumes.attempt import Attempt
from dray.scheduler.features.volumes.core.backups.volumes import find_policy_volume
from dray.scheduler.features.volumes.core.facts import key_of
from dray.scheduler.features.volumes.core.forks import build_fork_pin, find_fork_source
from dray.scheduler.features.volumes.core.intents import (
    explain_premature_conversion,
    is_conversion_due,
    refuse_if_busy,
)
from dray.scheduler.features.volumes.core.operations import Postponed
from dray.scheduler.features.volumes.core.pause_turns import TURN_PROGRESS
from dray.scheduler.features.volumes.core.releases import FORK_PREFIX
from dray.scheduler.features.volumes.core.restore_plan import describe_destination
from dray.scheduler.features.volumes.core.snapshots import find_in_report
from dray.scheduler.features.volumes.layer_checks import require_no_layer_database
from dray.scheduler.features.volumes.term import PinChange, Term
from dray.scheduler.planning.reconcile.data.handovers import list_preparing_conversions
from dray.scheduler.planning.replication.groups import GroupVolume, VolumeGroup
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.store.core.events import EventDraft
from dray.views import TransferProgress

_COPY_POLL_INTERVAL_S: Final = 0.5
_RECHECK_AFTER_S: Final = 10.0  # of copying, after which the checks before it are repeated
_REVERT_SUFFIX: Final = "before-revert"
_FORK_SUFFIX: Final = "before-fork"


# ---- conversions


async def prepare_conversion(attempt: Attempt) -> None:
    """Record where the volumes are, and copy plain ones into the pool while their services run.

    A project's conversions wait for each other here, so that the project pauses once.
    """
    term, report = attempt.term, await _inspect(attempt)
    view = term.view()
    group = attempt.find_group(view)

    def list_misplaced(view: ReplicationView) -> list[GroupVolume]:
        volumes = _with_places(attempt.find_group(view).volumes, report)
        return [volume for volume in volumes if volume.needs_conversion]

    def build(view: ReplicationView) -> PinChange:
        now = attempt.find_group(view)
        if misplaced:
            _refuse_pause(term, view, now)
            if [v.key for v in list_misplaced(view)] != [v.key for v in misplaced]:
                raise FailedPrecondition("its project was changed meanwhile", retryable=True)
        return [volume.pin for volume in _with_places(now.volumes, report)], ()

    if not (misplaced := list_misplaced(view)):
        await attempt.finish(build, is_last=True)
        return
    refuse_if_busy(view, group)
    command = ReplicaCommand(ReplicaAction.PREPARE, tuple(v.for_node for v in misplaced))
    await term.execute(group.node_id, command, None)
    await require_no_layer_database(attempt)
    try:
        if await _copy_ahead(attempt, [v for v in misplaced if v.spec.copies > 1]):
            await term.execute(group.node_id, command, None)  # much may have changed meanwhile
            await require_no_layer_database(attempt)
        await attempt.finish(build)
    finally:
        term.caught_up_moves.discard(attempt.operation.operation_id)


async def _copy_ahead(attempt: Attempt, volumes: Sequence[GroupVolume]) -> bool:
    """Wait until all copies of the project have caught up; return whether that took long."""
    term, node_id, project = attempt.term, attempt.pins[0].node_id, attempt.pins[0].project
    began_s = term.clock.monotonic_s()
    command = ReplicaCommand(ReplicaAction.COPY_INTO_POOL, tuple(v.for_node for v in volumes))
    ready_s = began_s
    while True:
        progress = CopyProgress(is_caught_up=True)
        if volumes:
            progress = (await term.execute(node_id, command, None)).copy_progress or progress
        if progress.is_caught_up:
            term.caught_up_moves.add(attempt.operation.operation_id)
            if list_preparing_conversions(term.view().snapshot, project) - term.caught_up_moves:
                attempt.show(TransferProgress("waiting for the project's other volumes"))
            elif term.take_pause_turn(attempt.find_group(term.view()), node_id, ready_s):
                return term.clock.monotonic_s() - began_s > _RECHECK_AFTER_S
            else:
                attempt.show(TURN_PROGRESS)
        else:
            term.caught_up_moves.discard(attempt.operation.operation_id)
            ready_s = term.clock.monotonic_s()
            step = "copying while its services run"
            attempt.show(TransferProgress(step, progress.done_bytes, progress.total_bytes))
        await term.clock.sleep(_COPY_POLL_INTERVAL_S)


def _refuse_pause(term: Term, view: ReplicationView, group: VolumeGroup) -> None:
    """Raise `Postponed` if this group, or another that would pause with it, must not stop now."""
    refuse_if_busy(view, group)
    if reason := explain_premature_conversion(view, group):
        raise Postponed(reason)
    for other in term.list_groups(view.snapshot):
        if other.key.project == group.key.project and is_conversion_due(view, other):
            refuse_if_busy(view, other)


async def convert(attempt: Attempt) -> None:
    """Move the volumes into their node's pool or out of it, as the file says."""
    term, events = attempt.term, []
    group = attempt.find_group(term.view())
    for volume in (volume for volume in group.volumes if volume.needs_conversion):
        is_in = volume.spec.copies > 1
        action = ReplicaAction.MOVE_INTO_POOL if is_in else ReplicaAction.MOVE_OUT_OF_POOL
        await term.execute(group.node_id, ReplicaCommand(action, (volume.for_node,)), None)
        name, kind = volume.display_name, "replicated" if is_in else "plain"
        text = f"volume {name} was converted into a {kind} volume"
        events.append(EventDraft(EventKind.VOLUME, EventLevel.INFO, name, text, "volume converted"))
    await record_places(attempt, events)


async def record_places(attempt: Attempt, events: Sequence[EventDraft] = ()) -> None:
    """Store which volumes their node reports to be in its pool."""
    report = await _inspect(attempt)

    def build(view: ReplicationView) -> PinChange:
        volumes = _with_places(attempt.find_group(view).volumes, report)
        states = ((v, replace(v.state, converted_unix_s=view.now_unix_s)) for v in volumes)
        return [volume.with_state(state).pin for volume, state in states], events

    await attempt.finish(build)


async def _inspect(attempt: Attempt) -> ReplicaReport:
    group = attempt.find_group(attempt.term.view())
    command = ReplicaCommand(ReplicaAction.INSPECT, tuple(v.for_node for v in group.volumes))
    return await attempt.term.execute(group.node_id, command)


def _with_places(volumes: Sequence[GroupVolume], report: ReplicaReport) -> list[GroupVolume]:
    placed = []
    for volume in volumes:
        state = volume.state
        if find_in_report(report, volume.pin.volume).is_writable:
            state = replace(state, is_pooled=True)
        elif volume.spec.copies == 1:
            state = replace(state, is_pooled=False, holders=(), leases=(), problem="")
        if state.is_pooled == (volume.spec.copies > 1):
            problem = "" if volume.needs_conversion else state.problem  # why it had to wait
            state = replace(state, conversion_error="", retries_conversion=False, problem=problem)
        placed.append(volume.with_state(state))
    return placed


# ---- reverts


async def roll_back(attempt: Attempt) -> None:
    """Put the snapshots in place that the pins name, and keep the data that they replace."""
    term, keys = attempt.term, set(map(key_of, attempt.pins))
    groups = term.list_groups(term.view().snapshot)
    volumes = [v for group in groups for v in group.volumes if v.key in keys and v.pin.is_reverting]
    if len(volumes) < sum(pin.is_reverting for pin in attempt.pins):
        raise FailedPrecondition("its project no longer declares all of the volumes")
    kept: list[str] = []
    for volume in volumes:
        command = ReplicaCommand(
            ReplicaAction.CLONE,
            (volume.for_node,),
            volume.state.reverting_to,
            suffix=_REVERT_SUFFIX,
            always_keeps=True,
        )
        report = await term.execute(volume.pin.node_id, command)
        kept += (f"{volume.pin.project}/{key}" for key in report.kept_volumes)
    text = "has its data from before the undone deployment again"
    # A repeated command does not name again what it has kept.
    where = ", ".join(kept) or f"a volume whose name ends in .{_REVERT_SUFFIX}"
    events = [
        EventDraft(
            EventKind.VOLUME,
            EventLevel.WARNING,
            volume.display_name,
            f"volume {volume.display_name} {text}; later writes are kept in {where}",
            "volume reverted",
        )
        for volume in volumes
    ]
    await attempt.finish(lambda _: ((), events), lambda op: replace(op, kept_volumes=tuple(kept)))


# ---- forks


def _name_snapshot(attempt: Attempt) -> str:
    return FORK_PREFIX + attempt.operation.operation_id


def _find_source(attempt: Attempt) -> GroupVolume:
    project, _, name = attempt.operation.source.partition("/")
    snapshot = attempt.term.view().snapshot
    source = find_fork_source(snapshot, find_policy_volume(snapshot, project, name))
    if source is None:
        raise FailedPrecondition(f"{attempt.operation.source} is no longer replicated")
    return source


async def snapshot_source(attempt: Attempt) -> None:
    """Take the snapshot that a fork is made of."""
    source = _find_source(attempt)
    if source.pin.node_id != attempt.node_id or source.pin.is_held:
        raise FailedPrecondition(
            f"{source.display_name} is being moved or replaced", hint="run the command again"
        )
    command = ReplicaCommand(ReplicaAction.SNAPSHOT, (source.for_node,), _name_snapshot(attempt))
    await attempt.term.execute(attempt.node_id, command)
    await attempt.finish()


async def clone_source(attempt: Attempt) -> None:
    """Make the snapshot the current copy of the destination, whose present data is kept."""
    term, operation, node_id = attempt.term, attempt.operation, attempt.node_id
    view, key, snapshot_id = term.view(), key_of(attempt.pins[0]), _name_snapshot(attempt)
    destination = find_policy_volume(view.snapshot, key.project, operation.label)
    spec = describe_destination(view.snapshot, destination, may_be_undeclared=True).made
    if spec is None or destination.key != key:
        raise FailedPrecondition("its project was changed meanwhile", hint="run the command again")
    clone = ReplicaCommand(
        ReplicaAction.CLONE,
        (ReplicaVolume(key.project, spec, snapshot_id),),
        snapshot_id,
        source=_find_source(attempt).pin.volume,
        suffix=_FORK_SUFFIX,
        always_keeps=True,
    )
    name = destination.display_name
    text = f"volume {name} on {view.name_of(node_id)} is a fork of {operation.source} now"
    event = EventDraft(
        EventKind.VOLUME, EventLevel.INFO, name, text, "volume forked", by=operation.by
    )
    async with term.lock_copies(node_id, key.project):
        try:
            report = await term.execute(node_id, clone, None)  # plain data is copied into the pool
            kept = tuple(f"{key.project}/{item}" for item in report.kept_volumes)
            await attempt.finish(
                lambda now: ([build_fork_pin(now, key, spec, node_id, snapshot_id)], [event]),
                lambda record: replace(record, kept_volumes=kept),
            )
        finally:
            term.promotion_counts[node_id] += 1


async def remove_source_snapshot(attempt: Attempt) -> None:
    """Remove a fork's snapshot; if that fails, a later deployment does."""
    volumes, ids = (_find_source(attempt).for_node,), (_name_snapshot(attempt),)
    command = ReplicaCommand(ReplicaAction.PRUNE, volumes, remove_ids=ids)
    await attempt.term.execute(attempt.node_id, command)
    await attempt.finish()
