"""Reconciles stored task states with the engine's containers after a daemon restart.

`adopt_task` turns the engine's state into events of the task state machine, so a daemon that was
killed between any two steps resumes there: running containers are left alone, and exits are handled
as if the daemon had seen them. The module is pure.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from typing import Final

from dray.cluster.compose_names import format_compose_name
from dray.model import AttemptState, Health, RestartCondition
from dray.names import TaskId, is_id
from dray.node.agent.core.container_request import format_attempt_container_name
from dray.node.agent.core.stop_gate import RestartRules
from dray.node.agent.core.task import TaskState
from dray.node.agent.core.task_events import (
    ClockReading,
    ContainerExited,
    ContainerGone,
    HealthObserved,
)
from dray.node.agent.core.task_transitions import START_DEADLINE_S, apply_event
from dray.node.runtime.interface import Container, ContainerState

LABEL_NUMBER_MAX: Final = 2**31 - 1  # of an attempt or a slot: an int32 in reports to the leader
# On the wall clock, which may have been set back, the next attempt can seem to be far away.
BACKOFF_MAX_S: Final = 600.0


def explain_foreign_container(container: Container, known: Collection[str]) -> str:
    """Return why a container with the cluster's label belongs to no task; empty: it does.

    Another release of dray may have made it, or `docker commit` copied the labels of a task's
    container into an image.

    Args:
        known: Ids of tasks' containers, as stored: they count even if a user renamed them.
    """
    identity = container.identity
    if identity is None:
        return "its labels do not name a task"
    if not is_id(identity.task_id):
        return f"its label names task {identity.task_id!r}, which is not a valid task id"
    if max(identity.attempt, identity.slot.slot) > LABEL_NUMBER_MAX:
        return "the attempt or slot in its labels is out of range"
    name = format_attempt_container_name(identity.task_id, identity.slot, identity.attempt)
    names = (name, format_compose_name(identity.slot), container.chosen_name)
    if container.name not in names and container.container_id not in known:
        return "it has the labels of a task's container, but a different name"
    return ""


def find_newest_containers(
    containers: Iterable[Container], states: Mapping[TaskId, TaskState]
) -> dict[TaskId, Container]:
    """Return each task's container with the highest number.

    One that an earlier release has created ahead of its attempt is left out.

    Args:
        states: The tasks, as stored.
    """
    newest: dict[TaskId, Container] = {}
    for container in containers:
        if container.identity is not None:
            state = states.get(container.identity.task_id)
            is_created = container.state is ContainerState.CREATED
            if is_created and state is not None and is_from_later_attempt(container, state):
                continue
            other = newest.setdefault(container.identity.task_id, container)
            if _attempt_number(container) > _attempt_number(other):
                newest[container.identity.task_id] = container
    return newest


def _attempt_number(container: Container) -> int:
    return container.identity.attempt if container.identity is not None else 0


def adopt_task(
    state: TaskState | None,
    container: Container | None,
    rules: RestartRules,
    now: ClockReading,
    *,
    is_reboot: bool,
    has_lapsed: bool = False,
    is_fenced: bool = False,
    is_stopped_by_user: bool = False,
) -> TaskState | None:
    """Return a task's current state, or None if it has no stored state and no container.

    Args:
        state: The stored state; None if the file was lost.
        container: Its container with the highest number, if any.
        is_reboot: Whether the host has rebooted since the state was written.
        has_lapsed: Whether it is a singleton whose lease has expired meanwhile.
        is_fenced: Whether the container was stopped because a volume's write lease expired.
        is_stopped_by_user: Whether `docker stop` has ended the container meanwhile.
    """
    if state is None:
        return None if container is None else _state_from_container(container, now)
    is_always = rules.restart.condition is RestartCondition.ANY
    if is_reboot and is_always and state.is_stopped_by_user and state.is_wanted:  # as in Docker
        state = replace(state, next_attempt_unix_s=now.unix_s, is_stopped_by_user=False)
    state = rebase_monotonic_times(state, now)
    if container is not None and is_from_later_attempt(container, state):
        state = replace(
            _state_from_container(container, now),
            attempt=_attempt_number(container) - state.number_offset,
            number_offset=state.number_offset,
            is_wanted=state.is_wanted,
            ends_unix_s=state.ends_unix_s,
        )
    elif container is None or _attempt_number(container) < state.container_number:
        return _adopt_missing_container(state, rules, now, is_reboot=is_reboot)
    if container.state is ContainerState.EXITED:
        if _awaits_next_run(state, container):
            return state
        if state.state is AttemptState.CREATING:  # a first start does not wait for the disk
            state = replace(state, state=AttemptState.STARTING)
        ended = replace(
            make_exit_event(container, is_reboot=is_reboot),
            has_lease_expired=has_lapsed,
            is_fenced=is_fenced,
            is_stopped_by_user=is_stopped_by_user,
        )
        return apply_event(replace(state, container_id=container.container_id), ended, rules, now)
    return _adopt_live_container(state, container, rules, now)


def _awaits_next_run(state: TaskState, container: Container) -> bool:
    """Return whether a container's exit is that of an earlier attempt."""
    if state.state < AttemptState.STARTING:
        return bool(state.container_id)
    is_unstarted = 0 < state.earlier_start_unix_s == container.started_unix_s
    return state.state is AttemptState.STARTING and is_unstarted


