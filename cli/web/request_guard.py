"""Keeps other web pages, and anyone without a session, away from the dashboard.

Cluster data and actions need a session token in the `Authorization` header. It is not a cookie,
because browsers send cookies to every port of a host and with the requests of sibling host names,
which may be another user's. The page keeps it in `localStorage`, which is per origin. Other origins
can neither read it nor set that header.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Final, Protocol

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send
from starlette.websockets import WebSocketClose

from dray.cli.web.current_user import SCOPE_KEY, WEBSOCKET_PROTOCOL, Caller
from dray.cluster.web import LOGIN_PATH

_SECURITY_HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
        "connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
    ),
    "Cache-Control": "no-store",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "Strict-Transport-Security": "max-age=31536000",  # browsers ignore it without HTTPS
    "X-Content-Type-Options": "nosniff",
}
_POLICY_VIOLATION: Final = 1008  # a WebSocket's close code


class Refusal(Exception):
    """A request may not pass, or may not go on."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        headers = {401: {"WWW-Authenticate": "Bearer"}, 429: {"Retry-After": "60"}}.get(status)
        self.response = PlainTextResponse(text, status, headers)


class Gate(Protocol):
    """Knows where a server is reached, and who has logged in."""

    def find_origin(self, host: str) -> str:
        """Return the origin of the pages at a `Host`; raise `Refusal` if it is not this server."""

    def admit(self, token: str, scope: Scope) -> AbstractAsyncContextManager[Caller]:
        """Yield a session's caller. Raise `Refusal` without one, or when it ends in the block."""


class Tokens:
    """The session token of `dray web`, and the single-use code that a browser exchanges for it.

    A terminal that opens a link passes it in process arguments, which other users can read. So the
    link has only the code.
    """

    def __init__(self, announce: Callable[[str], None]) -> None:
        """Create both; `announce` gets the first login code, and each later one."""
        self._announce = announce
        self._session_token = secrets.token_urlsafe(32)
        self._login_code = self._issue_code()

    def _issue_code(self) -> str:
        code = secrets.token_urlsafe(24)
        self._announce(code)
        return code

    def redeem(self, code: str) -> str | None:
        """Return the session token and replace the login code; None if the code is wrong."""
        if not secrets.compare_digest(code.encode(), self._login_code.encode()):
            return None
        self._login_code = self._issue_code()
        return self._session_token

    def is_session(self, token: str) -> bool:
        """Return whether a token is the session token."""
        return secrets.compare_digest(token.encode(), self._session_token.encode())


class Guard:
    """Middleware that refuses what may not pass, and adds the security headers."""

    def __init__(self, app: ASGIApp, gate: Gate) -> None:
        self._app, self._gate = app, gate

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle a request or a WebSocket."""
        last_sent = ""

        async def send_with_headers(message: Message) -> None:
            nonlocal last_sent
            last_sent = message["type"]
            if last_sent == "http.response.start":
                MutableHeaders(scope=message).update(_SECURITY_HEADERS)
            await send(message)

        try:
            await self._check_and_call(scope, receive, send_with_headers)
        except Refusal as refusal:
            if scope["type"] == "websocket" and last_sent != "websocket.close":
                await WebSocketClose(_POLICY_VIOLATION)(scope, receive, send)  # a handshake: 403
            elif not last_sent:
                await refusal.response(scope, receive, send_with_headers)

    async def _check_and_call(self, scope: Scope, receive: Receive, send: Send) -> None:
        headers, method, path = Headers(scope=scope), scope.get("method"), scope["path"]
        origin = self._gate.find_origin(headers.get("host", ""))
        if headers.get("origin", origin) != origin:
            raise Refusal(403, "Requests of other web pages are refused.")
        is_login = (method, path) == ("POST", LOGIN_PATH)
        if is_login or (method == "GET" and not path.startswith("/api/")):
            await self._app(scope, receive, send)
            return
        async with self._gate.admit(read_token(scope), scope) as caller:
            await self._app({**scope, SCOPE_KEY: caller}, receive, send)


def read_token(scope: Scope) -> str:
    """Return the token of a request or a WebSocket; empty if it has none."""
    if scope["type"] == "websocket":
        offered: list[str] = scope.get("subprotocols", [])
        return offered[1] if len(offered) == 2 and offered[0] == WEBSOCKET_PROTOCOL else ""
    return Headers(scope=scope).get("authorization", "").removeprefix("Bearer ")
