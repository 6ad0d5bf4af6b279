"""Runs the shared project validation, and maps each finding to its file and line."""

from __future__ import annotations

from itertools import takewhile
from typing import Final

from dray.compose.checks.acceptance import contradictions
from dray.compose.project.extensions.ingress import route_places
from dray.compose.project.reader import ConfigCursor
from dray.compose.schema.xdray_keys import KEY
from dray.model import ProjectSpec
from dray.names import pre_start_name

__all__ = ["CONTENTS_MAX", "REPLICAS_MAX", "SERVICES_MAX", "check_project"]

# The scheduler's limits; a test checks that they match.
REPLICAS_MAX: Final = 100_000
CONTENTS_MAX: Final = 1_000  # configs and secrets
SERVICES_MAX: Final = 10_000


def check_project(root: ConfigCursor, project: ProjectSpec) -> None:
    """Record every contradiction within and between the services, with its position.

    A problem that a `pre_start` step inherits from its service is reported only for the service.
    """
    _check_project_size(root, project)
    ports = {service.name: len(service.ports) for service in project.services}
    steps = {
        pre_start_name(key, number): ("services", key, "pre_start", number - 1)
        for key, service in root.at("services").entries()
        for number, _ in enumerate(service.at("pre_start").items(), start=1)
    }
    for name in steps:
        if (cursor := root.at("services", name)).is_given:
            cursor.fault(f"is also the name of a pre_start step of {steps[name][1]}", "rename it")
    routes = {
        service.name: route_places(root.at("services", service.name))
        for service in project.services
        if service.dray.ingress
    }
    reported: set[tuple[object, ...]] = set()
    problems = contradictions(project, list(ports))
    for refusal in takewhile(lambda _: not root.sheet.is_full, problems):
        path: tuple[str | int, ...] = refusal.path
        if path[0] == "services" and (step_path := steps.get(str(path[1]))) is not None:
            if (step_path[1], *path[2:], refusal.message) in reported:
                continue
            path = step_path
        reported.add((*path[1:], refusal.message))
        cursor = root
        if path[2:4] == (KEY, "ingress"):  # or Uncloud's key, which stands for the same
            assert isinstance(path[4], int)
            cursor, path = routes[str(path[1])][path[4]], ()
        for step in path:
            if isinstance(step, str):
                cursor = cursor.at(step)
                continue
            items = cursor.items()
            # A range is one line of the file and several ports: then all of the list is named.
            maps_one_to_one = cursor.name != "ports" or len(items) == ports[str(refusal.path[1])]
            cursor = items[step] if maps_one_to_one and step < len(items) else cursor
        report = cursor.problem if refusal.is_mistake else cursor.fault
        report(refusal.message, refusal.hint)


def _check_project_size(root: ConfigCursor, project: ProjectSpec) -> None:
    if len(project.services) > SERVICES_MAX:
        message = f"there are {len(project.services):,}; the limit is {SERVICES_MAX:,}"
        root.at("services").fault(message, "split the project")
    if (count := len(project.configs) + len(project.secrets)) > CONTENTS_MAX:
        message = f"there are {count:,} configs and secrets; the limit is {CONTENTS_MAX:,}"
        root.at("configs" if project.configs else "secrets").fault(message, "split the project")
    for service in project.services:
        if service.mode.replicas > REPLICAS_MAX:
            cursor = root.at("services", service.name)
            cursor = (
                cursor.at("scale")
                if cursor.at("scale").is_given
                else cursor.at("deploy", "replicas")
            )
            cursor.fault(f"{service.mode.replicas} is not from 0 to {REPLICAS_MAX}")
