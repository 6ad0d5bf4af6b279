"""`dray web enable` and its other actions, as commands against a real scheduler."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace

import pytest

from dray.api.v1 import node_pb2
from dray.cluster.ingress import IMAGE, PROXY, Acme, proxy_project
from dray.cluster.node_messages import IngressConfig, LoadedRoutes
from dray.cluster.web import WEB_SERVICE, hash_secret, mark_as_served
from dray.convert import from_proto, to_proto
from dray.daemon.log import get_logger
from dray.model import SlotKey
from dray.scheduler.features.ingress.config_push import _build_config
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import ingress_key
from dray.scheduler.store.core.records import IngressKey
from dray.scheduler.store.interface import Put
from tests.contract.client.certificate_issuing import user
from tests.contract.client.cli_users import Person, administered
from tests.contract.client.deploy_keys import CA, NOW_S
from tests.contract.client.in_process_dashboard import HOST
from tests.contract.client.rig import with_nodes
from tests.support.builders import a_task, node_id


def report_route(made, digest):
    """Let n1 report the dashboard's route."""
    routes = {WEB_SERVICE: LoadedRoutes(WEB_SERVICE, digest)}
    node = replace(made.observed.nodes[node_id(1)], routes=routes)
    made.observed = replace(made.observed, nodes={node_id(1): node})
    made.lead()


@pytest.mark.slow
async def test_web_enable_succeeds_only_once_the_nodes_serve_the_dashboard(tmp_path):
    """A node that has loaded the route may still be starting its server."""
    admin = await asyncio.to_thread(Person, tmp_path / "admin")
    async with administered(CA, admin) as made, made.client(tls=user(CA, "root")) as root:
        await with_nodes(made, 1)
        await root.apply_project(proxy_project(IMAGE, Acme(), is_everywhere=True))
        await made.assign({1: [a_task(1, SlotKey(PROXY.project, PROXY.service, 1))]})
        await root.update_web(host=HOST)
        key = IngressKey(HOST, public=b"chain", ends_unix_s=NOW_S + 86_400)
        await made.write(Put(ingress_key(HOST), encode(key)))
        config = _build_config(made.first.mirror.snapshot, made.first.sealer, get_logger("ingress"))
        config = from_proto(to_proto(config, node_pb2.IngressConfig), IngressConfig)
        assert (
            config.web.host == config.targets[0].route.host == config.certificates[0].host == HOST
        )
        report_route(made, b"")
        status, _, error = await admin.run("web", "enable", HOST, "--timeout", "1s")
        assert status
        assert "n1: it has not confirmed it yet" in error
        report_route(made, mark_as_served(config.targets[0].digest))
        assert (
            await admin.does("web", "enable", HOST.upper()) == f"https://{HOST} is served by n1\n"
        )
        url, _, code = (await admin.does("web", "link")).strip().partition("#")
        assert url == f"https://{HOST}/login"
        assert hash_secret(code) in made.first.mirror.snapshot.web_sessions
        await admin.does("web", "map", "root", "--group", "sre")
        assert "logs in as root" in await admin.does("web", "status")
        shown = json.loads(await admin.does("web", "status", "--format", "json"))
        assert (shown["problems"], shown["mappings"][0]["group"]) == ([], "sre")
        await admin.does("web", "disable")
        assert not (await root.get_ingress()).routes


@pytest.mark.slow
async def test_the_dashboards_address_list_stays_until_it_is_replaced(tmp_path):
    """A mistyped list is refused."""
    admin = await asyncio.to_thread(Person, tmp_path / "admin")
    async with administered(CA, admin) as made, made.client(tls=user(CA, "root")) as root:
        await root.apply_project(proxy_project(IMAGE, Acme(), is_everywhere=True))

        async def enable(*flags):
            status, _, _ = await admin.run("web", "enable", HOST, "--detach", *flags)
            (route,) = (await root.get_ingress()).routes
            return bool(status), route.route.allow

        office = ("192.0.2.0/24", "2001:db8::1")
        assert await enable("--allow", ",".join(office)) == (False, office)
        assert await enable() == (False, office)
        assert await enable("--allow", "") == (True, office)
        assert await enable("--allow", "192.0.2.1/24") == (True, office)
        assert "allow 192.0.2.0/24" in (await admin.run("ingress", "status"))[1]
        assert await enable("--allow", "any") == (False, ())
