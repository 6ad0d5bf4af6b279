"""Declares the leader's loop that stores services' usage, and the check for lack of memory."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Final

from dray.clock import sleep_in_step
from dray.errors import DrayError
from dray.scheduler.application.feature import Feature, LeadingDaemon, Loops
from dray.scheduler.commands.event_commit import commit_with_events
from dray.scheduler.features.usage.core.events import describe_memory
from dray.scheduler.features.usage.core.history import UsageHistory
from dray.scheduler.features.usage.core.problems import list_memory_symptoms
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.symptoms import Checks
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import usage_key
from dray.scheduler.store.interface import Compare, Delete, Put
from dray.views import EtcdStatus

SAMPLE_INTERVAL_S: Final = 5.0  # as often as nodes measure
SAMPLE_INTERVAL_MAX_S: Final = 45.0  # nodes report a kill for a minute
PAUSE_TO_STEP_TIME_RATIO: Final = 100  # a large cluster is sampled less often


async def record_usage(environment: SchedulerEnvironment, fence: Compare) -> None:
    """Sample the usage of all services and store what has changed, until cancelled."""
    history, clock, pause_s = UsageHistory(), environment.clock, SAMPLE_INTERVAL_S
    reported: set[str] = set()
    while True:
        await sleep_in_step(clock, pause_s)
        snapshot, leader_state = environment.mirror.snapshot, environment.leadership.leader_state()
        if leader_state is None or not (snapshot.services or snapshot.usage):
            continue
        start_s, now_unix_s = clock.monotonic_s(), clock.unix_s()
        changes = await asyncio.to_thread(
            history.update, snapshot, leader_state.observed, now_unix_s, pause_s
        )
        pause_s = PAUSE_TO_STEP_TIME_RATIO * (clock.monotonic_s() - start_s)
        pause_s = min(max(SAMPLE_INTERVAL_S, pause_s), SAMPLE_INTERVAL_MAX_S)
        operations = [
            Put(usage_key(key), encode(record)) if record else Delete(usage_key(key))
            for key, record in changes.items()
        ]
        events = dict(describe_memory(snapshot, leader_state.observed))
        reported &= events.keys()
        new = [event for key, event in events.items() if key not in reported]
        try:
            if (operations or new) and await commit_with_events(
                environment.store, snapshot, fence, now_unix_s, operations, new
            ):
                reported = set(events)
        except DrayError as error:  # the next step finds the same changes
            environment.log.warning("cannot store the usage of services", error=str(error))


def _list_leader_loops(daemon: LeadingDaemon) -> Loops:
    return {"usage": partial(record_usage, daemon.app.environment, daemon.term.fence)}


def _list_checks(state: ClusterState, _: Sequence[EtcdStatus]) -> Checks:
    return {"memory": partial(list_memory_symptoms, state)}


USAGE: Final = Feature(leader_loops=_list_leader_loops, checks=_list_checks)
