"""Handles the dashboard's pages, panels and actions.

A page is an empty frame without cluster data. Its script fills the frame with panels from
`/api/panels`, which are rendered here, and polls them. Many users share one server, so a handler
gets its client from `get_caller` and keeps nothing between requests.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from importlib.resources import files
from typing import Final

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, PlainTextResponse, Response, StreamingResponse
from starlette.routing import BaseRoute, Route, WebSocketRoute

from dray.cli.dashboard.apply_changes import apply_change, preview_change
from dray.cli.dashboard.core.changes import StartServices
from dray.cli.dashboard.page_loaders import PageDataSources
from dray.cli.web.current_user import get_caller
from dray.cli.web.panel_values import ACTION_PROJECTS, Values
from dray.cli.web.panels import LOADER_BY_PANEL
from dray.cli.web.parameters import Selection, parse_change, parse_selection
from dray.cli.web.rendering import render
from dray.cli.web.shell import relay_shell
from dray.cli.web.volume_actions import VolumeAction, preview_volume_action, start_volume_action
from dray.clock import SystemClock
from dray.errors import DeadlineExceeded, DrayError, ErrorCode, Unavailable
from dray.response_warnings import label_warning, receive_warnings
from dray.utils.timeouts import cancel_and_wait

PANEL_TIMEOUT_S: Final = 60.0
OUTAGE_CHECK_INTERVAL_S: Final = 7.5  # of a panel that is loading; some load without a leader
_PAGE_BY_PATH: Final = {
    "/": "overview",
    "/problems": "problems",
    "/projects": "projects",
    "/service": "service",
    "/build": "build",
    "/logs": "logs",
    "/nodes": "nodes",
    "/node": "node",
    "/domains": "domains",
    "/hosts": "domains",  # its former path
    "/route": "route",
    "/jobs": "jobs",
    "/volumes": "volumes",
    "/volume": "volume",
    "/events": "events",
    "/risks": "risks",
    "/spec": "spec",
    "/shell": "shell",
}
_STATIC_FILES: Final = {
    f"/static/{name}": ((files("dray.cli.web") / "static" / name).read_bytes(), media_type)
    for name, media_type in (
        ("dashboard.css", "text/css"),
        ("dashboard.js", "text/javascript"),
        ("graphs.css", "text/css"),
        ("graphs.js", "text/javascript"),
        ("icon.svg", "image/svg+xml"),
        ("logs.js", "text/javascript"),
        ("prose.js", "text/javascript"),
        ("shell.js", "text/javascript"),
        ("times.js", "text/javascript"),
        ("xterm/addon-fit.mjs", "text/javascript"),
        ("xterm/xterm.css", "text/css"),
        ("xterm/xterm.mjs", "text/javascript"),
    )
}
_STATUS_BY_ERROR_CODE: Final = {
    ErrorCode.INVALID_ARGUMENT: 400,
    ErrorCode.PERMISSION_DENIED: 403,
    ErrorCode.NOT_FOUND: 404,
    ErrorCode.FAILED_PRECONDITION: 409,
    ErrorCode.ABORTED: 409,
    ErrorCode.ALREADY_EXISTS: 409,
    ErrorCode.RESOURCE_EXHAUSTED: 409,
}


async def _load_panel(name: str, sources: PageDataSources, selection: Selection) -> Values:
    """Give up early during an outage: calls wait for a leader, and use up a browser's sockets."""
    loading = asyncio.ensure_future(LOADER_BY_PANEL[name](sources, selection))
    try:
        for _ in range(round(PANEL_TIMEOUT_S / OUTAGE_CHECK_INTERVAL_S)):
            await asyncio.wait([loading], timeout=OUTAGE_CHECK_INTERVAL_S)
            if loading.done():
                return loading.result()
            if sources.cluster.staleness_warning(sources.clock.unix_s()):
                raise Unavailable("this is unknown until a leader responds")
        raise DeadlineExceeded(f"no response within {PANEL_TIMEOUT_S:.0f} s")
    finally:
        if not loading.done():
            await cancel_and_wait(loading)


