"""Checks the services that a project's routes name in `forward_auth`.

The proxy requests any port and path of such a service, and clients see the response. So another
team consents to that as to any other connection: by sharing a network that the service is on.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from dray.errors import InvalidRequest, NotFound, PermissionDenied
from dray.model import ServiceKey, ServiceSpec
from dray.scheduler.commands.core.ownership.claims import (
    ClaimKind,
    WriterRights,
    list_resource_claims,
)
from dray.scheduler.store.core.snapshot import Snapshot


def check_auth_services(
    snapshot: Snapshot,
    rights: WriterRights,
    before: Iterable[ServiceSpec],
    after: Collection[ServiceSpec],
    *,
    is_whole: bool,
) -> None:
    """Refuse a route whose authentication service is missing, or not shared with its project.

    Args:
        before: The project's stored services.
        after: All of its services afterwards.
        is_whole: This is a whole apply, which is also checked for what it used before.

    Raises:
        DrayError: With the path of the routes in `context["field"]`.
    """
    project, own_names = rights.project, {service.name for service in after}
    known = _list_auth_services(project, before)
    for key, user in _list_auth_services(project, after).items():
        if key in known and not is_whole:
            continue
        field, name = f"services.{user}.x-dray.ingress", f"{key.project}/{key.service}"
        if key.project == project:
            if key.service not in own_names:
                raise InvalidRequest(
                    f"{field}: forward_auth names {key.service}, which the project does not have",
                    hint="deploy that service too; write PROJECT/SERVICE for another project's",
                    context={"field": field},
                )
        elif key in known and key not in snapshot.services:
            continue  # the route refuses requests until the service is back
        elif not (rights.may_use(key.project) or _is_shared(snapshot, key, project)):
            raise PermissionDenied(
                f"{field}: forward_auth names {name}, which is not shared with {project}",
                hint=f"its owner lists {project} in x-dray.shared_with of one of its networks",
                context={"field": field},
            )
        elif key not in snapshot.services:
            raise NotFound(
                f"{field}: forward_auth names {name}, which is not deployed",
                hint=f"deploy project {key.project} first",
                context={"field": field},
            )


def _list_auth_services(project: str, services: Iterable[ServiceSpec]) -> dict[ServiceKey, str]:
    """Return the authentication services, each with a service whose route names it."""
    return {
        route.forward_auth.resolve_service(project): service.name
        for service in services
        for route in service.dray.ingress
        if route.forward_auth
    }


def _is_shared(snapshot: Snapshot, key: ServiceKey, project: str) -> bool:
    service, owner = snapshot.services.get(key), snapshot.projects.get(key.project)
    if service is None or owner is None:
        return False
    networks = {attachment.network for attachment in service.spec.task.networks}
    return any(
        claim.kind is ClaimKind.NETWORK and claim.key in networks and claim.is_shared_with(project)
        for claim in list_resource_claims(owner.spec)
    )
