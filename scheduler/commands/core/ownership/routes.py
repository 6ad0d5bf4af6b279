"""Keeps the projects that share a host name from taking each other's requests.

This mirrors the order of the proxy's routes (`node/features/ingress`): exact names before
wildcards, then redirects, then longer paths, which match in any case.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from posixpath import normpath
from typing import NamedTuple
from urllib.parse import unquote

from dray.errors import AlreadyExists, PermissionDenied
from dray.model import IngressScheme
from dray.scheduler.commands.core.ownership.claims import Claim, WriterRights


class _RouteIdentity(NamedTuple):
    host: str
    is_redirect: bool
    path: str
    scheme: IngressScheme
    has_certificate: bool


def identify_route(claim: Claim) -> _RouteIdentity:
    """Return the settings of a route that decide which requests and handshakes it gets."""
    route = claim.route
    assert route is not None
    return _RouteIdentity(
        claim.name, _is_redirect(claim), route.path, route.scheme, bool(route.certificate)
    )


def check_new_route(
    claim: Claim,
    stored: Collection[_RouteIdentity],
    others: Sequence[Claim],
    rights: WriterRights,
    *,
    is_owner: bool,
) -> None:
    """Refuse a route that takes requests from one that is not shared with its project.

    Args:
        stored: The project's current routes on its host name.
        others: Other projects' routes on it.
        is_owner: The project owns the name.

    Raises:
        PermissionDenied: It would, or it would replace the name's certificate.
    """
    assert claim.route is not None
    foreign = [other for other in others if not rights.may_use(other.project)]
    if not foreign:
        return

    def refuse(problem: str, hint: str) -> PermissionDenied:
        message = f"{claim.field}: {problem}"
        return PermissionDenied(message, hint=hint, context={"field": claim.field})

    path = claim.route.path
    if not is_owner and ("%" in path or {".", ".."} & set(path.split("/"))):
        raise refuse(f"{path} is ambiguous on a shared host", "write it without %, /. and /..")
    is_guest = not is_owner and any(other.name == claim.name for other in foreign)
    if claim.route.certificate and is_guest:
        raise refuse(f"only the owner of {claim.name} sets its certificate", "remove `certificate`")
    if identify_route(claim)._replace(has_certificate=not claim.route.certificate) in stored:
        return  # only its certificate changes
    parents = [other for other in others if _get_path(claim).startswith(_get_path(other))]
    for other in foreign:
        if not _takes_requests(claim, other):
            continue
        if other in parents and any(_is_closer(parent, other) for parent in parents):
            continue  # these requests do not reach it anyway
        is_duplicate = (other.name, _get_path(other)) == (claim.name, _get_path(claim))
        if is_duplicate or not other.is_shared_with(claim.project):
            raise refuse(
                f"{claim.name}{path} would take requests from {rights.describe(other.project)}",
                f"use a path below a route that lists {claim.project} in `shared_with`",
            )


def check_not_shadowed(claim: Claim, others: Sequence[Claim], rights: WriterRights) -> None:
    """Refuse, even to an admin, a route that loses requests to a team that had the name first.

    Raises:
        AlreadyExists: The route does not consent to that.
    """
    for other in others:
        if (
            _takes_requests(other, claim)
            and not claim.is_shared_with(other.project)
            and rights.is_of_another_team(other.project)
        ):
            raise AlreadyExists(
                f"{claim.field}: {rights.describe(other.project)} would get some of the requests "
                f"for {claim.name}",
                hint="remove that project's route, or list the project in `shared_with`",
                context={"field": claim.field},
            )


def _takes_requests(taker: Claim, other: Claim) -> bool:
    """Return whether a route gets requests that would go to the other one without it."""
    assert taker.route is not None
    assert other.route is not None
    if _is_redirect(taker):
        return True
    is_below = _get_path(taker).startswith(_get_path(other))
    is_nested = is_below or _get_path(other).startswith(_get_path(taker))
    if (taker.route.scheme, other.route.scheme) == (IngressScheme.HTTP, IngressScheme.HTTPS):
        return is_nested  # HTTP routes precede the redirect to HTTPS
    return is_below if taker.name == other.name else is_nested and other.is_pattern


def _is_closer(parent: Claim, other: Claim) -> bool:
    """Return whether, of two routes that match a request, the proxy prefers the first."""
    assert parent.route is not None
    assert other.route is not None
    ranks = [(not claim.is_pattern, len(_get_path(claim))) for claim in (parent, other)]
    return parent.route.scheme is other.route.scheme and ranks[0] > ranks[1]


def _is_redirect(claim: Claim) -> bool:
    assert claim.route is not None
    return claim.name in claim.route.redirect_from


def _get_path(claim: Claim) -> str:
    """Return the prefix of the paths that a claim matches, normalized and with a final slash."""
    assert claim.route is not None
    path = "" if _is_redirect(claim) else unquote(claim.route.path).lower()
    return normpath(f"/{path.lstrip('/')}").rstrip("/") + "/"
