"""Runs the shared project validation, and maps each finding to its file and line."""

from __future__ import annotations

from itertools import takewhile
from typing import Final

from dray.compose.checks.acceptance import find_contradictions
from dray.compose.project.extensions.ingress import route_cursors
from dray.compose.project.reader import ConfigCursor
from dray.compose.schema.xdray_keys import X_DRAY_KEY
from dray.model import ProjectSpec
from dray.names import pre_start_name

# The scheduler's limits; a test checks that they match.
REPLICAS_MAX: Final = 100_000
CONFIGS_AND_SECRETS_MAX: Final = 1_000  # configs and secrets
SERVICES_MAX: Final = 10_000


def report_contradictions(root: ConfigCursor, project: ProjectSpec) -> None:
    """Record every contradiction within and between the services, with its position.

    A problem that a `pre_start` step inherits from its service is reported only for the service.
    """
    _check_project_size(root, project)
    ports = {service.name: len(service.ports) for service in project.services}
    steps = {
        pre_start_name(key, number): ("services", key, "pre_start", number - 1)
        for key, service in root.child("services").entries()
        for number, _ in enumerate(service.child("pre_start").items(), start=1)
    }
    for name in steps:
        if (cursor := root.child("services", name)).is_set:
            cursor.report_deploy_error(
                f"is also the name of a pre_start step of {steps[name][1]}", "rename it"
            )
    routes = {
        service.name: route_cursors(root.child("services", service.name))
        for service in project.services
        if service.dray.ingress
    }
    reported: set[tuple[object, ...]] = set()
    problems = find_contradictions(project, list(ports))
    for refusal in takewhile(lambda _: not root.state.has_too_many_errors, problems):
        path: tuple[str | int, ...] = refusal.path
        if path[0] == "services" and (step_path := steps.get(str(path[1]))) is not None:
            if (step_path[1], *path[2:], refusal.message) in reported:
                continue
            path = step_path
        reported.add((*path[1:], refusal.message))
        cursor = root
        if path[2:4] == (X_DRAY_KEY, "ingress"):  # or Uncloud's key, which stands for the same
            assert isinstance(path[4], int)
            cursor, path = routes[str(path[1])][path[4]], ()
        for step in path:
            if isinstance(step, str):
                cursor = cursor.child(step)
                continue
            items = cursor.items()
            # A range is one line of the file and several ports: then all of the list is named.
            maps_one_to_one = cursor.name != "ports" or len(items) == ports[str(refusal.path[1])]
            cursor = items[step] if maps_one_to_one and step < len(items) else cursor
        report = cursor.report_load_error if refusal.is_invalid else cursor.report_deploy_error
        report(refusal.message, refusal.hint)


def _check_project_size(root: ConfigCursor, project: ProjectSpec) -> None:
    if len(project.services) > SERVICES_MAX:
        message = f"there are {len(project.services):,}; the limit is {SERVICES_MAX:,}"
        root.child("services").report_deploy_error(message, "split the project")
    if (count := len(project.configs) + len(project.secrets)) > CONFIGS_AND_SECRETS_MAX:
        message = (
            f"there are {count:,} configs and secrets; the limit is {CONFIGS_AND_SECRETS_MAX:,}"
        )
        root.child("configs" if project.configs else "secrets").report_deploy_error(
            message, "split the project"
        )
    for service in project.services:
        if service.mode.replicas > REPLICAS_MAX:
            cursor = root.child("services", service.name)
            cursor = (
                cursor.child("scale")
                if cursor.child("scale").is_set
                else cursor.child("deploy", "replicas")
            )
            cursor.report_deploy_error(f"{service.mode.replicas} is not from 0 to {REPLICAS_MAX}")
