"""The node's part of the shared dashboard: its route, and its report."""

from __future__ import annotations

import asyncio
import json

from dray.clock import SystemClock
from dray.cluster.node_messages import IngressConfig, IngressTarget, LoadedRoutes
from dray.cluster.web import WEB_SERVICE, mark_as_served
from dray.daemon.log import get_logger
from dray.model import IngressRoute, IngressScheme, ServiceKey
from dray.node.features.ingress.core.caddy import build_caddy_config
from dray.node.features.ingress.proxy import ProxyConfigurator
from dray.utils.timeouts import cancel_and_wait

WILDCARD = IngressRoute("*.example.com", 80, scheme=IngressScheme.HTTP)
CONFIG = IngressConfig(
    (
        IngressTarget(ServiceKey("shop", "web"), "10.224.0.1", WILDCARD),
        IngressTarget(WEB_SERVICE, "", IngressRoute("dray.example.com", 0), digest=b"digest"),
    ),
    is_served=True,
)


def test_the_dashboard_host_proxies_to_its_unix_socket_and_http_redirects():
    """On port 80 it redirects, ahead of a project's wildcard."""
    servers = build_caddy_config(CONFIG, "/run/x", "10.0.0.1:53")["apps"]["http"]["servers"]
    redirect, route = (servers[name]["routes"][1] for name in ("http", "https"))
    assert redirect["match"] == route["match"] == [{"host": ["dray.example.com"]}]
    assert redirect["handle"][0]["status_code"] == 308
    assert json.dumps(route).count('"upstreams": [{"dial": "unix//run/x/web.sock"}]') == 3
    assert "dynamic_upstreams" not in json.dumps(route)


async def test_the_route_is_reported_as_served_only_once_the_web_server_works(
    tmp_path, monkeypatch
):
    """A proxy that has loaded it is not enough."""

    async def accept(*_):
        return None

    async def read_web_state():
        while not (services := (await reports.get()).services):
            pass
        return services[-1]

    monkeypatch.setattr(ProxyConfigurator, "_post_config", accept)
    proxy = ProxyConfigurator(tmp_path, tmp_path, str, SystemClock(), get_logger("ingress"))
    reports = asyncio.Queue()
    tasks = [asyncio.create_task(loop) for loop in (proxy.run(), proxy.send_reports(reports.put))]
    proxy.set_config(CONFIG)
    assert await read_web_state() == LoadedRoutes(WEB_SERVICE)
    proxy.set_web_error("it crashed")
    assert (await read_web_state()).error == "it crashed"
    proxy.set_web_error("")
    assert await read_web_state() == LoadedRoutes(WEB_SERVICE, mark_as_served(b"digest"))
    await cancel_and_wait(*tasks)
