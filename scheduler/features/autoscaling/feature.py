"""Runs the leader's service autoscaling loop: measures load, decides replica counts, stores them.

A decision is stored as a `ScalingVerdict`, so that it survives a failover. The mirror shows each
service with its decided replica count, so rounds, API responses and other schedulers need not know
about autoscaling.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final

from dray.clock import Clock
from dray.daemon.log import Logger
from dray.errors import DrayError
from dray.model import ServiceKey, ServiceModeKind, ServiceRecord, StoreRevision
from dray.scheduler.application.feature import Feature, LeadingDaemon, Loops
from dray.scheduler.features.autoscaling.external_metrics import ExternalMetrics
from dray.scheduler.leader.election.driver import LeaderTerm
from dray.scheduler.planning.reconcile import AssignedTask
from dray.scheduler.planning.reconcile.damage import find_corrupt_records
from dray.scheduler.planning.round.transactions import fences_of, operation_batches
from dray.scheduler.planning.scaling.replicas import (
    ScalingState,
    decide_replicas,
    describe_recommendation,
    first_serving_task,
    recommend_replicas,
)
from dray.scheduler.state.core.interfaces import LeaderState, RelayBroker
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import scaling_key
from dray.scheduler.store.core.records import ScalingVerdict
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Committed, Delete, Operation, Put, Store
from dray.scheduler.store.mirror import StoreCache
from dray.views import ScalingWish, ServiceScaling

POLL_INTERVAL_S: Final = 5.0  # the interval at which nodes report task usage
_SERVICES_PER_YIELD: Final = 50  # services between yields to the event loop


class ScalingLoop:
    """Scales services for one term."""

    def __init__(
        self,
        term: LeaderTerm,
        *,
        store: Store,
        mirror: StoreCache,
        memory: Callable[[], LeaderState | None],
        relays: RelayBroker,
        prometheus_hosts: Sequence[str] = (),
        on_news: Callable[[Mapping[ServiceKey, ServiceScaling]], None],
        clock: Clock,
        log: Logger,
    ) -> None:
        """Store the dependencies; `run` does the work.

        Args:
            memory: Returns the leader's in-memory state; None after the term.
            relays: Reaches into containers, to measure queue lengths and query Prometheus.
            prometheus_hosts: Other hosts that may be queried.
            on_news: Called after each poll with the autoscaling state of each service.
        """
        self._term = term
        self._store = store
        self._mirror = mirror
        self._get_leader_state = memory
        self._on_scaling_status = on_news
        self._clock = clock
        self._log = log
        self._external_metrics = ExternalMetrics(relays, clock, prometheus_hosts)
        self._scaling_states: dict[ServiceKey, ScalingState] = {}
        self._last_written_revision = StoreRevision(0)

    async def run(self) -> None:
        """Evaluate all autoscaled services every `POLL_INTERVAL_S` until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                await self._clock.sleep(POLL_INTERVAL_S)
                try:
                    await self._scale_services(group)
                except DrayError as error:
                    self._log.warning("services not scaled", error=str(error))

    async def _scale_services(self, group: asyncio.TaskGroup) -> None:
        await self._mirror.wait_revision(self._last_written_revision)
        snapshot, memory = self._mirror.snapshot, self._get_leader_state()
        if memory is None or memory.tasks is None:
            return  # nothing was planned yet in this term
        states: dict[ServiceKey, ScalingState] = {}
        statuses: dict[ServiceKey, ServiceScaling] = {}
        operations: dict[str, Operation] = {
            delete.key: delete for delete in _stale_decision_deletes(snapshot)
        }
        for number, (key, record) in enumerate(_autoscaled_services(snapshot)):
            if number % _SERVICES_PER_YIELD == _SERVICES_PER_YIELD - 1:
                await asyncio.sleep(0)
            autoscale, replicas = record.spec.dray.autoscale, record.spec.mode.replicas
            assert autoscale is not None, key
            tasks, observed = memory.tasks.get(key, {}), memory.observed
            serving = first_serving_task(tasks, observed)
            find_serving_task = partial(_serving_task_of, snapshot, memory, key.project)
            answers = self._external_metrics.poll_metric_values(
                key,
                autoscale,
                serving,
                find_serving_task,
                group,
                record.spec.task.container.environment,
            )
            traffic = memory.traffic
            per_s = (
                traffic.service_request_rate(key)
                if traffic.window_s and autoscale.requests_target
                else None
            )
            now_unix_s = observed.wall_clock.to_planner_time(self._clock.unix_s())
            recommendations = recommend_replicas(
                record, tasks, observed, memory.usage, answers, per_s, now_unix_s
            )
            state = decide_replicas(
                autoscale,
                replicas,
                recommendations,
                self._scaling_states.get(key),
                self._clock.monotonic_s(),
            )
            states[key] = state
            statuses[key] = ServiceScaling(
                autoscale.replicas_min,
                autoscale.replicas_max,
                state.replicas,
                state.highest_recent_recommendation,
                recommendations,
            )
            if state.replicas != replicas:
                decision = self._build_decision_put(key, record, state.replicas, recommendations)
                operations[decision.key] = decision
        await self._commit_decisions(snapshot, operations.values())
        self._scaling_states = states
        self._external_metrics.drop_unused_measurements()
        self._on_scaling_status(statuses)

    def _build_decision_put(
        self,
        key: ServiceKey,
        record: ServiceRecord,
        replicas: int,
        recommendations: tuple[ScalingWish, ...],
    ) -> Put:
        """Log a scaling decision, and return the write that stores it."""
        reason = "; ".join(map(describe_recommendation, recommendations))
        self._log.info(
            "scaling decided",
            project=key.project,
            service=key.service,
            before=record.spec.mode.replicas,
            after=replicas,
            reason=reason,
        )
        verdict = ScalingVerdict(key, record.revision, replicas, self._clock.unix_s(), reason)
        return Put(scaling_key(key), encode(verdict))

    async def _commit_decisions(self, snapshot: Snapshot, operations: Iterable[Operation]) -> None:
        """Store decisions; the next poll repeats those that conflict."""
        fences = fences_of(snapshot, self._term.fence)
        for batch in operation_batches(operations):
            response = await self._store.commit(batch.build_txn(fences, snapshot.mod_revisions))
            if isinstance(response, Committed):
                self._last_written_revision = response.revision


