"""Reads the last log lines of the tasks that a problem is about."""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.node_messages import OpenRelay
from dray.errors import DrayError
from dray.model import ServiceKey
from dray.names import NodeId, run_name
from dray.scheduler.features.projects.core.problems import find_newest_runs
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.interfaces import RelayBroker
from dray.views import LogLines, LogQuery, Problem, SlotState

LOG_LINES: Final = 5
TAILS_MAX: Final = 3  # of one message
TIMEOUT_S: Final = 3.0


async def read_log_tails(
    relays: RelayBroker, state: ClusterState, problems: Sequence[Problem]
) -> dict[Problem, Sequence[bytes]]:
    """Return the lines for the first lasting problems that have any, within a timeout."""
    tails: dict[Problem, Sequence[bytes]] = {}

    async def read(problem: Problem, node_id: NodeId, query: LogQuery) -> None:
        lines = tails[problem] = deque[bytes](maxlen=LOG_LINES)
        with contextlib.suppress(DrayError, TimeoutError):  # the log tail is optional
            async with (
                asyncio.timeout(TIMEOUT_S),
                relays.open(node_id, OpenRelay(logs=query)) as relay,
            ):
                async for message in relay.output():
                    if isinstance(message, LogLines):
                        lines.extend(line.line for line in message.lines)

    sources = [
        (problem, *source)
        for problem in problems
        if problem.kind in ("crash-loop", "replicas", "job") and not problem.ended_unix_s
        if (source := _find_source(state, ServiceKey(problem.project, problem.service)))
    ]
    await asyncio.gather(*(read(*source) for source in sources[:TAILS_MAX]))
    return tails


def _find_source(state: ClusterState, key: ServiceKey) -> tuple[NodeId, LogQuery] | None:
    """Return the node and the query for a failing task, or for a job's failed run."""
    project, record = state.snapshot.projects.get(key.project), state.snapshot.services.get(key)
    if project is None or record is None:
        return None

    def query(service: str, *slots: int) -> LogQuery:
        since_unix_s = project.created_unix_s  # not those of an earlier project of that name
        return LogQuery(
            key.project, (service,), slots, tail=LOG_LINES, kept_since_unix_s=since_unix_s
        )

    if record.spec.dray.schedule:
        run = find_newest_runs(state).get(key)
        if run is not None and run.exit_code and run.node_ids:
            return run.node_ids[0], query(run_name(key.service, run.run.number))
    for task in state.tasks_of(key):
        node_id = task.node_id or (task.job_result.node_id if task.job_result else None)
        if node_id and (
            task.is_crash_looping or task.state in (SlotState.FAILED, SlotState.UNHEALTHY)
        ):
            # An earlier release's lines would mislead; a job's container may be gone already.
            since_unix_s = 0.0 if task.job_result else state.now_unix_s
            current = query(key.service, task.slot.slot)
            return node_id, replace(current, removed_since_unix_s=since_unix_s)
    return None
