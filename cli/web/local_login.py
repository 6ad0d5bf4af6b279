"""Admits the one user of `dray web`, and keeps other users of the computer out."""

from __future__ import annotations

import contextlib
import re
from contextlib import AbstractAsyncContextManager
from typing import Final

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route
from starlette.types import Scope

from dray.cli.web.current_user import Caller
from dray.cli.web.request_guard import Refusal, Tokens, read_token
from dray.cluster.web import LOGIN_PATH

# Any port, since an SSH tunnel may change it. Other names could be DNS rebinding.
_LOOPBACK_HOST_PATTERN: Final = re.compile(r"(127\.0\.0\.1|localhost|\[::1\])(:\d{1,5})?")
_LOGIN_NEEDED: Final = (
    "Open the newest link that `dray web` has printed. Each link works once; if you have not used "
    "this one, restart `dray web`."
)


class LocalGate:
    """The gate of the server on 127.0.0.1.

    Attributes:
        refusal: Why the cluster no longer accepts the user; empty: it does.
    """

    def __init__(self, tokens: Tokens, caller: Caller) -> None:
        self._tokens, self._caller = tokens, caller
        self.refusal = ""
        self.routes = (
            Route(LOGIN_PATH, self._log_in, methods=["POST"]),
            Route("/static/session.js", _get_empty_script),
        )

    def find_origin(self, host: str) -> str:
        """Accept only loopback."""
        if not _LOOPBACK_HOST_PATTERN.fullmatch(host):
            raise Refusal(421, "Use 127.0.0.1 or localhost as the host name.")
        return f"http://{host}"

    def admit(self, token: str, scope: Scope) -> AbstractAsyncContextManager[Caller]:
        """Admit the only session."""
        if not self._tokens.is_session(token):
            raise Refusal(401, _LOGIN_NEEDED)
        if self.refusal:
            raise Refusal(401, self.refusal)
        return contextlib.nullcontext(self._caller)

    async def _log_in(self, request: Request) -> Response:
        token = self._tokens.redeem(read_token(request.scope))
        return PlainTextResponse(token) if token else Refusal(401, _LOGIN_NEEDED).response


async def _get_empty_script(_: Request) -> Response:
    """There is no login page to lead to, and Ctrl-C logs out."""
    return Response(media_type="text/javascript")
