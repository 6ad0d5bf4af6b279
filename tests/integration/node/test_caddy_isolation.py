"""A real Caddy loads every change except the ones that it rejects."""

import asyncio
import contextlib
from dataclasses import replace

import pytest

from dray.clock import SystemClock
from dray.cluster.ingress import CONFIG
from dray.cluster.node_messages import IngressCertificate, IngressConfig, IngressTarget
from dray.daemon.log import get_logger
from dray.model import IngressRoute, IngressScheme, ServiceKey
from dray.node.features.ingress import proxy as proxy_module
from dray.node.features.ingress.core import caddy
from tests.lab.ports import free_port
from tests.support.servers.caddy import listen_on_loopback, run_caddy, send_request, wait_until

USERS = (("bob", "$2a$14$Zkx19XLiW6VYouLHR5NmfOFU0z2GTNmpkT/5qqR7hx4IjWJPDhjvG"),)


def build_route(project, **options):
    """Return an HTTP route on PROJECT.test."""
    options = {"scheme": IngressScheme.HTTP, "users": USERS} | options
    key = ServiceKey(project, "web")
    return IngressTarget(key, "", IngressRoute(f"{project}.test", 80, **options))


@contextlib.asynccontextmanager
async def run_configurator(tmp_path, monkeypatch, ports):
    """Yield a configurator for a proxy on loopback, and the list of its reports."""
    build = caddy.build_caddy_config
    for module in (caddy, proxy_module):
        monkeypatch.setattr(
            module, "build_caddy_config", lambda *a, **k: listen_on_loopback(build(*a, **k), ports)
        )
    monkeypatch.setattr(proxy_module, "FOLDER", str(tmp_path / "ingress"))
    monkeypatch.setattr(proxy_module, "RETRY_INTERVAL_S", 0.02)
    configurator = proxy_module.ProxyConfigurator(
        tmp_path, tmp_path, lambda: "127.0.0.1:1", SystemClock(), get_logger("ingress")
    )
    reports = []

    async def record(report):
        reports.append(report)

    tasks = [
        asyncio.create_task(work)
        for work in (configurator.run(), configurator.send_reports(record))
    ]
    try:
        yield configurator, reports
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


@pytest.mark.parametrize("is_running", [True, False], ids=["running proxy", "new proxy"])
async def test_routes_that_caddy_rejects_are_reported_and_the_others_are_served(
    caddy_program, tmp_path, monkeypatch, is_running
):
    """A new proxy, which would exit over its start-up file, gets one that it can start with."""
    ports, directory = {"http": free_port(), "https": free_port()}, tmp_path / "ingress"
    shop = build_route("shop", scheme=IngressScheme.HTTPS, certificate="tls")
    blog = build_route("blog", redirect_from=("www.test", "www.test"))
    certificate = IngressCertificate(b"no chain", b"no key", "shop.test")
    wanted = IngressConfig((build_route("bank"), blog, shop), (certificate,), is_served=True)
    first = (
        replace(wanted, targets=(build_route("blog"),), certificates=()) if is_running else wanted
    )

    async def read_status(host):
        return (await send_request(ports["http"], f"http://{host}/")).status

    async def can_start():
        if not await asyncio.to_thread((tmp_path / "ingress.json").exists):
            return False
        return "no chain" not in await asyncio.to_thread((directory / CONFIG).read_text)

    async with run_configurator(tmp_path, monkeypatch, ports) as (configurator, reports):
        configurator.set_config(first)
        await wait_until(can_start)
        async with run_caddy(caddy_program, directory, ports):
            await wait_until(lambda: reports[-1].services)
            configurator.set_config(wanted)
            await wait_until(lambda: len(reports[-1].services) == 3)
            errors = {item.service.project: item.error for item in reports[-1].services}
            assert errors["bank"] == ""
            assert "repeated" in errors["blog"]
            assert errors["shop"].startswith("the certificate of shop.test: ")
            assert "PEM" in errors["shop"]
            assert await read_status("bank.test") == 401
            assert await read_status("blog.test") == (401 if is_running else 404)
            assert await can_start()
