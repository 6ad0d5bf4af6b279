"""Resolves the TUI's selected or marked rows to the services or page that a command targets."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dray.cli.dashboard.core.page_locations import PageKind, PageLocation
from dray.cli.dashboard.core.page_state import ListPage
from dray.model import ServiceKey
from dray.views import Job, Node, Problem, Project, Service, Task

if TYPE_CHECKING:
    from dray.cli.tui.core.state import SessionState


def selected_services(session: SessionState) -> list[ServiceKey]:
    """Return the services that are chosen, or that the chosen tasks or projects have."""
    page, place = session.page, session.page.location
    if not isinstance(page, ListPage) or place.kind in (PageKind.HISTORY, PageKind.DIFF):
        return [ServiceKey(place.project, name) for name in place.services]
    keys: list[ServiceKey] = []
    for entry in page.marked_or_selected:
        match entry.value:
            case Task() as task:
                keys.append(task.slot.service_key)
            case Job() as job:
                keys.append(ServiceKey(job.project, job.service))
            case Problem() as problem if problem.service:
                keys.append(ServiceKey(problem.project, problem.service))
            case Service() as service:
                keys.append(ServiceKey(service.record.project, service.record.spec.name))
            case Project() as project:
                names = session.cluster.displayed.services.values()
                keys += [
                    ServiceKey(project.name, service.record.spec.name)
                    for service in names
                    if service.record.project == project.name
                    and service.record.spec.dray.run is None
                ]
    return list(dict.fromkeys(keys))


def page_for_selection(session: SessionState, kind: PageKind) -> PageLocation | None:
    """Return the page of a kind for the selection; None if the selection spans projects."""
    page, place = session.page, session.page.location
    if not isinstance(page, ListPage) or place.kind in (PageKind.HISTORY, PageKind.DIFF):
        return PageLocation(kind, place.project, place.services)
    chosen = [entry.value for entry in page.marked_or_selected]
    if len(chosen) == 1 and isinstance(chosen[0], Project):
        return PageLocation(kind, chosen[0].name)
    if len(chosen) == 1 and isinstance(chosen[0], Node):
        return PageLocation(kind, node=chosen[0].record.name)
    if len(chosen) == 1 and place.kind is PageKind.ROUTES:
        url, target = chosen[0][:2]
        project, _, service = target.rpartition(":")[0].partition("/")
        return PageLocation(kind, project, (service,), route=url)
    services = selected_services(session)
    if not services or len({service.project for service in services}) > 1:
        return None
    if kind is PageKind.GRAPHS and len(services) > 1:
        return PageLocation(kind, services[0].project)
    slots = {value.slot.slot for value in chosen if isinstance(value, Task)}
    return PageLocation(
        kind,
        services[0].project,
        tuple(service.service for service in services),
        tuple(sorted(slots)) if len(services) == 1 and kind is PageKind.LOGS else (),
    )