def _serving_task_of(
    snapshot: Snapshot, memory: LeaderState, project: str, name: str
) -> AssignedTask | None:
    """Return a serving task of a service; None if it has none.

    Raises:
        KeyError: The project has no such service.
    """
    key = ServiceKey(project, name)
    if key not in snapshot.services:
        raise KeyError(key)
    tasks = {} if memory.tasks is None else memory.tasks.get(key, {})
    return first_serving_task(tasks, memory.observed)


def _autoscaled_services(snapshot: Snapshot) -> Iterator[tuple[ServiceKey, ServiceRecord]]:
    """Yield the autoscaled services, except those that are switched off or unreadable."""
    unreadable = find_corrupt_records(snapshot).corrupt_key_by_project
    for key, record in snapshot.services.items():
        mode = record.spec.mode
        if record.spec.dray.autoscale is None or mode.kind is not ServiceModeKind.REPLICATED:
            continue
        if not mode.is_off and key.project not in unreadable:
            yield key, record


def _stale_decision_deletes(snapshot: Snapshot) -> Iterator[Delete]:
    """Yield the deletion of decisions on services that are gone, or have a newer revision."""
    unreadable = find_corrupt_records(snapshot).corrupt_key_by_project
    for key, verdict in snapshot.scalings.items():
        if key.project in unreadable:
            continue
        record = snapshot.services.get(key)
        if record is None or record.revision != verdict.service_revision:
            yield Delete(scaling_key(key))


def _list_leader_loops(daemon: LeadingDaemon) -> Loops:
    environment = daemon.app.environment

    def publish(states: Mapping[ServiceKey, ServiceScaling]) -> None:
        daemon.leadership.publish_scaling_state(states)
        daemon.metrics.observe_scaling(states)

    async def scale() -> None:
        await ScalingLoop(
            daemon.term,
            store=environment.store,
            mirror=environment.mirror,
            memory=daemon.leadership.leader_state,
            clock=environment.clock,
            log=environment.log,
            relays=environment.relays,
            prometheus_hosts=daemon.settings.prometheus_hosts.split(),
            on_news=publish,
        ).run()

    return {"scaling": scale}


AUTOSCALING: Final = Feature(leader_loops=_list_leader_loops)