def is_from_later_attempt(container: Container | None, state: TaskState) -> bool:
    """Return whether a container belongs to a later attempt than the stored one."""
    return container is not None and _attempt_number(container) > state.container_number


def rebase_monotonic_times(state: TaskState, now: ClockReading) -> TaskState:
    """Return the state with monotonic times of this boot, computed from wall-clock times."""
    wait_s = max(0.0, state.next_attempt_unix_s - now.unix_s) if state.next_attempt_unix_s else 0.0
    wait_until_at_s = (
        math.inf if state.is_scaled_to_zero else now.monotonic_s + min(wait_s, BACKOFF_MAX_S)
    )
    deadline_at_s = now.monotonic_s + START_DEADLINE_S if state.deadline_at_s is not None else None
    return replace(state, wait_until_at_s=wait_until_at_s, deadline_at_s=deadline_at_s, tries=0)


def _state_from_container(container: Container, now: ClockReading) -> TaskState:
    """Return a state reconstructed from a container alone."""
    identity = container.identity
    assert identity is not None, container.container_id
    has_run = container.state is not ContainerState.CREATED
    return TaskState(
        identity.task_id,
        identity.slot,
        attempt=identity.attempt,
        state=AttemptState.RUNNING if has_run else AttemptState.STARTING,
        container_id=container.container_id,
        address=container.ipv4_address,
        health=container.health,
        since_unix_s=container.started_unix_s or now.unix_s,
        started_unix_s=container.started_unix_s,
        image_digest=container.image_digest,
        deadline_at_s=None if has_run else now.monotonic_s + START_DEADLINE_S,
    )


def _adopt_missing_container(
    state: TaskState, rules: RestartRules, now: ClockReading, *, is_reboot: bool
) -> TaskState:
    if state.state in (AttemptState.STARTING, AttemptState.RUNNING):
        return apply_event(state, ContainerGone(is_reboot=is_reboot), rules, now)
    if state.is_kept or not state.is_finished:  # its next start reports the loss
        return state
    return replace(state, container_id="") if state.container_id else state


def _adopt_live_container(
    state: TaskState, container: Container, rules: RestartRules, now: ClockReading
) -> TaskState:
    """Return the state updated from the container of its attempt, which has not ended."""
    state = replace(state, container_id=container.container_id)
    if container.health is not Health.NONE and container.state is not ContainerState.PAUSED:
        return apply_event(
            state, HealthObserved(container.health, container.check_failure), rules, now
        )
    return state


def make_exit_event(container: Container, *, is_reboot: bool = False) -> ContainerExited:
    """Return the state machine event for a container's exit."""
    return ContainerExited(
        container.exit_code,
        oom_killed=container.oom_killed,
        is_over_limit=container.has_memory_limit,  # unless the kernel's log says otherwise
        error=container.error,
        is_reboot=is_reboot,
        is_engine_restart=container.is_ended_by_engine,
    )
