"""Adapts a project to an `up` that ends with a container's exit, as a run of tests does. Pure.

The next `up` without such a flag restores the file's settings.
"""

from __future__ import annotations

from collections.abc import Mapping, Set
from dataclasses import replace
from typing import Any

from dray.cli.workflows.foreground.abort_policy import AbortPolicy
from dray.deploy.deployment import select_services
from dray.deploy.submission import has_implied_restart
from dray.model import (
    JOB_KINDS,
    Dependency,
    FailureAction,
    ProjectSpec,
    RestartCondition,
    ServiceSpec,
    UnhealthyAction,
    UpdatePolicy,
)


def adapt_project(
    project: ProjectSpec, config: Mapping[str, Any], policy: AbortPolicy, running: Set[str]
) -> ProjectSpec:
    """Return a project whose tests are judged only by their exit, and meet no old container."""
    if not (policy.on_exit or policy.on_failure):
        return project
    needed = {other.service for spec in project.services for other in spec.depends_on}
    judged = {policy.code_from} if policy.code_from else policy.monitored
    tests = judged if policy.code_from else judged - running - needed
    services = []
    for spec in project.services:
        if spec.name in judged and spec.mode.kind not in JOB_KINDS:
            spec = _ignore_health(spec)
        if spec.name == policy.code_from and has_implied_restart(spec, config):
            never = replace(spec.task.restart, condition=RestartCondition.NONE)
            spec = replace(spec, task=replace(spec.task, restart=never))
        services.append(_order_after(spec, project, running) if spec.name in tests else spec)
    return replace(project, services=tuple(services))


def _ignore_health(spec: ServiceSpec) -> ServiceSpec:
    """Let a failing health check cause no rollback and no restart. This replaces no container."""
    action = spec.dray.on_unhealthy or UnhealthyAction.KEEP
    return replace(
        spec,
        update=UpdatePolicy(parallelism=0, failure_action=FailureAction.CONTINUE),
        dray=replace(spec.dray, on_unhealthy=action, canary=None),
    )


def _order_after(spec: ServiceSpec, project: ProjectSpec, running: Set[str]) -> ServiceSpec:
    """Make a service wait for the updates of running ones, unless those depend on it."""
    dependencies = {other.service: other for other in spec.depends_on}
    for other in project.services:
        if other.name in running and other.mode.kind not in JOB_KINDS:
            needed = select_services(project, [other.name]).services
            if all(service.name != spec.name for service in needed):
                dependencies.setdefault(other.name, Dependency(other.name, required=False))
    return replace(spec, depends_on=tuple(dependencies[name] for name in sorted(dependencies)))
