"""Adds file and line to contradictions that the shared checks find."""

from __future__ import annotations

from itertools import takewhile

from dray.compose.checks.acceptance import contradictions
from dray.compose.project.extensions.ingress import route_places
from dray.compose.project.reader import Place
from dray.compose.schema.xdray_keys import KEY
from dray.model import ProjectSpec
from dray.names import pre_start_name

__all__ = ["check_project"]


def check_project(root: Place, project: ProjectSpec) -> None:
    """Note every contradiction within and between the services, at its place.

    What a step of `pre_start` has from its service is said of the service alone.
    """
    ports = {service.name: len(service.ports) for service in project.services}
    steps = {
        pre_start_name(key, number): ("services", key, "pre_start", number - 1)
        for key, service in root.at("services").entries()
        for number, _ in enumerate(service.at("pre_start").items(), start=1)
    }
    routes = {
        service.name: route_places(root.at("services", service.name))
        for service in project.services
        if service.dray.ingress
    }
    told: set[tuple[object, ...]] = set()
    everything = contradictions(project, list(ports))
    for found in takewhile(lambda _: not root.sheet.is_full, everything):
        path: tuple[str | int, ...] = found.path
        if path[0] == "services" and (step_path := steps.get(str(path[1]))) is not None:
            if (step_path[1], *path[2:], found.message) in told:
                continue
            path = step_path
        told.add((*path[1:], found.message))
        place = root
        if path[2:4] == (KEY, "ingress"):  # or Uncloud's key, which stands for the same
            assert isinstance(path[4], int)
            place, path = routes[str(path[1])][path[4]], ()
        for step in path:
            if isinstance(step, str):
                place = place.at(step)
                continue
            items = place.items()
            # A range is one line of the file and several ports: then all of the list is named.
            is_whole = place.name != "ports" or len(items) == ports[str(found.path[1])]
            place = items[step] if is_whole and step < len(items) else place
        note = place.problem if found.is_mistake else place.fault
        note(found.message, found.hint)
