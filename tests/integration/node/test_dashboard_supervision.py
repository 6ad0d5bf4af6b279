"""The dashboard's server as a real child process of the node daemon."""

from __future__ import annotations

import asyncio
import contextlib
import sys

import psutil

from dray.clock import SystemClock
from dray.cluster.node_messages import WebServerConfig
from dray.daemon.log import get_logger
from dray.node.features.ingress import web_server
from dray.utils.http_client import connect, send_request
from dray.utils.timeouts import cancel_and_wait
from tests.lab.wait import wait_for

CONFIG = WebServerConfig("dray.test", "", has_provider=True)
SHORT_IDLE = "from dray.cli.web import hosted; hosted.IDLE_TIMEOUT_S = 2.0; hosted.main()"


@contextlib.asynccontextmanager
async def run_runner(directory):
    """Yield a runner, and the queue of its reports."""

    async def describe_cluster():
        return {"schedulers": [], "authorities": ""}

    reports = asyncio.Queue()
    runner = web_server.WebServerRunner(
        directory, directory, describe_cluster, reports.put_nowait, SystemClock(), get_logger("web")
    )
    task = asyncio.create_task(runner.run())
    try:
        yield runner, reports
    finally:
        await cancel_and_wait(task)


async def get_login_page(directory):
    """Request it as the proxy does."""
    async with connect(str(directory / "ingress" / "web.sock")) as transport:
        response = await send_request(transport, "GET", "/login", [("Host", CONFIG.host)], b"")
        return (await response.read(10_000)).decode()


def find_server():
    """Return the only child process that is the server."""
    (server,) = (p for p in psutil.Process().children() if "hosted" in " ".join(p.cmdline()))
    return server


async def test_the_dashboard_restarts_after_an_idle_exit_a_crash_and_a_daemon_restart(
    tmp_path, monkeypatch
):
    """The last of these without a leader, from the stored settings."""
    monkeypatch.setattr(web_server, "RETRY_INTERVAL_S", 0.0)
    with monkeypatch.context() as patch:
        patch.setattr(web_server, "_COMMAND", (sys.executable, "-c", SHORT_IDLE))
        async with run_runner(tmp_path) as (runner, reports):
            runner.set_config(CONFIG)
            assert [await reports.get(), await reports.get()] == [None, ""]
            server = await asyncio.to_thread(find_server)
            await asyncio.to_thread(wait_for, lambda: not server.is_running(), "it has exited")
            patch.setattr(web_server, "_COMMAND", (sys.executable, "-m", "dray.cli.web.hosted"))
            assert "single sign-on" in await get_login_page(tmp_path)
            assert await reports.get() == ""
            await asyncio.to_thread(lambda: find_server().kill())
            assert "has failed" in await reports.get()
    async with run_runner(tmp_path) as (_, reports):
        assert await reports.get() == ""
        assert CONFIG.host in await get_login_page(tmp_path)
