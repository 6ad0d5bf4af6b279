"""Start order: whether a service may start, given the services that it depends on.

Only the first start waits: once a service has a task, a dependency that fails later stops nothing.
An update waits only for jobs that must complete before the service runs. A dependency that is not
required is waited for until it has failed. The services of a gang do not wait for each other.
"""

from __future__ import annotations

from collections.abc import Iterable

from dray.model import (
    GLOBAL_KINDS,
    JOB_KINDS,
    AttemptState,
    Dependency,
    DependencyCondition,
    Health,
    ServiceKey,
    ServiceRecord,
)
from dray.scheduler.planning.reconcile.inputs.situation import Situation

__all__ = ["unmet_completion", "unmet_dependency"]

_COMPLETED = DependencyCondition.COMPLETED
_HAVE_STARTED = frozenset({AttemptState.RUNNING, AttemptState.COMPLETED})


def unmet_dependency(situation: Situation, record: ServiceRecord) -> str:
    """Return what a service waits for, in words; empty: nothing.

    Args:
        situation: What the plan is made from.
        record: The service; one that has a task waits for nothing.
    """
    key = ServiceKey(record.project, record.spec.name)
    project = situation.snapshot.projects.get(record.project)
    if situation.held.get(key) or (project is not None and project.spec.gang):
        return ""
    return _first_unmet(situation, record, record.spec.depends_on)


def unmet_completion(situation: Situation, record: ServiceRecord) -> str:
    """Return the job that an update waits for, in words; empty: none.

    A job such as a migration must also complete before a new revision runs. The old tasks keep
    running in the meantime. A service that is not a job never completes, so it is not waited for.

    Args:
        situation: What the plan is made from.
        record: The service's newest revision.
    """
    services = situation.snapshot.services
    jobs = [
        each
        for each in record.spec.depends_on
        if each.condition is _COMPLETED
        and (other := services.get(ServiceKey(record.project, each.service))) is not None
        and other.spec.mode.kind in JOB_KINDS
    ]
    return _first_unmet(situation, record, jobs)


def _first_unmet(
    situation: Situation, record: ServiceRecord, dependencies: Iterable[Dependency]
) -> str:
    for dependency in dependencies:
        other = ServiceKey(record.project, dependency.service)
        if other not in situation.snapshot.services or _is_met(situation, other, dependency):
            continue
        if dependency.required or not _has_failed(situation, other):
            return _words(dependency, is_unchecked=_is_unchecked(situation, other))
    return ""


def _is_unchecked(situation: Situation, other: ServiceKey) -> bool:
    """Return whether a service runs without a health check, so that it never gets healthy."""
    items = [item for each in situation.held.get(other, {}).values() for item in each]
    attempts = [attempt for item in items if (attempt := situation.attempt(item))]
    running = [attempt for attempt in attempts if attempt.state is AttemptState.RUNNING]
    return bool(running) and all(attempt.health is Health.NONE for attempt in running)


def _has_failed(situation: Situation, other: ServiceKey) -> bool:
    """Return whether a dependency has failed: its job, a task, or a health check."""
    record = situation.snapshot.services[other]
    for slot, verdict in situation.snapshot.job_verdicts.items():
        is_current = slot.service_key == other and situation.same_work(
            other, verdict.service_revision, record.revision
        )
        if is_current and verdict.exit_code != 0:
            return True
    items = [item for each in situation.held.get(other, {}).values() for item in each]
    attempts = [attempt for item in items if (attempt := situation.attempt(item))]
    return any(
        attempt.state in (AttemptState.FAILED, AttemptState.REJECTED)
        or attempt.attempt > 1
        or attempt.health is Health.UNHEALTHY
        for attempt in attempts
    )


def _is_met(situation: Situation, other: ServiceKey, dependency: Dependency) -> bool:
    record = situation.snapshot.services[other]
    mode = record.spec.mode
    if (mode.kind not in GLOBAL_KINDS and mode.replicas == 0) or record.spec.dray.schedule:
        return True  # it has no tasks
    if mode.kind in JOB_KINDS or dependency.condition is DependencyCondition.COMPLETED:
        return _has_completed(situation, other, record)
    items = [item for each in situation.held.get(other, {}).values() for item in each]
    attempts = [
        attempt
        for item in items
        if not situation.is_given_up(item) and (attempt := situation.attempt(item))
    ]
    if dependency.condition is DependencyCondition.HEALTHY:
        return any(
            attempt.is_asleep  # whoever connects to it wakes it
            or (attempt.state is AttemptState.RUNNING and attempt.health is Health.HEALTHY)
            for attempt in attempts
        )
    # A task that runs only briefly may have ended before its start was reported.
    return any(attempt.state in _HAVE_STARTED for attempt in attempts)


def _has_completed(situation: Situation, other: ServiceKey, record: ServiceRecord) -> bool:
    """Return whether all slots of a job have completed, and at least one has."""
    verdicts = [
        verdict
        for slot, verdict in situation.snapshot.job_verdicts.items()
        if slot.service_key == other
        and situation.same_work(other, verdict.service_revision, record.revision)
    ]
    wanted = record.spec.mode.replicas or len(verdicts)
    done = [verdict for verdict in verdicts if verdict.exit_code == 0]
    return bool(done or not record.spec.mode.replicas) and len(done) >= max(1, wanted)


def _words(dependency: Dependency, *, is_unchecked: bool) -> str:
    name = dependency.service
    match dependency.condition:
        case DependencyCondition.HEALTHY if is_unchecked:
            return (
                f"waits for {name} to be healthy, but that has no health check: add one, or "
                "write condition: service_started"
            )
        case DependencyCondition.HEALTHY:
            return f"waits for a task of {name} to run and its health check to succeed"
        case DependencyCondition.COMPLETED:
            return f"waits for {name} to complete"
        case DependencyCondition.STARTED:
            return f"waits for a task of {name} to run"
