"""Keeps volumes replicated during one term, and stores the operations that are due."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from dray.clock import sleep_in_step
from dray.daemon.failures import log_failure
from dray.errors import DrayError
from dray.names import NodeId
from dray.scheduler.features.volumes.conversions import Conversions
from dray.scheduler.features.volumes.core import leases, promotion
from dray.scheduler.features.volumes.core.delays import choose_lease_extension_s
from dray.scheduler.features.volumes.core.facts import key_of
from dray.scheduler.features.volumes.core.handovers import is_handover_due
from dray.scheduler.features.volumes.core.health import (
    GRACE_S,
    HolderHealth,
    describe_problem_change,
    explain_lost_quorum,
    find_problem,
)
from dray.scheduler.features.volumes.core.holders import (
    choose_holders,
    list_failing_holders,
    list_siblings,
)
from dray.scheduler.features.volumes.core.intents import (
    explain_failed_conversion,
    explain_premature_conversion,
    is_conversion_by_default,
)
from dray.scheduler.features.volumes.core.operations import (
    READING_KINDS,
    Kind,
)
from dray.scheduler.features.volumes.handovers import DRAIN, REBALANCING, SHUTDOWN, Handovers
from dray.scheduler.features.volumes.lease_sync import LeaseSync
from dray.scheduler.features.volumes.node_cleanup import NodeCleanup
from dray.scheduler.features.volumes.rounds import find_due_time, run_round
from dray.scheduler.features.volumes.runner import Runner
from dray.scheduler.features.volumes.start_checks import check_holder, list_due_checks
from dray.scheduler.features.volumes.steps.replicas import inspect_replicas
from dray.scheduler.features.volumes.term import Change
from dray.scheduler.planning.replication.drains import explain_immovable
from dray.scheduler.planning.replication.groups import (
    VolumeGroup,
)
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.store.core.volume_records import VolumeOperation, is_armed

POLL_INTERVAL_S: Final = 0.5
IDLE_POLL_INTERVAL_S: Final = 2.0  # while the cluster has no replicated volume
RECONNECT_GRACE_S: Final = 5.0  # of a term: until then, a silent witness or holder is not replaced
RETRY_INTERVAL_S: Final = 5.0
# Of each kind at once; they bound the leader's relays, and those of one node.
_RUNNING_MAX: Final = {
    "round": 24,
    "leases": 16,
    "clean-up": 4,
    "images": 16,
    "urgent images": 32,  # a failover waits for these, so no other copy may delay them
    "ages": 16,
    "state": 16,
    "urgent": 32,
    "operation": 32,
    "shutdown": 32,
    "conversion by default": 1,  # one change of the defaults must not pause the whole cluster
}


class ReplicationLoop:
    """The replication of one term."""

    def __init__(self, runner: Runner, lease_sync: LeaseSync) -> None:
        self._runner = runner
        self._term = term = runner.term
        self._clock = term.clock
        self._began_s = term.clock.monotonic_s()
        self._lease_sync = lease_sync
        self._cleanup = NodeCleanup(term)
        self._conversions = Conversions(runner)
        self._handovers = Handovers(runner)
        self._running: dict[tuple[str, Hashable], asyncio.Task[None]] = {}
        self._has_seen_groups = False

    async def run(self) -> None:
        """Poll until cancelled."""
        try:
            while True:
                interval_s = POLL_INTERVAL_S if self._has_seen_groups else IDLE_POLL_INTERVAL_S
                with log_failure(
                    self._term.environment.log, "replication not scheduled", DrayError
                ):
                    self._poll(self._term.view())
                await sleep_in_step(self._clock, interval_s)
        finally:
            tasks = list(self._running.values())
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def _start(self, kind: str, subject: Hashable, work: Callable[[], Awaitable[object]]) -> None:
        """Start a piece of work, unless it runs already, or too many of its kind do."""
        key = (kind, subject)
        if (
            key not in self._running
            and sum(k == kind for k, _ in self._running) < _RUNNING_MAX[kind]
        ):
            task = asyncio.create_task(self._execute(key, work), name=f"replication {kind}")
            self._running[key] = task
            task.add_done_callback(lambda _: self._running.pop(key))

    async def _execute(
        self, key: tuple[str, Hashable], work: Callable[[], Awaitable[object]]
    ) -> None:
        log = self._term.environment.log
        try:
            await work()
        except DrayError as error:  # it is retried, and a lasting failure becomes a problem
            log.info("replication step failed", step=key[0], subject=str(key[1]), error=str(error))
        except Exception as error:
            log.error("replication step crashed", step=key[0], subject=str(key[1]), exc_info=error)
            await self._clock.sleep(RETRY_INTERVAL_S)

    def _poll(self, view: ReplicationView) -> None:
        groups = self._term.list_groups(view.snapshot)
        self._has_seen_groups |= bool(groups)
        self._term.forget_other_groups(groups)
        self._poll_nodes(view)
        load = Counter(node_id for group in groups for node_id in group.holders)
        for group in groups:
            changed, events = self._plan_state(view, group, load)
            if events or changed != list(group.volumes):
                build = partial(self._plan_state, load=load)
                self._start("state", group.key, partial(self._term.commit, group, build))
            self._start_operation(view, group)
            self._start_image_checks(view, group)
            self._start_age_check(view, group)
        self._start_conversions(view, groups)
        self._start_rounds(view, groups)

    def _poll_nodes(self, view: ReplicationView) -> None:
        """Visit the nodes that may have leases or replicas, also from before this term."""
        pins = view.snapshot.volume_pins.values()
        if not self._has_seen_groups and not any(pin.replication for pin in pins):
            return
        node_ids = list(filter(view.is_connected, view.snapshot.nodes))
        for node_id in self._lease_sync.list_due_nodes(view, node_ids):
            self._start("leases", node_id, partial(self._lease_sync.sync, node_id))
        for node_id in self._cleanup.list_due_nodes(view, node_ids):
            self._start("clean-up", node_id, partial(self._cleanup.clean_up, node_id))
        for node_id in filter(view.is_shutting_down, node_ids):
            self._start("shutdown", node_id, partial(self._handovers.attend_shutdown, node_id))

    # ---- holders, leases and problems

    def _plan_state(
        self, view: ReplicationView, group: VolumeGroup, load: Counter[NodeId]
    ) -> Change:
        """Return a group's volumes with the state that they should have now."""
        health, now_s = self._term.health_of(group), self._clock.monotonic_s()
        running = _find_operation(group)
        is_claimed = running is not None and running.kind not in READING_KINDS
        is_settled = view.is_connected(group.node_id) and now_s - self._began_s >= RECONNECT_GRACE_S
        holders = group.holders
        if is_settled and group.replicated and not is_claimed:
            holders = self._choose_holders(view, group, load)
        witnesses = None
        is_revoked = any(lease.is_revoked for v in group.volumes for lease in v.state.leases)
        if is_settled or (is_revoked and view.is_connected(group.node_id)):
            unreachable = self._lease_sync.list_unreachable(group.node_id)
            refusing = self._lease_sync.list_refusing(unreachable)
            witnesses = leases.choose_witnesses(view, group, holders, unreachable, refusing)
        wants_lease = group.loss_max_s and not (
            explain_immovable(group) or explain_lost_quorum(view, group.node_id)
        )
        if wants_lease and not all(is_armed(v.state.leases) for v in group.volumes):
            health.unarmed_since_s = health.unarmed_since_s or now_s
        else:
            health.unarmed_since_s = None
        health.lease_error = self._lease_sync.error_of(group.node_id)
        cause = self._explain_delay(view, group, running) or health.operation_problem
        problem = find_problem(view, group, replace(health, operation_problem=cause), now_s)
        volumes, events = [], []
        extension_s = choose_lease_extension_s(view, group)
        for volume in group.volumes:
            state = (
                replace(volume.state, holders=holders)
                if volume in group.replicated
                else volume.state
            )
            if witnesses is not None:
                secret = self._term.environment.random_bytes(32)
                renewed = leases.with_witnesses(state.leases, witnesses, secret, extension_s)
                addresses = leases.list_addresses(view, renewed, state.addresses)
                state = replace(state, leases=renewed, addresses=addresses)
            if problem is not None and (event := describe_problem_change(volume, problem)):
                state = replace(state, problem=problem)
                events.append(event)
            volumes.append(volume.with_state(state))
        return volumes, events

    def _choose_holders(
        self, view: ReplicationView, group: VolumeGroup, load: Counter[NodeId]
    ) -> tuple[NodeId, ...]:
        health_of = self._term.health_of
        siblings = list_siblings(view, group, self._term.list_groups(view.snapshot))
        return choose_holders(
            view,
            group,
            synced=health_of(group).synced,
            failing=list_failing_holders(map(health_of, (group, *siblings))),
            load_by_node=load,
            obstructed=health_of(group).obstructed,
            siblings=[(other, health_of(other).obstructed) for other in siblings],
        )

    def _explain_delay(
        self, view: ReplicationView, group: VolumeGroup, running: VolumeOperation | None
    ) -> str:
        """Return why a failover or a conversion has not happened; empty: none waits."""
        if running is not None and running.problem and running.kind == Kind.FAILOVER:
            is_new_term = self._clock.monotonic_s() - self._began_s < RECONNECT_GRACE_S
            return "" if is_new_term else f"it has not failed over: {running.problem}"
        is_settled = view.seconds_in_condition(group.node_id) > GRACE_S
        is_waiting = running is None and is_settled and view.is_connected(group.node_id)
        if is_waiting and (reason := explain_premature_conversion(view, group)):
            return f"it is not replicated: {reason}"
        return explain_failed_conversion(group)

    # ---- rounds

    def _start_rounds(self, view: ReplicationView, groups: Sequence[VolumeGroup]) -> None:
        """Start the rounds that are due, longest waiting first; end those that cannot finish."""
        now_s, due, wanted = self._clock.monotonic_s(), [], set()
        for group in groups:
            health = self._term.health_of(group)
            for node_id in group.holders if group.replicated else ():
                if view.is_lost(node_id) or view.is_lost(group.node_id):
                    health.holders.setdefault(node_id, HolderHealth()).is_synced = False
                    continue
                wanted.add((group.key, group.node_id, node_id))
                due_at_s = find_due_time(view, group, health.holders.get(node_id, HolderHealth()))
                if (
                    now_s >= due_at_s
                    and view.is_connected(node_id)
                    and view.is_connected(group.node_id)
                    and not group.is_held
                    and not self._term.lock_round(group, node_id).locked()
                ):
                    due.append((due_at_s, group, node_id))
        for (kind, subject), task in self._running.items():
            if kind == "round" and subject not in wanted:
                task.cancel()
        for _, group, node_id in sorted(due, key=lambda item: item[0]):
            subject = (group.key, group.node_id, node_id)
            self._start("round", subject, partial(self._run_round, group, node_id))

    async def _run_round(self, group: VolumeGroup, node_id: NodeId) -> None:
        async with self._term.lock_round(group, node_id):
            group, health = (
                self._term.refresh(self._term.view(), group),
                self._term.health_of(group),
            )
            await run_round(self._term, group, node_id, health, _ignore, is_periodic=True)

    def _start_age_check(self, view: ReplicationView, group: VolumeGroup) -> None:
        """Ask for the replicas of a lost node's group, which no round of this term has seen."""
        health, now_s = self._term.health_of(group), self._clock.monotonic_s()
        known = [
            health.holders.get(node_id, HolderHealth()).taken_at_s for node_id in group.holders
        ]
        if view.is_lost(group.node_id) and None in known and now_s >= health.age_check_due_at_s:
            health.age_check_due_at_s = now_s + GRACE_S
            work = partial(inspect_replicas, self._term, group, group.holders)
            self._start("ages", group.key, work)

    # ---- images

    def _start_image_checks(self, view: ReplicationView, group: VolumeGroup) -> None:
        for node_id, successors, is_lost in list_due_checks(self._term, view, group):
            work = partial(check_holder, self._term, group, node_id, successors, is_lost)
            self._start("urgent images" if is_lost else "images", (group.key, node_id), work)

    # ---- operations

    def _start_operation(self, view: ReplicationView, group: VolumeGroup) -> None:
        """Store the operation that a group needs, if its volumes can take it."""
        health, running = self._term.health_of(group), _find_operation(group)
        keys = [volume.key for volume in group.volumes]
        pins = (volume.pin for volume in group.volumes)
        is_reading = running is not None and running.kind in READING_KINDS
        is_free = running is None or (is_reading and view.is_shutting_down(group.node_id))
        if unowned := [key_of(p) for p in pins if p.is_reverting and not p.running_operation]:
            intent = VolumeOperation(kind=Kind.REVERT)  # a leader of 8a848b55 has stored it
            self._start("urgent", group.key, partial(self._runner.start, unowned, intent))
        elif promotion.is_failover_due(view, group):
            if running is None or running.kind in READING_KINDS:
                intent = VolumeOperation(kind=Kind.FAILOVER, is_automatic=True)
                self._start("urgent", group.key, partial(self._runner.start, keys, intent))
        elif is_free and view.is_connected(group.node_id):
            activity, work = self._choose_operation(view, group)
            if work is None:
                health.operation, health.operation_problem = "", ""
            elif not group.is_held and (
                activity != health.operation
                or self._clock.monotonic_s() >= health.operation_due_at_s
            ):
                health.operation, health.operation_due_at_s = activity, 0.0
                if activity in (DRAIN, SHUTDOWN):
                    self._start("operation", (group.key.project, group.node_id), work)
                else:
                    self._start("operation", group.key, work)

    def _choose_operation(
        self, view: ReplicationView, group: VolumeGroup
    ) -> tuple[str, Callable[[], Awaitable[None]] | None]:
        """Return the name and the work of the move that is due, if any."""
        if group.needs_conversion:
            return "", None
        if is_handover_due(view, group):
            name = SHUTDOWN if view.is_shutting_down(group.node_id) else DRAIN
            return name, partial(self._handovers.hand_over, group.key.project, group.node_id, name)
        if target := promotion.find_rebalancing_target(view, group):
            return REBALANCING, partial(self._handovers.rebalance, group, target)
        return "", None

    def _start_conversions(self, view: ReplicationView, groups: Sequence[VolumeGroup]) -> None:
        operations = (_find_operation(g) for g in groups if view.is_connected(g.node_id))
        is_converting = any(item and item.kind == Kind.CONVERT for item in operations)
        for due in self._conversions.list_due(view, groups):
            project, work = due[0].key.project, partial(self._conversions.start, due)
            if not all(map(is_conversion_by_default, due)):
                self._start("operation", project, work)
            elif not is_converting:
                self._start("conversion by default", project, work)


def _find_operation(group: VolumeGroup) -> VolumeOperation | None:
    """Return the operation that runs on a group's volumes; a backup only if there is no other."""
    running = filter(None, (volume.pin.running_operation for volume in group.volumes))
    return min(running, key=lambda operation: operation.kind in READING_KINDS, default=None)


def _ignore(_: object) -> None:
    """Drop the progress of work that nobody watches."""
