"""Handles the RPCs of the shared dashboard. The ingress sends its route to the nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final

from dray.access.identity import parse_user_name
from dray.access.token import Token
from dray.api.v1 import cluster_pb2
from dray.cluster.web import hash_secret
from dray.convert import from_proto
from dray.errors import FailedPrecondition, InvalidRequest, PermissionDenied, ResourceExhausted
from dray.scheduler.access.certificates import extract_issuer_cas
from dray.scheduler.access.core.permissions import Right, Rule
from dray.scheduler.access.core.web_sessions import is_web_server
from dray.scheduler.application.feature import Application, Feature, Handlers
from dray.scheduler.application.rpc import CURRENT_CALL, Routing, Rpc
from dray.scheduler.commands.commit import WriteIntent
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.writer import DraftMaker, request_id_of
from dray.scheduler.features.web.core import sessions
from dray.scheduler.features.web.core.settings import (
    MAPPINGS_MAX,
    WebChange,
    complete_provider,
    update_settings,
)
from dray.scheduler.features.web.core.status import describe_web
from dray.scheduler.state.core.closed_routes import list_balancer_warnings
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.web_records import WebRecord
from dray.views import GetWebSessionResponse, StartWebLoginResponse, WebMapping, WebProvider

_PROVIDER_CALLS_MAX: Final = 3  # at a time; anybody can cause them, and each holds a thread
_BROWSER_SECRET_CHARS: Final = range(32, 129)
_CODE_CHARS_MAX: Final = 8_192
_ADDRESS_CHARS_MAX: Final = 45


class WebHandlers(Handlers):
    """One scheduler's handlers of the dashboard RPCs."""

    def __init__(self, app: Application) -> None:
        super().__init__(app)
        self._provider_calls: set[asyncio.Future[Any]] = set()

    @Rpc("UpdateWeb", Right.ADMINISTER, Routing.LOCAL)
    async def _update(self, request: cluster_pb2.UpdateWebRequest) -> HandlerResult:
        environment, provider = self._environment, None
        certificates = environment.require_issuer()
        if request.HasField("provider"):
            provider = from_proto(request.provider, WebProvider, name="provider")
            provider = replace(provider, issuer_ca=extract_issuer_cas(provider.issuer_ca))
        host = request.host if request.HasField("host") else None
        if request.allow_list.HasField("host"):
            host = request.allow_list.host
        allow = tuple(request.allow_list.allow) if request.HasField("allow_list") else None
        change = WebChange(
            host,
            request.session_ttl_s if request.HasField("session_ttl_s") else None,
            provider,
            request.client_secret,
            [from_proto(item, WebMapping) for item in request.mappings[: MAPPINGS_MAX + 1]],
            allow,
        )

        def add_key(record: WebRecord) -> WebRecord:
            token = Token.new(certificates.signing_ca.key.public_key())
            certificate = token.derive_ca(environment.clock.unix_s()).pem
            return replace(record, key=token.text, key_id=token.token_id, certificate=certificate)

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return update_settings(
                snapshot, change, call, add_key=add_key, seal=environment.sealer.seal
            )

        if provider is not None and provider.issuer:  # a wrong one must not replace a working one
            complete_provider(provider, request.client_secret)
            await self._call_provider(partial(_discover, provider))
        result = await self._writer.commit_or_dry_run(request, draft)
        snapshot = result.state.snapshot
        return result.with_warnings(
            [*list_balancer_warnings(snapshot, "the dashboard", allow or ())]
        )

    @Rpc("GetWeb", Right.READ, Routing.PREFER_LEADER)
    async def _get(self, request: cluster_pb2.GetWebRequest) -> HandlerResult:
        state = self._states.current()
        return HandlerResult(describe_web(state, parse_user_name(request.header.caller)), state)

    @Rpc("CreateWebLink", Right.SESSIONS, Routing.LOCAL, Rule.GRANTS_ACCESS)
    async def _create_link(self, request: cluster_pb2.CreateWebLinkRequest) -> HandlerResult:
        return await self._writer.commit_or_dry_run(
            request,
            lambda snapshot, call: sessions.add_link(
                snapshot, request.code_sha256, request.user, request.ttl_s, call
            ),
        )

    @Rpc("StartWebLogin", Right.JOIN, Routing.LOCAL)
    async def _start_login(self, request: cluster_pb2.StartWebLoginRequest) -> HandlerResult:
        self._check_is_web_server()
        web, secret = self._require_provider(request.browser_secret), request.browser_secret
        url = await self._call_provider(partial(_build_login_url, web, secret))
        return HandlerResult(StartWebLoginResponse(url=url), self._states.current())

    @Rpc("CreateWebSession", Right.JOIN, Routing.LOCAL)
    async def _create_session(self, request: cluster_pb2.CreateWebSessionRequest) -> HandlerResult:
        self._check_is_web_server()
        intent = WriteIntent.from_request(request_id_of(request.write), request)
        if not request.link_code and (earlier := await self._writer.find_result(intent)):
            return earlier  # the provider accepts its code only once
        result = await self._writer.commit_or_dry_run(
            request, await self._verify_login(request), intent=intent
        )
        if not request.write.dry_run:
            session = result.reply.session
            self._environment.log.info(
                "web login",
                user=session.user,
                web_session=session.session_id,
                web_login=session.login,
                client_address=request.client_address[:_ADDRESS_CHARS_MAX],
            )
        return result

    @Rpc("GetWebSession", Right.SESSIONS, Routing.LOCAL)
    async def _get_session(self, request: cluster_pb2.GetWebSessionRequest) -> HandlerResult:
        state = self._states.current()
        record = state.snapshot.web_sessions.get(hash_secret(_read_session_token(request)))
        if record is None:
            raise PermissionDenied("the caller is not a session of the dashboard")
        return HandlerResult(GetWebSessionResponse(session=record.session), state)

    @Rpc("RemoveWebSessions", Right.SESSIONS, Routing.LOCAL)
    async def _remove(self, request: cluster_pb2.RemoveWebSessionsRequest) -> HandlerResult:
        token = _read_session_token(request)
        return await self._writer.commit_or_dry_run(
            request,
            lambda snapshot, call: sessions.remove_sessions(snapshot, request.user, token, call),
        )

    async def _verify_login(self, request: cluster_pb2.CreateWebSessionRequest) -> DraftMaker:
        """Ask the provider, if it is not a link's login; return what drafts the session."""
        digest = request.token_sha256
        if code := request.link_code:
            return lambda snapshot, call: sessions.redeem_link(snapshot, code, digest, call)
        if not 0 < len(request.authorization_code) <= _CODE_CHARS_MAX:
            raise InvalidRequest(f"an authorization code has 1 to {_CODE_CHARS_MAX} characters")
        web = self._environment.sealer.unseal(self._require_provider(request.browser_secret))
        now_unix_s = self._environment.clock.unix_s()
        claims = await self._call_provider(partial(_fetch_claims, web, request, now_unix_s))
        issuer = web.provider.issuer
        return lambda snapshot, call: sessions.admit_account(snapshot, issuer, claims, digest, call)

    def _check_is_web_server(self) -> None:
        if not is_web_server(self._environment.mirror.snapshot, CURRENT_CALL.get().caller):
            raise PermissionDenied("only the dashboard's server logs browsers in")

    def _require_provider(self, browser_secret: str) -> WebRecord:
        web = sessions.require_web(self._environment.mirror.snapshot)
        if not web.provider.issuer:
            raise FailedPrecondition("the dashboard has no OpenID provider", hint="use a link")
        if len(browser_secret) not in _BROWSER_SECRET_CHARS:
            raise InvalidRequest("this login was not started in this browser tab", hint="try again")
        return web

    async def _call_provider[T](self, call: Callable[[], T]) -> T:
        """Run a blocking call in a thread, which counts until it ends."""
        if len(self._provider_calls) >= _PROVIDER_CALLS_MAX:
            raise ResourceExhausted("too many logins wait for the provider", retryable=True)
        future = asyncio.get_running_loop().run_in_executor(None, call)
        self._provider_calls.add(future)
        future.add_done_callback(self._provider_calls.discard)
        future.add_done_callback(asyncio.Future.exception)  # retrieved, if the caller has left
        return await asyncio.shield(future)


def _read_session_token(request: Any) -> str:
    """Return the token of the session that calls; empty if the caller is none."""
    is_session = "web_session" in (CURRENT_CALL.get().caller.key_login or {})
    return str(request.header.web_session) if is_session else ""


# Authlib is imported in the thread that first needs it; most clusters never do.


def _discover(provider: WebProvider) -> None:
    from dray.scheduler.features.web.provider import discover

    discover(provider)


def _build_login_url(web: WebRecord, browser_secret: str) -> str:
    from dray.scheduler.features.web.provider import build_login_url

    return build_login_url(web, browser_secret)


def _fetch_claims(
    web: WebRecord, request: cluster_pb2.CreateWebSessionRequest, now_unix_s: float
) -> dict[str, Any]:
    from dray.scheduler.features.web.provider import fetch_claims

    code, state = request.authorization_code, request.state
    return fetch_claims(web, request.browser_secret, code, state, now_unix_s)


WEB: Final = Feature(handlers=(WebHandlers,))
