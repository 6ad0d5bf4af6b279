"""Keeps closed routes closed, across the revisions of a service and the releases of dray.

A closed route is sent and stored with a lock: accounts with a colon in their names, which basic
authentication cannot send. A client that knows neither `allow` nor `forward_auth` drops them when
it writes a route back, but keeps the lock. The route then refuses everybody until it is deployed
again. Earlier schedulers have stored such routes.

The stored digests of git syncs cover the encoded routes. Without the lock they would change, and
an unchanged service would count as drifted.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

lazy from dray.model import IngressRoute

_LOCK_NAME: Final = ":"
_LOCK: Final = (_LOCK_NAME, "$2a$04$" + "." * 53)  # a well-formed bcrypt hash of no known password
_PREFIX: Final = "::"  # of the real accounts, so that not even an empty name becomes the lock's


def lock_route(route: IngressRoute) -> IngressRoute:
    """Return a route as it is encoded."""
    if not route.is_closed:
        return route
    accounts = ((_PREFIX + name, password) for name, password in route.users)
    return replace(route, users=(_LOCK, *accounts))


def unlock_route(route: IngressRoute) -> IngressRoute:
    """Return a decoded route for use. The lock stays if the restriction was dropped."""
    if not (route.is_closed and is_locked(route)):
        return route
    accounts = ((name, password) for name, password in route.users if name != _LOCK_NAME)
    users = ((name.removeprefix(_PREFIX), password) for name, password in accounts)
    return replace(route, users=tuple(sorted(users)))


def is_locked(route: IngressRoute) -> bool:
    """Return whether a route has the lock; after decoding, that it has lost its restriction."""
    return any(name == _LOCK_NAME for name, _ in route.users)


def is_restricted(route: IngressRoute) -> bool:
    """Return whether a route is closed, or was until an earlier release dropped its restriction."""
    return route.is_closed or is_locked(route)


def keep_restrictions(
    routes: Sequence[IngressRoute], source: Iterable[IngressRoute], *, overrides: bool
) -> tuple[IngressRoute, ...]:
    """Return routes with the restrictions of another revision, wherever they serve its URLs.

    Args:
        overrides: Where both have an `allow`, or both a `forward_auth`, that of `source` counts.
    """
    result = list(routes)
    for closed in (route for route in source if route.is_closed):
        if (route := find_serving_route(routes, closed)) is None:
            continue
        first, second = (closed, route) if overrides else (route, closed)
        allow, auth = first.allow or second.allow, first.forward_auth or second.forward_auth
        if route.url.lower() == closed.url.lower():
            result[routes.index(route)] = replace(route, allow=allow, forward_auth=auth)
        elif (allow, auth) != (route.allow, route.forward_auth):
            result.append(replace(closed, port=route.port, allow=allow, forward_auth=auth))
    return tuple(result)


def find_serving_route(routes: Iterable[IngressRoute], wanted: IngressRoute) -> IngressRoute | None:
    """Return the route that gets the requests for another route's URL."""
    serving = (
        route
        for route in routes
        if route.host in (wanted.host, f"*.{wanted.host.partition('.')[2]}")
        and route.scheme is wanted.scheme
        and f"{wanted.path}/".lower().startswith(f"{route.path}/".lower())
    )
    return max(serving, key=lambda item: (item.host == wanted.host, len(item.path)), default=None)
