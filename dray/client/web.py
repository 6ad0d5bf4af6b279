"""Implements the client's calls for the dashboard that the cluster serves."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from dray import views
from dray.api.v1 import cluster_pb2
from dray.client.unary import DEFAULT_WRITE, UnaryCalls, Write
from dray.convert import to_proto

_PROVIDER_S: Final = 20.0  # extra timeout of the calls in which a scheduler asks the provider


class WebCalls(UnaryCalls):
    """The dashboard calls of a client."""

    async def update_web(
        self,
        write: Write = DEFAULT_WRITE,
        *,
        host: str | None = None,
        session_ttl_s: float | None = None,
        provider: views.WebProvider | None = None,
        client_secret: str = "",
        mappings: Sequence[views.WebMapping] = (),
        allow: Sequence[str] | None = None,
    ) -> views.UpdateWebResponse:
        """Change the shared dashboard; an empty host, issuer, user or `allow` removes that."""
        request = cluster_pb2.UpdateWebRequest(
            host=None if allow else host,
            allow_list=None if allow is None else cluster_pb2.WebAllowList(allow=allow, host=host),
            session_ttl_s=session_ttl_s,
            provider=None if provider is None else to_proto(provider, cluster_pb2.WebProvider),
            client_secret=client_secret,
            mappings=[to_proto(mapping, cluster_pb2.WebMapping) for mapping in mappings],
        )
        return await self._call_write(request, write, views.UpdateWebResponse, extra_s=_PROVIDER_S)

    async def get_web(self) -> views.GetWebResponse:
        """Return the shared dashboard's settings, the nodes that serve it, and its sessions."""
        return await self._call(cluster_pb2.GetWebRequest(), views.GetWebResponse)

    async def create_web_link(
        self, code: str, user: str = "", write: Write = DEFAULT_WRITE, *, ttl_s: float = 0.0
    ) -> views.CreateWebLinkResponse:
        """Let a random code log a user in once, at `https://HOST/login#CODE`."""
        request = cluster_pb2.CreateWebLinkRequest(
            code_sha256=_hash_secret(code), user=user, ttl_s=ttl_s
        )
        return await self._call_write(request, write, views.CreateWebLinkResponse)

    async def start_web_login(self, browser_secret: str) -> views.StartWebLoginResponse:
        """Return the URL of a login at the OpenID provider. Only for the dashboard's server."""
        request = cluster_pb2.StartWebLoginRequest(browser_secret=browser_secret)
        return await self._call(request, views.StartWebLoginResponse, extra_s=_PROVIDER_S)

    async def create_web_session(
        self,
        token: str,
        write: Write = DEFAULT_WRITE,
        *,
        client_address: str = "",
        link_code: str = "",
        authorization_code: str = "",
        state: str = "",
        browser_secret: str = "",
    ) -> views.CreateWebSessionResponse:
        """Make a random token that of a new session. Only for the dashboard's server."""
        request = cluster_pb2.CreateWebSessionRequest(
            token_sha256=_hash_secret(token),
            client_address=client_address,
            link_code=link_code,
            authorization_code=authorization_code,
            state=state,
            browser_secret=browser_secret,
        )
        return await self._call_write(
            request, write, views.CreateWebSessionResponse, extra_s=_PROVIDER_S
        )

    async def get_web_session(self) -> views.GetWebSessionResponse:
        """Return the session for which this client calls."""
        return await self._call(cluster_pb2.GetWebSessionRequest(), views.GetWebSessionResponse)

    async def remove_web_sessions(
        self, user: str = "", write: Write = DEFAULT_WRITE
    ) -> views.RemoveWebSessionsResponse:
        """End a user's dashboard sessions and links; a session ends only itself."""
        request = cluster_pb2.RemoveWebSessionsRequest(user=user)
        return await self._call_write(request, write, views.RemoveWebSessionsResponse)


def _hash_secret(secret: str) -> str:
    from dray.cluster.web import hash_secret  # it loads the model, which `dray ps` does without

    return hash_secret(secret)
