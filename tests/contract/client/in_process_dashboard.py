"""Runs the shared dashboard's application against real schedulers, without an HTTP socket."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import re
import secrets
from dataclasses import replace
from typing import NamedTuple
from urllib.parse import urlencode

from starlette.routing import WebSocketRoute

from dray.access.identity import IdentityKind
from dray.access.token import Token
from dray.cli.web.cluster_login import ClusterGate
from dray.cli.web.panels import LOADER_BY_PANEL
from dray.cli.web.parameters import parse_change
from dray.cli.web.serving import create_guarded_app
from dray.client import Client
from dray.cluster.ingress import IMAGE, Acme, proxy_project
from dray.cluster.node_messages import WebServerConfig
from dray.views import User
from tests.contract.client.deploy_keys import CA, NOW_S
from tests.contract.client.rig import PATIENT, cluster
from tests.contract.client.task_callers import shown_by

HOST = "dray.example.com"
ACTIONS = re.findall(r'case "(\w+)"', inspect.getsource(parse_change))
NAMES_BY_PATH = {
    "/api/panels/{name}": LOADER_BY_PANEL,
    "/api/preview/{name}": ACTIONS,
    "/api/apply/{name}": ACTIONS,
}


class Reply(NamedTuple):
    """An HTTP response. An accepted WebSocket has the status 101, and its text messages."""

    status: int
    text: str
    headers: dict[bytes, bytes]


class Server:
    """One node's server."""

    def __init__(self, made, scheduler):
        self.made, self._scheduler = made, scheduler
        self.gate = ClusterGate(WebServerConfig(HOST, "", True), self.connect, scheduler.clock)
        self.app = create_guarded_app(self.gate, self.gate.routes)
        self._tls = read_server_tls(made)

    def connect(self, token=""):
        """Return a client as the server makes it."""
        return Client([self._scheduler.address], tls=self._tls, limits=PATIENT, web_session=token)

    async def request(self, method, url, token="", body=b"", **headers):
        """Send a request, or with the method WS open a WebSocket and read it to its end."""
        headers = {"host": HOST, "x_forwarded_for": "192.0.2.1", **headers}
        path, _, query = url.partition("?")
        scope = {"type": "http", "method": method, "path": path, "query_string": query.encode()}
        incoming, sent = asyncio.Queue(), []
        if method == "WS":
            scope |= {"type": "websocket", "subprotocols": ["dray", token]}
            del scope["method"]
            incoming.put_nowait({"type": "websocket.connect"})
        else:
            headers["authorization"] = f"Bearer {token}"
            incoming.put_nowait({"type": "http.request", "body": body})
        scope["headers"] = [(k.replace("_", "-").encode(), v.encode()) for k, v in headers.items()]

        async def send(message):
            sent.append(message)

        await self.app(scope, incoming.get, send)
        text = "".join(item.get("text") or item.get("body", b"").decode() for item in sent)
        status = {"websocket.accept": 101, "websocket.close": 403}.get(sent[0]["type"])
        return Reply(status or sent[0]["status"], text, dict(sent[0].get("headers", ())))

    async def post_login(self, address="192.0.2.1", **fields):
        """Send the login page's form."""
        body = urlencode(fields).encode()
        return await self.request("POST", "/login", body=body, x_forwarded_for=address)

    async def log_in(self, client, name=""):
        """Return the token of a session from a link that a client creates."""
        reply = await self.post_login(link=await create_link(self.made, client, name))
        assert reply.status == 200, reply.text
        await settle(self.made)
        return reply.text

    async def is_valid(self, token):
        """Return whether the schedulers accept a session now."""
        await settle(self.made)
        await self.gate.sessions.close()
        status = (await self.request("GET", "/api/session", token)).status
        assert status in (204, 401)
        return status == 204


def list_requests(server):
    """Return a method and a path for everything that the application serves; the logout last."""
    requests = [
        (method, route.path.format(name=name))
        for route in server.app.routes
        for method in (["WS"] if isinstance(route, WebSocketRoute) else route.methods - {"HEAD"})
        for name in (NAMES_BY_PATH[route.path] if route.param_convertors else [""])
    ]
    assert {("POST", "/api/apply/revert"), ("WS", "/api/shell")} <= set(requests)
    return sorted(requests, key=lambda request: request[1] == "/api/logout")


async def settle(made):
    """Wait until all schedulers have seen all writes, and trust the dashboard's token."""
    revision = max(scheduler.mirror.revision for scheduler in made.schedulers)
    for scheduler in made.schedulers:
        await scheduler.mirror.wait_revision(revision)
        snapshot = scheduler.mirror.snapshot
        scheduler.certificates.apply_changes(snapshot.authority, snapshot.tokens, web=snapshot.web)


def read_server_tls(made):
    """Return the credentials of the dashboard's servers."""
    token = Token.parse(made.first.mirror.snapshot.web.key)
    return replace(token.create_tls_credentials(NOW_S), ca=CA.pem)


async def enable_web(made, root):
    """Enable the ingress and the dashboard."""
    await root.apply_project(proxy_project(IMAGE, Acme(), is_everywhere=True))
    await root.update_web(host=HOST)
    await settle(made)


async def create_link(made, client, name="", **options):
    """Return the code of a new link."""
    code = secrets.token_hex(16)
    await client.create_web_link(code, name, **options)
    await settle(made)
    return code


async def add_user(made, root, name, role, project="shop"):
    """Add a user, and return a client with that user's certificate."""
    await root.set_user(User(name, role, (project,) if role.is_project_scoped else ()))
    await settle(made)
    return made.client(tls=shown_by(CA, IdentityKind.USER, name))


@contextlib.asynccontextmanager
async def serve_dashboard(schedulers=1):
    """Yield an admin's client, and a server for each scheduler."""
    async with (
        cluster(schedulers, authority=CA) as made,
        made.client(tls=shown_by(CA, IdentityKind.USER, "root")) as root,
    ):
        await enable_web(made, root)
        servers = [Server(made, scheduler) for scheduler in made.schedulers]
        try:
            yield root, *servers
        finally:
            for server in servers:
                await server.gate.sessions.close()
