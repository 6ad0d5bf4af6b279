"""Every warning that the contract lets a response carry reaches the user."""

from __future__ import annotations

import asyncio
import inspect
import io
import json
from html import unescape
from types import SimpleNamespace

import grpc
import pytest

from dray import views
from dray.addresses import HostPort
from dray.api.v1 import cluster_pb2
from dray.cli.views.backups import format_backup, list_protection_warnings
from dray.cli.views.git_syncs import SyncsView
from dray.cli.views.status_and_explain import StatusView
from dray.cli.workflows.wait import converged
from dray.client import Client
from dray.deploy.images import pulling
from dray.response_warnings import receive_warnings, report_warnings
from dray.scheduler.state import environment
from tests.contract.client.commands import dray, run_command
from tests.contract.client.in_process_dashboard import serve_dashboard
from tests.contract.client.rig import cluster, project_of
from tests.support.builders import a_port, a_service
from tests.support.tui.fake_cluster import HEADER, FakeClient
from tests.unit.cli.web.fake_dashboard import WEB, Dashboard, respond_with

SERVICE = cluster_pb2.DESCRIPTOR.services_by_name["ClusterService"]
TEXT = "mind the gap"
SHARED_FIELDS = {"ResponseHeader.warnings", "SavedBackup.warning"}
"""Those about a call, which the client itself delivers."""


def list_warning_paths(message, path=(), seen=frozenset()):
    """Yield each field that is named after warnings, with the names that lead to it."""
    for field in message.fields:
        if "warning" in field.name:
            yield f"{message.name}.{field.name}", (*path, field.name)
        elif field.message_type and field.message_type not in seen:
            yield from list_warning_paths(field.message_type, (*path, field.name), seen | {message})


def show_status(*warnings, **fields) -> str:
    """Return what `dray status` prints."""
    diagnosis = views.Diagnosis(views.Verdict.HEALTHY, warnings=warnings)
    view = StatusView(views.GetStatusResponse(HEADER, **fields), 0.0, diagnosis=diagnosis)
    return "\n".join(view.lines())


async def show_wait(monkeypatch) -> str:
    """Return what a command prints after a wait."""
    result, lines = views.WaitResult(views.WaitOutcome.CONVERGED, warnings=(TEXT,)), []
    monkeypatch.setattr(converged, "wait_for_result", respond_with(result))
    monkeypatch.setattr(converged, "progress_display", lambda _: io.StringIO())
    await converged.wait_and_report(None, SimpleNamespace(warn=lines.append), None)
    return "\n".join(lines)


async def show_pull(monkeypatch) -> str:
    """Return what `dray pull` prints."""

    async def request_pulls(*_):
        yield views.PullImagesResponse(warning=TEXT)

    monkeypatch.setattr(pulling, "request_pulls", request_pulls)
    monkeypatch.setattr(pulling, "read_host", lambda **_: None)
    client = SimpleNamespace(channels=SimpleNamespace(hosts=()))
    loaded = SimpleNamespace(project=project_of(), builds=())
    output = SimpleNamespace(err=io.StringIO(), warn=None, is_color=False)
    await pulling.pull_images(client, loaded, views.PullOptions(), {}, output)
    return output.err.getvalue()


PROBLEM = views.Problem("disk", "n1", headline=TEXT)
SYNC = views.Sync(
    "shop",
    views.SyncSpec("https://git.example/shop"),
    next(iter(views.SyncState)),
    warnings=(TEXT,),
)
SHOW_BY_FIELD = {
    "Backup.warning": lambda _: format_backup(views.Backup("1", warning=TEXT)),
    "Diagnosis.warnings": lambda _: show_status(PROBLEM),
    "GetStatusResponse.certificate_warnings": lambda _: show_status(
        certificate_warnings=(views.CertificateStatus("a.example", problem=TEXT),)
    ),
    "ProtectedVolume.warning": lambda _: [
        *list_protection_warnings([views.ProtectedVolume("shop", "data", warning=TEXT)])
    ],
    "PullImagesResponse.warning": show_pull,
    "Sync.warnings": lambda _: SyncsView([SYNC], 0.0).table(),
    "WaitResult.warnings": show_wait,
}
"""Those about an object, which the view of that object shows beside it."""
FIELDS = {name for rpc in SERVICE.methods for name, _ in list_warning_paths(rpc.output_type)}


