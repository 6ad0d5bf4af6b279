"""Checks the subject of a request for metrics, and limits it to what its caller may see."""

from __future__ import annotations

from dray.errors import InvalidRequest, NotFound
from dray.names import NodeId
from dray.scheduler.access.core.visibility import find_tenant_scope
from dray.scheduler.features.history.core.query import Query
from dray.scheduler.features.history.core.subjects import Subject
from dray.scheduler.state.core.lookup import find_node, find_project, find_service, services_of
from dray.scheduler.store.core.snapshot import Snapshot


def build_query(snapshot: Snapshot, caller_uri: str, subject: Subject, with_parts: bool) -> Query:
    """Return the query of an authorized request.

    Raises:
        InvalidRequest: The subject is not one node, project, service or route.
    """
    if subject.node and subject != Subject(node=subject.node):
        raise InvalidRequest("metrics are of a node or of a project, not of both")
    if (subject.service or subject.route) and not subject.project:
        raise InvalidRequest("a service or route needs its project", hint="add `-p PROJECT`")
    if (node := snapshot.nodes.get(NodeId(subject.node))) is not None:
        subject = Subject(node=node.name)
    if subject.route:
        service = _list_routes(snapshot, subject.project).get(subject.route, subject.service)
        subject = subject._replace(service=service)
    if (tenant := find_tenant_scope(snapshot, caller_uri)) is None:
        return Query(subject, with_parts)
    projects = snapshot.projects.items()
    own = {name: record.created_unix_s for name, record in projects if tenant.has_project(name)}
    return Query(subject, with_parts, own)


def check_subject_exists(snapshot: Snapshot, subject: Subject) -> None:
    """Raise NotFound for a subject that the cluster does not have now."""
    if subject.node:
        find_node(snapshot, subject.node)
    elif subject.project:
        find_project(snapshot, subject.project)
    if subject.route:
        if subject.route not in (routes := _list_routes(snapshot, subject.project)):
            raise NotFound(
                f"there is no route {subject.route[:100]!r} in project {subject.project}",
                hint=f"it has: {', '.join(sorted(routes)[:20]) or 'none'}",
            )
    elif subject.service:
        find_service(snapshot, subject.project, subject.service)


def _list_routes(snapshot: Snapshot, project: str) -> dict[str, str]:
    """Return the services of a project's routes, by URL."""
    services = services_of(snapshot, project).items()
    return {route.url: name for name, record in services for route in record.spec.dray.ingress}
