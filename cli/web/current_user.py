"""Gives a handler of the dashboard the user who is calling it."""

from __future__ import annotations

from typing import Final, NamedTuple

from starlette.requests import HTTPConnection

from dray.cli.dashboard.page_loaders import PageDataSources
from dray.cli.web.permissions import PermissionCache

SCOPE_KEY: Final = "dray.caller"
WEBSOCKET_PROTOCOL: Final = "dray"
"""Browsers cannot set a WebSocket's headers, so a page offers the subprotocols
`["dray", SESSION_TOKEN]`. The handler accepts the first."""


class Caller(NamedTuple):
    """A user who has logged in.

    Attributes:
        sources: A client with this user's rights, and the state that this user may see.
        identity: Names the user and the cluster in the page's header.
    """

    sources: PageDataSources
    identity: str
    permissions: PermissionCache


def get_caller(connection: HTTPConnection) -> Caller:
    """Return the caller of a WebSocket or of a request below `/api/`; the guard has admitted it."""
    caller: Caller = connection.scope[SCOPE_KEY]
    return caller
