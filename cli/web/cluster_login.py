"""Logs users in to the dashboard that the cluster serves, and admits their requests.

The server only passes codes on. The schedulers verify them, and store the sessions.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from importlib.resources import files
from typing import Final
from urllib.parse import parse_qsl

from starlette.datastructures import Headers
from starlette.requests import Request
from starlette.responses import HTMLResponse, PlainTextResponse, Response
from starlette.routing import Route
from starlette.types import Scope

from dray.cli.web.current_user import Caller, get_caller
from dray.cli.web.rate_limit import RateLimit
from dray.cli.web.rendering import render
from dray.cli.web.request_guard import Refusal
from dray.cli.web.session_clients import SESSION_ENDED, Sessions
from dray.client import Client
from dray.clock import Clock
from dray.cluster.node_messages import WebServerConfig
from dray.cluster.web import LOGIN_PATH
from dray.errors import InvalidRequest

LOGINS_PER_MINUTE_MAX: Final = 20  # requests; a login at the provider takes two
SESSION_CHECKS_PER_MINUTE_MAX: Final = 120  # of tokens that this node does not know
FORM_BYTES_MAX: Final = 16_384
_TOKEN_BYTES: Final = 32
_TOKEN_PATTERN: Final = re.compile(r"[\w-]{43}", re.ASCII)
_ADDRESS_CHARS_MAX: Final = 45
_STATIC_FILES: Final = {
    f"/static/{name}": ((files("dray.cli.web") / "static" / name).read_bytes(), media_type)
    for name, media_type in (
        ("login.css", "text/css"),
        ("login.js", "text/javascript"),
        ("session.js", "text/javascript"),
    )
}


class ClusterGate:
    """The gate of a node's server, behind the ingress proxy."""

    def __init__(
        self, config: WebServerConfig, connect: Callable[[str], Client], clock: Clock
    ) -> None:
        """`connect` returns a new client for a session's token, or without one for a login."""
        self._config, self._connect, self._clock = config, connect, clock
        self._logins = RateLimit(LOGINS_PER_MINUTE_MAX)
        self._session_checks = RateLimit(SESSION_CHECKS_PER_MINUTE_MAX)
        self.sessions = Sessions(connect, clock)
        self.routes = (
            Route(LOGIN_PATH, self._get_login_page),
            Route(LOGIN_PATH, self._log_in, methods=["POST"]),
            Route("/api/session", _check_session),
            Route("/api/logout", _log_out, methods=["POST"]),
            *(Route(path, _get_static_file) for path in _STATIC_FILES),
        )

    def find_origin(self, host: str) -> str:
        """Accept the dashboard's name with any port, since a load balancer may change it."""
        if not re.fullmatch(rf"{re.escape(self._config.host)}(:\d{{1,5}})?", host):
            raise Refusal(421, f"Use {self._config.host} as the host name.")
        return f"https://{host.removesuffix(':443')}"

    def admit(self, token: str, scope: Scope) -> AbstractAsyncContextManager[Caller]:
        """Admit a session that the schedulers know."""
        if not _TOKEN_PATTERN.fullmatch(token):
            raise Refusal(401, SESSION_ENDED)
        if token not in self.sessions:
            self._count_attempt(self._session_checks, scope)
        return self.sessions.admit(token)

    def _count_attempt(self, limit: RateLimit, scope: Scope) -> None:
        if not limit.try_acquire(_read_address(scope), self._clock.monotonic_s()):
            raise Refusal(429, "Too many attempts from your address. Try again in a minute.")

    async def _get_login_page(self, _: Request) -> Response:
        values = {"host": self._config.host, "has_provider": self._config.has_provider}
        return HTMLResponse(render("login.html", values))

    async def _log_in(self, request: Request) -> Response:
        """Return a session's token for a code; for only a secret, the provider's URL."""
        try:
            self._count_attempt(self._logins, request.scope)
        except Refusal as refusal:
            return refusal.response
        form, token = await _read_form(request), secrets.token_urlsafe(_TOKEN_BYTES)
        async with self._connect("") as client:
            if form.keys() == {"secret"}:
                return PlainTextResponse((await client.start_web_login(form["secret"])).url)
            await client.create_web_session(
                token,
                client_address=_read_address(request.scope),
                link_code=form.get("link", ""),
                authorization_code=form.get("code", ""),
                state=form.get("state", ""),
                browser_secret=form.get("secret", ""),
            )
        return PlainTextResponse(token)


async def _check_session(_: Request) -> Response:
    return Response(status_code=204)  # the guard has admitted it


async def _log_out(request: Request) -> Response:
    await get_caller(request).sources.client.remove_web_sessions()
    return Response(status_code=204)


async def _get_static_file(request: Request) -> Response:
    content, media_type = _STATIC_FILES[request.scope["path"]]
    return Response(content, media_type=media_type)


async def _read_form(request: Request) -> dict[str, str]:
    body = b""
    async for chunk in request.stream():
        body += chunk
        if len(body) > FORM_BYTES_MAX:
            raise InvalidRequest(f"a login has at most {FORM_BYTES_MAX} bytes")
    return dict(parse_qsl(body.decode(errors="replace")))


def _read_address(scope: Scope) -> str:
    """Return the client's address. Only the proxy reaches the socket, and it sets this header."""
    forwarded = Headers(scope=scope).get("x-forwarded-for", "")
    return forwarded.rpartition(",")[2].strip()[:_ADDRESS_CHARS_MAX]