@pytest.mark.parametrize("field", sorted(FIELDS - SHARED_FIELDS))
async def test_a_warning_about_an_object_is_in_its_view(field, monkeypatch) -> None:
    """A new field needs a row here; a warning about the call belongs in the header."""
    shown = SHOW_BY_FIELD[field](monkeypatch)
    assert TEXT in str(await shown if inspect.isawaitable(shown) else shown)


async def test_the_client_delivers_the_warnings_of_every_rpc() -> None:
    """To the task that made the call, although all share one client."""

    async def call(client, rpc, path):
        reply = holder = getattr(cluster_pb2, rpc.output_type.name)()
        for name in path[:-1]:
            holder = getattr(holder, name)
        text = f"{rpc.name} {path}"
        holder.MergeFrom(type(holder)(**{path[-1]: [text] if path[-1] == "warnings" else text}))
        with receive_warnings() as warnings:
            if rpc.client_streaming:
                await client.channels.exchange(rpc.name, [reply], type(reply))
            elif rpc.server_streaming:
                _ = [item async for item in client.channels.stream(rpc.name, reply, type(reply))]
            else:
                await client.channels.unary(rpc.name, reply, type(reply), is_write=False)
        assert warnings == [text]

    async def echo(request, _context):
        return request

    server = grpc.aio.server()
    handlers = {rpc.name: grpc.unary_unary_rpc_method_handler(echo) for rpc in SERVICE.methods}
    server.add_generic_rpc_handlers(
        [grpc.method_handlers_generic_handler(SERVICE.full_name, handlers)]
    )
    address = HostPort("127.0.0.1", server.add_insecure_port("127.0.0.1:0"))
    await server.start()
    cases = [
        (rpc, path)
        for rpc in SERVICE.methods
        for name, path in list_warning_paths(rpc.output_type)
        if name in SHARED_FIELDS
    ]
    assert {rpc for rpc, _ in cases} == set(SERVICE.methods)
    try:
        async with Client([address]) as client:
            await asyncio.gather(*(call(client, *case) for case in cases))
    finally:
        await server.stop(None)


async def test_a_command_prints_each_warning_once(monkeypatch) -> None:
    """Although it knows nothing about them, and makes several calls."""
    build = environment.response_header
    monkeypatch.setattr(
        environment, "response_header", lambda *a, **k: build(*a, **{**k, "warnings": (TEXT,)})
    )
    async with cluster() as made:
        _, output = await dray(made, "status")
    assert output.count(f"dray: warning: {TEXT}\n") == 1


async def test_risks_name_an_open_database_in_the_command_and_the_dashboard() -> None:
    """The panel's loader does not read the header."""
    database = a_service("db", image="postgres:17", ports=(a_port(5432, 5432),))
    async with cluster() as made, made.client() as client:
        await client.apply_project(project_of(database))
        _, _, printed = await run_command(made, "cluster", "risks")
    assert "5432" in printed
    async with serve_dashboard() as (root, server):
        await root.apply_project(project_of(database))
        reply = await server.request("GET", "/api/panels/risks", await server.log_in(root))
    assert printed.split()[2:] == unescape(reply.text.partition("</p>")[0]).split()[2:]


class WarningClient:
    """A fake client, each of whose responses has a warning."""

    def __init__(self, client):
        self._client, self.warnings = client, set()

    def __getattr__(self, name):
        if name != "check_permissions" and callable(getattr(self._client, name)):
            self.warnings.add(f"about {name}.")
            report_warnings([f"about {name}."])
        return getattr(self._client, name)


async def test_every_panel_and_action_of_the_dashboard_shows_its_warnings(monkeypatch) -> None:
    """An action has them in its preview, and in the response to its confirmation."""
    monkeypatch.setattr(
        "tests.unit.cli.web.fake_dashboard.FakeClient",
        lambda objects: WarningClient(FakeClient(objects)),
    )
    dashboard = Dashboard()
    request, warned = dashboard.request, []

    async def check(method, url):
        dashboard.client.warnings.clear()
        reply = await request(method, url)
        text = json.loads(reply.text)["warnings"] if "/apply/" in url else reply.text
        assert all(f"Warning: {warning}" in text for warning in dashboard.client.warnings), url
        warned.extend(dashboard.client.warnings)
        return reply

    dashboard.request = check
    await dashboard.load_all()
    for action in (f"scale?{WEB}&replicas=2", f"revert?{WEB}&revision=2", "drain?node=n2"):
        for step in ("preview", "apply"):
            await check("POST", f"/api/{step}/{action}")
    assert {"about list_risks.", "about check_drain.", "about update_node."} <= set(warned)
