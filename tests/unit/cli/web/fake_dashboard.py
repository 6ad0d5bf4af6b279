"""Calls the dashboard's ASGI application on a fake cluster, without a socket."""

from __future__ import annotations

import asyncio
import re
from html import unescape
from typing import NamedTuple

from dray.cli.dashboard.core.cluster_state import ClusterState
from dray.cli.dashboard.page_loaders import PageDataSources
from dray.cli.web.current_user import Caller
from dray.cli.web.local_login import LocalGate
from dray.cli.web.permissions import PermissionCache
from dray.cli.web.request_guard import Tokens
from dray.cli.web.serving import create_guarded_app
from dray.clock import ManualClock
from dray.views import (
    Diagnosis,
    ExplainServiceResponse,
    ListProblemsResponse,
    NextAction,
    Problem,
    RecentChange,
    Verdict,
    WatchResponse,
)
from tests.support.tui.fake_cluster import HEADER, NOW_S, FakeClient, shop

WEB = "project=shop&service=web"
PAGES = (
    *("/", "/projects", "/node?node=n2", "/volume?project=shop&volume=data", "/nodes", "/hosts"),
    *("/jobs", "/volumes", "/events", "/risks", "/spec?project=shop", f"/shell?{WEB}"),
    *(f"/service?{WEB}&revision=3", f"/logs?{WEB}", "/problems", "/domains", "/build?project=shop"),
)
MARKUP = '"><script>alert(1)</script>'
REVERT = NextAction("revert", "dray revert shop/web", "go back", "shop", "web", revision=2)
CRASH = Problem(
    *("crash-loop", "shop/web", "shop", "web"),
    since_unix_s=NOW_S - 60,
    headline="shop/web keeps crashing",
    cause=f"exit code 1: {MARKUP}",
    count=10,
    change=RecentChange(3, NOW_S - 90, "ann", ("image: web:1.3 → web:1.4",)),
    log_lines=("\x1b[31mno such table\x1b[0m",),
    actions=(REVERT, NextAction("unheard-of", "dray repair shop/web", "", "shop", "web")),
)


class Reply(NamedTuple):
    """An HTTP response."""

    status: int
    text: str
    headers: dict[bytes, bytes]


class Dashboard:
    """The application on a fake cluster, with a browser that has logged in."""

    def __init__(self, objects=None):
        objects = objects or shop()
        self.client, self.cluster, self.codes = FakeClient(objects), ClusterState(), []
        self.cluster.apply_response(WatchResponse(HEADER, False, True, tuple(objects)), NOW_S)
        tokens = Tokens(self.codes.append)
        self.token = tokens.redeem(self.codes[0])
        self.clock = ManualClock(unix_s=NOW_S)
        self.sources = PageDataSources(self.client, self.cluster, self.clock)
        self.gate = LocalGate(tokens, Caller(self.sources, "ann at prod", PermissionCache()))
        self.app = create_guarded_app(self.gate, self.gate.routes)

    async def request(self, method, url, **headers):
        """Send a request; `headers` replace those of the browser."""
        headers = {"host": "127.0.0.1:7480", "authorization": f"Bearer {self.token}", **headers}
        path, _, query = url.partition("?")
        scope = {"type": "http", "method": method, "path": path, "query_string": query.encode()}
        scope["headers"] = [(name.encode(), text.encode()) for name, text in headers.items()]
        sent = []

        async def send(message):
            sent.append(message)

        await self.app(scope, asyncio.Queue().get, send)
        body = b"".join(message.get("body", b"") for message in sent)
        return Reply(sent[0]["status"], body.decode(), dict(sent[0]["headers"]))

    async def load(self, page):
        """Return a page's panels by name."""
        frame = await self.request("GET", page)
        assert frame.status == 200
        panels = {}
        for name, url in re.findall(r'id="([\w-]+)" class="panel" data-src="(.*?)"', frame.text):
            reply = await self.request("GET", unescape(url))
            assert reply.status == 200, reply.text
            panels[name] = reply.text
        return panels

    async def load_all(self):
        """Return the panels of all pages."""
        return {name: html for page in PAGES for name, html in (await self.load(page)).items()}


def respond_with(result):
    """Return a client's method that returns a response or raises an error."""

    async def call(*_, **__):
        if isinstance(result, Exception):
            raise result
        return result

    return call


def diagnose(dashboard, *problems):
    """Let the cluster and its services have these problems."""
    diagnosis = Diagnosis(Verdict.FAILING if problems else Verdict.HEALTHY, problems)
    dashboard.client.list_problems = respond_with(ListProblemsResponse(HEADER, (), diagnosis))
    explanation = ExplainServiceResponse(HEADER, diagnosis=diagnosis)
    dashboard.client.explain_service = respond_with(explanation)
    return dashboard
