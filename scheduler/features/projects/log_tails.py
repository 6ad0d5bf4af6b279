"""Reads the last log lines of the tasks that a problem is about."""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.problem_kinds import ProblemKind
from dray.cluster.relay_messages import OpenRelay
from dray.errors import DrayError
from dray.model import ServiceKey
from dray.names import NodeId, run_name
from dray.scheduler.features.projects.core.problems import find_newest_runs
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.interfaces import RelayBroker
from dray.views import LogLine, LogLines, LogQuery, Problem, RolloutState, SlotState
from dray.views.text import format_last_output

LOG_LINES: Final = 5
TAILS_MAX: Final = 3  # of one message
TIMEOUT_S: Final = 3.0
_READ_LINES_MAX: Final = 1_000  # a node sends the tail of each container of the slot
_KINDS_WITH_OUTPUT: Final = frozenset(
    {ProblemKind.CRASH_LOOP, ProblemKind.REPLICAS, ProblemKind.JOB, ProblemKind.ROLLOUT}
)


async def add_log_tails(
    relays: RelayBroker,
    state: ClusterState,
    problems: Sequence[Problem],
    lines_max: int = LOG_LINES,
    timeout_s: float = TIMEOUT_S,
) -> list[Problem]:
    """Return the problems; the first lasting ones with the last output of what has failed."""
    sources = [
        (index, *source)
        for index, problem in enumerate(problems)
        if problem.kind in _KINDS_WITH_OUTPUT and not (problem.ended_unix_s or problem.log_lines)
        if (source := _find_source(state, ServiceKey(problem.project, problem.service)))
    ][:TAILS_MAX]
    tails = await asyncio.gather(
        *(
            read_log_tail(relays, node_id, replace(query, tail=lines_max), timeout_s)
            for _, node_id, query in sources
        )
    )
    completed = list(problems)
    for (index, *_), lines in zip(sources, tails, strict=True):
        completed[index] = replace(problems[index], log_lines=format_last_output(lines, lines_max))
    return completed


async def read_log_tail(
    relays: RelayBroker, node_id: NodeId, query: LogQuery, timeout_s: float
) -> list[LogLine]:
    """Return the lines that a node sends in time."""
    lines, query = deque[LogLine](maxlen=_READ_LINES_MAX), replace(query, hides_secrets=True)
    with contextlib.suppress(DrayError, TimeoutError):  # the log tail is optional
        async with asyncio.timeout(timeout_s), relays.open(node_id, OpenRelay(logs=query)) as relay:
            async for message in relay.output():
                if isinstance(message, LogLines):
                    lines.extend(message.lines)
    return list(lines)


def _find_source(state: ClusterState, key: ServiceKey) -> tuple[NodeId, LogQuery] | None:
    """Return the node and the query for a failing task, a job's run, or a rolled-back update."""
    project, record = state.snapshot.projects.get(key.project), state.snapshot.services.get(key)
    if project is None or record is None:
        return None

    def query(service: str, *slots: int) -> LogQuery:
        since_unix_s = project.created_unix_s  # not those of an earlier project of that name
        return LogQuery(key.project, (service,), slots, kept_since_unix_s=since_unix_s)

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
    rollout = state.snapshot.rollouts.get(key)
    if rollout is None or rollout.state is not RolloutState.ROLLED_BACK or not state.leader_state:
        return None
    for task in state.leader_state.replaced_tasks.get(key, ()):
        if task.node_id and task.service_revision == rollout.to_revision:
            failed = query(key.service, task.slot.slot)
            return task.node_id, replace(failed, revision=rollout.to_revision)
    return None
