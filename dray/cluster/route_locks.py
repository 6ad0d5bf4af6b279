"""Locks closed routes on the wire and in the store, so that no earlier release opens them.

Such a release drops `allow` and `forward_auth`. Hiding the route from it would not do either: the
route above it would serve its path. But every release knows `users`, so a closed route is encoded
with accounts that nobody can use: basic authentication cannot send a name with a colon.

If an earlier release writes the route back, the lock stays and the restriction is gone. The route
then refuses everybody until it is deployed again.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from dray.model import IngressRoute

_PREFIX: Final = ":"
_LOCK: Final = (_PREFIX, "$2a$04$" + "." * 53)  # a well-formed bcrypt hash of no known password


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
    accounts = {name.removeprefix(_PREFIX): password for name, password in route.users}
    del accounts[""]
    return replace(route, users=tuple(sorted(accounts.items())))


def is_locked(route: IngressRoute) -> bool:
    """Return whether a route has the lock; after decoding, that it has lost its restriction."""
    return any(name == _PREFIX for name, _ in route.users)


def is_restricted(route: IngressRoute) -> bool:
    """Return whether a route is closed, or was until an earlier release dropped its restriction."""
    return route.is_closed or is_locked(route)