async def _get_panel(request: Request) -> Response:
    name = request.path_params["name"]
    if name not in LOADER_BY_PANEL:
        raise HTTPException(404)
    sources, identity, permission_cache = get_caller(request)
    selection = parse_selection(request.query_params)
    with receive_warnings() as warnings:
        values = await _load_panel(name, sources, selection)
    projects = (selection.project, *values.get(ACTION_PROJECTS, ()))
    permissions = await permission_cache.fetch(sources, projects)
    shared = {
        "selection": selection,
        "now_s": sources.clock.unix_s(),
        "identity": identity,
        "may": permissions.allows,
        "permissions": permissions,
    }
    return HTMLResponse(
        _render_warnings(warnings) + render(f"panels/{name}.html", {**shared, **values})
    )


def _render_warnings(warnings: Sequence[str]) -> str:
    labelled = list(map(label_warning, warnings))
    return render("warnings.html", {"warnings": labelled})


async def _preview_action(request: Request) -> Response:
    action, sources = request.path_params["name"], get_caller(request).sources
    change = parse_change(action, request.query_params)
    pinned: Mapping[str, str] = {}
    with receive_warnings() as warnings:
        if isinstance(change, VolumeAction):
            title, lines, pinned = await preview_volume_action(change, sources.client)
        else:
            prompt = await preview_change(
                change, sources.client, sources.cluster.displayed.services
            )
            title, lines = prompt.title, prompt.detail_lines
    values = {"action": action, "title": title, "lines": lines, "pinned": pinned}
    return HTMLResponse(render("confirmation.html", values) + _render_warnings(warnings))


async def _apply_action(request: Request) -> Response:
    """Respond once the cluster has stored the change; a disconnect does not cancel a handler."""
    change = parse_change(request.path_params["name"], request.query_params)
    client, cluster, _ = get_caller(request).sources
    with receive_warnings() as warnings:
        if isinstance(change, VolumeAction):
            reports = _encode_reports(await start_volume_action(change, client), warnings)
            return StreamingResponse(reports, media_type="application/x-ndjson")
        if isinstance(change, StartServices):  # only what is still stopped
            change = (await preview_change(change, client, cluster.displayed.services)).change
        await apply_change(change, client)
    if not warnings:
        return Response(status_code=204)
    return Response(_encode_report("accepted", "", warnings), media_type="application/x-ndjson")


async def _encode_reports(
    reports: AsyncGenerator[tuple[str, str]], warnings: list[str]
) -> AsyncGenerator[str]:
    """Yield an operation's reports, each with all warnings so far."""
    async with aclosing(reports):
        while True:
            with receive_warnings(warnings.append):
                report = await anext(reports, None)
            if report is None:
                return
            yield _encode_report(*report, warnings)


def _encode_report(state: str, text: str, warnings: Sequence[str]) -> str:
    html = _render_warnings(list(dict.fromkeys(warnings)))
    return json.dumps({"state": state, "text": text, "warnings": html}) + "\n"


async def _get_page(request: Request) -> Response:
    page, selection = _PAGE_BY_PATH[request.scope["path"]], parse_selection(request.query_params)
    values = {"page": page, "selection": selection, "now_s": SystemClock().unix_s()}
    return HTMLResponse(render(f"pages/{page}.html", values))


async def _get_static_file(request: Request) -> Response:
    content, media_type = _STATIC_FILES[request.scope["path"]]
    return Response(content, media_type=media_type)


async def report_error(_request: Request, error: Exception) -> Response:
    """Return the response to a `DrayError` that a handler has raised."""
    assert isinstance(error, DrayError)
    return PlainTextResponse(str(error), _STATUS_BY_ERROR_CODE.get(error.code, 502))


ROUTES: Final[tuple[BaseRoute, ...]] = (
    *(Route(path, _get_page) for path in _PAGE_BY_PATH),
    *(Route(path, _get_static_file) for path in _STATIC_FILES),
    Route("/api/panels/{name}", _get_panel),
    Route("/api/preview/{name}", _preview_action, methods=["POST"]),
    Route("/api/apply/{name}", _apply_action, methods=["POST"]),
    WebSocketRoute("/api/shell", relay_shell),
)
"""A GET outside `/api/` is public, and has no caller. Everything else needs a session."""
