"""Starts the rounds, failovers, moves, conversions and repairs that are due, during one term."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from dray.clock import sleep_in_step
from dray.errors import DrayError, Unavailable
from dray.names import NodeId
from dray.scheduler.volumes.core import leases, promotion
from dray.scheduler.volumes.core.groups import ServiceImage, VolumeGroup, list_group_images
from dray.scheduler.volumes.core.health import (
    GRACE_S,
    GroupHealth,
    HolderHealth,
    ImageCheck,
    describe_problem_change,
    find_problem,
)
from dray.scheduler.volumes.core.holders import choose_holders
from dray.scheduler.volumes.core.nodes import ClusterView
from dray.scheduler.volumes.lease_sync import LeaseSync
from dray.scheduler.volumes.node_cleanup import NodeCleanup
from dray.scheduler.volumes.operations import Operations, Postponed
from dray.scheduler.volumes.releases import resume_revert
from dray.scheduler.volumes.rounds import find_due_time, run_round
from dray.scheduler.volumes.term import Change, Term

__all__ = ["ReplicationLoop"]

POLL_INTERVAL_S: Final = 0.5
IDLE_POLL_INTERVAL_S: Final = 2.0  # while the cluster has no replicated volume
RECONNECT_GRACE_S: Final = 5.0  # of a term: until then, a silent witness or holder is not replaced
RETRY_INTERVAL_S: Final = 5.0
RETRY_AFTER_STOP_MIN_S: Final = 60.0  # of an operation that failed after it had stopped services
RETRY_AFTER_STOP_MAX_S: Final = 3_600.0
REFUSALS_UNTIL_REPLACED: Final = 4
IMAGE_CHECK_INTERVAL_S: Final = 900.0  # a user may have pruned the holder's images
IMAGE_RETRY_INTERVAL_MAX_S: Final = 300.0
_CONVERTING: Final = "converting"
# Of each kind at once; they bound the leader's relays, and those of one node.
_RUNNING_MAX: Final = {
    "round": 24,
    "leases": 16,
    "clean-up": 4,
    "images": 4,
    "ages": 16,
    "state": 16,
    "operation": 32,
}


class ReplicationLoop:
    """The replication of one term.

    Attributes:
        operations: Also serves users' calls.
    """

    def __init__(self, term: Term) -> None:
        """Store the dependencies."""
        self._term = term
        self._clock = term.clock
        self._began_s = term.clock.monotonic_s()
        self._lease_sync = LeaseSync(term)
        self._cleanup = NodeCleanup(term)
        self.operations = Operations(term, self._lease_sync)
        self._running: dict[tuple[str, Hashable], asyncio.Task[None]] = {}
        self._has_seen_groups = False

    async def run(self) -> None:
        """Poll until cancelled."""
        try:
            while True:
                interval_s = POLL_INTERVAL_S if self._has_seen_groups else IDLE_POLL_INTERVAL_S
                with contextlib.suppress(DrayError):  # the mirror resyncs, or the term ends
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

    def _poll(self, view: ClusterView) -> None:
        groups = self._term.list_groups(view.snapshot)
        self._has_seen_groups |= bool(groups)
        self.operations.forget_other_groups(groups)
        self._poll_nodes(view)
        load = Counter(node_id for group in groups for node_id in group.holders)
        for group in groups:
            changed, events = self._plan_state(view, group, load)
            if events or changed != list(group.volumes):
                build = partial(self._plan_state, load=load)
                self._start("state", group.key, partial(self._term.commit, group, build))
            # A hold that nothing claims is released first; a new claim would keep it.
            is_held = any(volume.pin.is_held for volume in group.volumes)
            if not is_held and not self.operations.activity_of(group):
                self._start_operation(view, group)
            elif not self.operations.activity_of(group):
                self._postpone_interrupted_conversion(group)
            self._start_image_checks(view, group)
            self._start_age_check(view, group)
        self._start_rounds(view, groups)

    def _poll_nodes(self, view: ClusterView) -> None:
        """Visit the nodes that may have leases or replicas, also from before this term."""
        pins = view.snapshot.volume_pins.values()
        if not self._has_seen_groups and not any(pin.replication for pin in pins):
            return
        node_ids = list(filter(view.is_connected, view.snapshot.nodes))
        for node_id in self._lease_sync.list_due_nodes(view, node_ids):
            self._start("leases", node_id, partial(self._lease_sync.sync, node_id))
        for node_id in self._cleanup.list_due_nodes(view, node_ids):
            self._start("clean-up", node_id, partial(self._cleanup.clean_up, node_id))

    # ---- holders, leases and problems

    def _plan_state(self, view: ClusterView, group: VolumeGroup, load: Counter[NodeId]) -> Change:
        """Return a group's volumes with the state that they should have now."""
        health, now_s = self.operations.health_of(group), self._clock.monotonic_s()
        is_claimed = bool(self.operations.activity_of(group))
        is_settled = view.is_connected(group.node_id) and now_s - self._began_s >= RECONNECT_GRACE_S
        holders = group.holders
        if is_settled and group.replicated and not is_claimed:
            failing = [
                node_id
                for node_id, holder in health.holders.items()
                if holder.holder_failures >= REFUSALS_UNTIL_REPLACED
            ]
            holders = choose_holders(
                view, group, synced=health.synced, failing=failing, load_by_node=load
            )
        witnesses = None
        is_revoked = any(lease.is_revoked for v in group.volumes for lease in v.state.leases)
        if is_settled or (is_revoked and view.is_connected(group.node_id)):
            unreachable = self._lease_sync.list_unreachable(group.node_id)
            refusing = list(filter(self._lease_sync.error_of, unreachable))
            witnesses = leases.choose_witnesses(view, group, holders, unreachable, refusing)
        if group.loss_max_s and not all(leases.is_armed(v.state.leases) for v in group.volumes):
            health.unarmed_since_s = health.unarmed_since_s or now_s
        else:
            health.unarmed_since_s = None
        health.lease_error = self._lease_sync.error_of(group.node_id)
        problem = find_problem(view, group, health, now_s)
        volumes, events = [], []
        for volume in group.volumes:
            state = replace(
                volume.state,
                holders=holders if volume in group.replicated else volume.state.holders,
                is_held=volume.state.is_held and is_claimed,
            )
            if witnesses is not None:
                secret = self._term.environment.random_bytes(32)
                renewed = leases.with_witnesses(state.leases, witnesses, secret)
                addresses = leases.list_addresses(view, renewed, state.addresses)
                state = replace(state, leases=renewed, addresses=addresses)
            if problem is not None and (event := describe_problem_change(volume, problem)):
                state = replace(state, problem=problem)
                events.append(event)
            volumes.append(volume.with_state(state))
        return volumes, events

    # ---- rounds

    def _start_rounds(self, view: ClusterView, groups: Sequence[VolumeGroup]) -> None:
        """Start the rounds that are due, longest waiting first; end those that cannot finish."""
        now_s, due, wanted = self._clock.monotonic_s(), [], set()
        for group in groups:
            health = self.operations.health_of(group)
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
                    and not any(volume.pin.is_held for volume in group.volumes)
                    and not self.operations.lock_round(group, node_id).locked()
                ):
                    due.append((due_at_s, group, node_id))
        for (kind, subject), task in self._running.items():
            if kind == "round" and subject not in wanted:
                task.cancel()
        for _, group, node_id in sorted(due, key=lambda item: item[0]):
            subject = (group.key, group.node_id, node_id)
            self._start("round", subject, partial(self._run_round, group, node_id))

    async def _run_round(self, group: VolumeGroup, node_id: NodeId) -> None:
        async with self.operations.lock_round(group, node_id):
            group, health = (
                self._term.refresh(self._term.view(), group),
                self.operations.health_of(group),
            )
            await run_round(self._term, group, node_id, health, _ignore)

    def _start_age_check(self, view: ClusterView, group: VolumeGroup) -> None:
        """Ask for the replicas of a lost node's group, which no round of this term has seen."""
        health, now_s = self.operations.health_of(group), self._clock.monotonic_s()
        known = [
            health.holders.get(node_id, HolderHealth()).taken_at_s for node_id in group.holders
        ]
        if view.is_lost(group.node_id) and None in known and now_s >= health.age_check_due_at_s:
            health.age_check_due_at_s = now_s + GRACE_S
            work = partial(self.operations.inspect_replicas, group, group.holders)
            self._start("ages", group.key, work)

    # ---- images

    def _start_image_checks(self, view: ClusterView, group: VolumeGroup) -> None:
        """Keep the images on the holders: the lost node may be the only other one with them."""
        health, images = self.operations.health_of(group), list_group_images(view.snapshot, group)
        for node_id in filter(view.is_connected, health.synced):
            check = health.image_checks.get(node_id, ImageCheck())
            is_due = images != check.images or self._clock.monotonic_s() >= check.due_at_s
            if is_due and node_id in group.holders:
                work = partial(self._check_images, health, node_id, images)
                self._start("images", (group.key, node_id), work)

    async def _check_images(
        self, health: GroupHealth, node_id: NodeId, images: tuple[ServiceImage, ...]
    ) -> None:
        failure = await self._term.images.pull(node_id, images)
        failures = health.image_checks.get(node_id, ImageCheck()).failures + 1 if failure else 0
        delay_s = min(RETRY_INTERVAL_S * 2 ** min(failures, 10), IMAGE_RETRY_INTERVAL_MAX_S)
        due_at_s = self._clock.monotonic_s() + (delay_s if failure else IMAGE_CHECK_INTERVAL_S)
        health.image_checks[node_id] = ImageCheck(images, failure, failures, due_at_s)

    # ---- operations

    def _start_operation(self, view: ClusterView, group: VolumeGroup) -> None:
        health, is_connected = self.operations.health_of(group), view.is_connected(group.node_id)
        work: Callable[[VolumeGroup], Awaitable[None]]
        if promotion.is_failover_due(view, group):
            activity, work = "failing over", self._fail_over
        elif is_connected and any(volume.pin.is_reverting for volume in group.volumes):
            activity, work = "reverting its data", partial(resume_revert, self.operations)
        elif is_connected and any(volume.needs_conversion for volume in group.volumes):
            activity, work = _CONVERTING, self._convert
        elif is_connected and view.is_drained(group.node_id):
            activity, work = "leaving its drained node", partial(self._move, node_id=None)
        elif is_connected and (target := promotion.find_rebalancing_target(view, group)):
            activity, work = "rebalancing", partial(self._move, node_id=target)
        else:
            if is_connected:
                health.operation, health.operation_problem = "", ""
            return
        if activity != health.operation or self._clock.monotonic_s() >= health.operation_due_at_s:
            health.operation, health.operation_due_at_s = activity, 0.0
            self._start("operation", group.key, partial(self._run_operation, group, activity, work))

    async def _run_operation(
        self, group: VolumeGroup, activity: str, work: Callable[[VolumeGroup], Awaitable[None]]
    ) -> None:
        with self.operations.claim(group, activity):
            await work(group)

    def _postpone(self, group: VolumeGroup, problem: str, delay_s: float) -> None:
        """Record why an operation did not happen, and when it is retried."""
        health = self.operations.health_of(group)
        pin = self._term.view().snapshot.volume_pins.get(group.key)
        if pin is not None and pin.is_held:
            delay_s = max(RETRY_AFTER_STOP_MIN_S, 2 * health.delay_after_stop_s)
            delay_s = health.delay_after_stop_s = min(delay_s, RETRY_AFTER_STOP_MAX_S)
        health.operation_problem = problem
        health.operation_due_at_s = self._clock.monotonic_s() + delay_s

    def _postpone_interrupted_conversion(self, group: VolumeGroup) -> None:
        """Let services run again that the previous leader had stopped; this one may not last."""
        health = self.operations.health_of(group)
        if not health.operation and any(volume.needs_conversion for volume in group.volumes):
            health.operation = _CONVERTING
            self._postpone(group, "its conversion was interrupted, and is retried", 0.0)

    async def _fail_over(self, group: VolumeGroup) -> None:
        operations, view = self.operations, self._term.view()
        failed = operations.health_of(group).failed_takeovers
        candidates = [node_id for node_id in group.holders if node_id not in failed]
        try:
            stopped_s = await operations.stop_writers(group)
            takeover = (
                stopped_s
                if isinstance(stopped_s, str)
                else await operations.find_takeover(group, candidates, stopped_s)
            )
            if isinstance(takeover, str):
                reason = takeover
            elif not (reason := promotion.explain_excess_loss(view, group, takeover)):
                failed.add(takeover.node_id)  # the promoted group starts with a new health
                await operations.fail_over(group, takeover, "", is_automatic=True)
                return
        except DrayError as error:
            if 0 < len(set(candidates) - failed) < len(candidates):
                return  # the next poll tries another replica
            is_early = view.seconds_in_condition(group.node_id) < GRACE_S
            if isinstance(error, Unavailable) and is_early:  # mostly the lease has yet to expire
                failed.clear()
                return
            reason = error.message if isinstance(error, Unavailable) else str(error)
        failed.clear()
        is_new_term = self._clock.monotonic_s() - self._began_s < RECONNECT_GRACE_S
        if not is_new_term and self._term.view().is_lost(group.node_id):
            self._postpone(group, f"it has not failed over: {reason}", RETRY_INTERVAL_S)

    async def _convert(self, group: VolumeGroup) -> None:
        try:
            await self.operations.convert(group)
        except Postponed:
            self._postpone(group, "", RETRY_INTERVAL_S)
        except DrayError as error:
            self._postpone(group, f"it was not converted: {error}", GRACE_S)

    async def _move(self, group: VolumeGroup, node_id: NodeId | None) -> None:
        """Move a group to a node; None: off its drained one."""
        operations = self.operations
        try:
            await operations.move(group, operations.choose_destination(group, node_id), _ignore, "")
        except Postponed:
            self._postpone(group, "", RETRY_INTERVAL_S)
        except DrayError as error:
            outcome = "it was not rebalanced" if node_id else "it stays on its drained node"
            self._postpone(group, f"{outcome}: {error}", RETRY_INTERVAL_S)


def _ignore(_: object) -> None:
    """Drop the progress of work that nobody watches."""
