"""The dashboard's routes, called as an ASGI application without a socket."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from html import unescape

import pytest

from dray.cli.web.panels import LOADER_BY_PANEL
from dray.errors import FailedPrecondition, PermissionDenied, Unavailable, Unimplemented
from dray.model import Dependency
from dray.views import (
    Backup,
    Diagnosis,
    ListProblemsResponse,
    ObjectChange,
    RestoreVolumeResponse,
    SlotState,
    TransferProgress,
    Verdict,
)
from tests.support.tui.fake_cluster import HEADER, NOW_S, a_screen_task, shop
from tests.unit.cli.web.fake_dashboard import MARKUP, WEB, Dashboard

CALL_BY_ACTION = {
    f"restart?{WEB}": ("restart", "shop", ["web"]),
    f"scale?{WEB}&replicas=0": ("scale", "shop", {"web": 0}),
    f"revert?{WEB}&revision=2": ("revert", "shop", "web", 2),
    f"promote?{WEB}&revision=3": ("promote", "shop", "web", 3),
    "deploy?project=shop": ("deploy", "shop"),
    "drain?node=n1": ("node", "n1", "DRAIN"),
    "activate?node=n1": ("node", "n1", "ACTIVE"),
    f"stop?{WEB}": ("stop", "shop", ["web"]),
    "run?project=shop&service=migrate": ("run", "shop", "migrate"),
    f"silence?{WEB}&seconds=60": ("silence", 60, "shop", "web", ""),
    "silence?all=1&seconds=60": ("silence", 60, "", "", ""),
    "unsilence?node=n1": ("silence", 0, "", "", "n1"),
}


async def test_the_pages_together_render_every_panel_with_cluster_data():
    """Together they use every panel."""
    panels = await Dashboard().load_all()
    assert panels.keys() == LOADER_BY_PANEL.keys()
    assert "1 problem" in panels["status"]
    assert 'href="/logs?project=shop&amp;service=web"' in panels["problems"]
    assert "1 unhealthy" in panels["services"]
    assert panels["replicas"].index("web.3") < panels["replicas"].index("web.1")
    assert "<ins>registry.example/web:1.4</ins>" in panels["diff"]
    assert "cannot connect to db:5432: connection refused" in panels["logs"]  # without colour codes
    assert "shop/db.1" in panels["volumes"]
    assert 'data-action="stop"' in panels["volume"]
    assert panels["backups"].index("22222222") < panels["backups"].index("11111111")
    assert 'href="https://shop.example.com"' in panels["hosts"]
    assert panels["events"].index("unhealthy") < panels["events"].index("revision 3")
    assert 'href="/service?project=shop&amp;service=web">shop/web.3<' in panels["events"]
    assert "service=backup-run-7" in panels["jobs"]
    assert "shop/db stays down" in panels["risks"]
    assert "shop/mail" in panels["silences"]
    assert ("shop/db.1" in panels["tasks"], "shop/web.1" in panels["tasks"]) == (True, False)
    assert "postgres:17" in panels["images"]
    assert ("API_KEY" in panels["spec"], "hunter2" in panels["spec"]) == (True, False)


async def test_the_logs_page_applies_the_search_and_previous_parameters():
    """The nodes search; the dashboard does not."""
    dashboard = Dashboard()
    found = (await dashboard.load(f"/logs?{WEB}&search=BASKET"))["logs"]
    assert "/<mark>basket</mark>" in found
    assert "/products" not in found
    assert "panic" in (await dashboard.load(f"/logs?{WEB}&previous=1"))["logs"]
    assert "<mark>5120" in (await dashboard.load(f"/logs?{WEB}&search=5.20&pattern=1"))["logs"]
    assert (await dashboard.request("GET", f"/api/panels/logs?{WEB}&at=noon")).status == 400


async def test_a_leader_without_pages_still_gives_the_newest_log_lines():
    """A search or a time is refused, since its lines would be wrong."""
    dashboard = Dashboard()
    stream_logs = dashboard.client.stream_logs

    async def refuse_pages(query):
        if query.page or query.search:
            raise Unimplemented("the leader cannot page through logs")
        async for reply in stream_logs(query):
            yield reply

    dashboard.client.stream_logs = refuse_pages
    shown = (await dashboard.load(f"/logs?{WEB}"))["logs"]
    assert "/basket" in shown
    assert "until the leader is upgraded" in shown
    for query in ("search=basket", "at=1700000000"):
        reply = await dashboard.request("GET", f"/api/panels/logs?{WEB}&{query}")
        assert "cannot page" in reply.text


async def test_without_the_token_the_api_returns_401_and_pages_have_no_cluster_data():
    """The frames are public, and know nothing of the cluster."""
    dashboard = Dashboard()
    for wrong in ("", "Bearer ", "Bearer é", f"Bearer {dashboard.codes[-1]}"):
        for name in LOADER_BY_PANEL:
            reply = await dashboard.request("GET", f"/api/panels/{name}", authorization=wrong)
            assert reply.status == 401
        for action in CALL_BY_ACTION:
            reply = await dashboard.request("POST", f"/api/apply/{action}", authorization=wrong)
            assert reply.status == 401
    assert not dashboard.client.calls
    for page in ("/", "/projects", "/service", "/logs", "/nodes"):
        reply = await dashboard.request("GET", page, authorization="")
        assert not re.search(f"shop|ann at|{dashboard.token}|{dashboard.codes[-1]}", reply.text)
        assert b"default-src 'none'" in reply.headers[b"content-security-policy"]


async def test_a_login_code_works_once_and_sets_no_cookie():
    """Using it announces the next one; a wrong one changes nothing."""
    dashboard = Dashboard()
    code = f"Bearer {dashboard.codes[-1]}"
    assert (await dashboard.request("POST", "/login", authorization="Bearer x")).status == 401
    reply = await dashboard.request("POST", "/login", authorization=code)
    assert (reply.status, reply.text) == (200, dashboard.token)
    assert b"set-cookie" not in reply.headers
    assert (await dashboard.request("POST", "/login", authorization=code)).status == 401
    assert len(set(dashboard.codes)) == 3


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"host": "rebound.example:7480"}, 421),
        ({"host": "localhost.example"}, 421),
        ({"origin": "https://other.example"}, 403),
        ({"origin": "http://127.0.0.1:8000"}, 403),
        ({"origin": "null"}, 403),
        ({"host": "localhost:9000", "origin": "http://localhost:9000"}, 204),
    ],
    ids=["rebinding", "prefix", "other-site", "other-port", "opaque", "tunnel"],
)
async def test_other_hosts_and_origins_are_refused(headers, status):
    """Even with the token."""
    dashboard = Dashboard()
    assert (await dashboard.request("POST", "/api/apply/drain?node=n1", **headers)).status == status
    assert bool(dashboard.client.calls) == (status == 204)


@pytest.mark.parametrize("action", CALL_BY_ACTION)
async def test_preview_and_get_change_nothing_and_apply_runs_the_action_or_reports_errors(action):
    """A preview and a GET change nothing, and a failure comes back with its message."""
    dashboard = Dashboard()
    assert "<h2>" in (await dashboard.request("POST", f"/api/preview/{action}")).text
    assert (await dashboard.request("GET", f"/api/apply/{action}")).status == 405
    for error, status in ((PermissionDenied("eve is a viewer"), 403), (Unavailable("gone"), 502)):
        dashboard.client.refusal = error
        reply = await dashboard.request("POST", f"/api/apply/{action}")
        assert (reply.status, reply.text) == (status, error.message)
    assert not dashboard.client.calls
    dashboard.client.refusal = None
    assert (await dashboard.request("POST", f"/api/apply/{action}")).status == 204
    assert dashboard.client.calls == [CALL_BY_ACTION[action]]


@pytest.mark.parametrize(
    "action",
    [
        *("restart?project=shop", f"scale?{WEB}", f"scale?{WEB}&replicas=-1", f"revert?{WEB}"),
        *("drain", "stop?project=shop", "silence?seconds=60", "silence?all=1&seconds=0"),
        *("backup?project=shop", "restore?project=shop&volume=data"),
    ],
)
async def test_an_action_with_a_missing_or_invalid_parameter_returns_400(action):
    """A missing name does not mean all, and a missing number does not mean 0."""
    dashboard = Dashboard()
    assert (await dashboard.request("POST", f"/api/apply/{action}")).status == 400
    assert not dashboard.client.calls


async def test_start_includes_stopped_dependencies_and_never_scales_a_running_service():
    """Someone else may have started and scaled it since the preview."""

    def stop(change):
        if change.service is None or change.service.record.spec.name not in ("web", "db"):
            return change
        record = change.service.record
        needs = (Dependency("db"),) if record.spec.name == "web" else ()
        spec = replace(record.spec.scaled(0), depends_on=needs)
        record = replace(record, spec=spec, stopped_replicas=2)
        return ObjectChange(service=replace(change.service, record=record))

    running, stopped = Dashboard(), Dashboard(list(map(stop, shop())))
    stopped.client.objects = shop()  # its history
    assert (await running.request("POST", f"/api/apply/start?{WEB}")).status == 409
    assert not running.client.calls
    assert "db: 2 replicas" in (await stopped.request("POST", f"/api/preview/start?{WEB}")).text
    assert (await stopped.request("POST", f"/api/apply/start?{WEB}")).status == 204
    assert stopped.client.calls == [("start", "shop", ["web", "db"])]


@pytest.mark.parametrize(
    ("ending", "state"),
    [(None, "done"), (FailedPrecondition("no space"), "failed"), (Unavailable("gone"), "unknown")],
)
async def test_a_restore_reports_done_failed_or_unknown_by_how_its_stream_ends(ending, state):
    """The preview is a dry run, and holds the restore to its node."""
    dashboard, calls = Dashboard(), []

    async def restore_volume(project, volume, selection, write, *, node):
        calls.append((project, volume, selection.backup_id, write.dry_run, node))
        yield RestoreVolumeResponse(backup=Backup("ab12"), node="n2", previous_node="n2")
        if not write.dry_run:
            yield RestoreVolumeResponse(progress=TransferProgress("restoring"))
            if ending:
                raise ending

    dashboard.client.restore_volume = restore_volume
    action = "restore?project=shop&volume=data&backup=ab12"
    preview = (await dashboard.request("POST", f"/api/preview/{action}")).text
    assert "in place of its data" in preview
    assert 'name="node" value="n2"' in preview
    reply = await dashboard.request("POST", f"/api/apply/{action}&node=n2")
    states = [json.loads(line)["state"] for line in reply.text.splitlines()]
    assert states == ["running", "running", state]
    assert calls == [("shop", "data", "ab12", True, ""), ("shop", "data", "ab12", False, "n2")]


async def test_markup_in_user_text_is_escaped():
    """In names, labels, reasons, log lines and the URL."""
    objects = [*shop(), ObjectChange(task=a_screen_task(9, "web", 4, reason=MARKUP))]
    node = next(change.node for change in objects if change.node)
    record = replace(node.record, name=MARKUP, labels=((MARKUP, MARKUP),))
    dashboard = Dashboard([*objects, ObjectChange(node=replace(node, record=record))])
    lines = dashboard.client.lines
    dashboard.client.lines = lambda query: [replace(lines(query)[0], line=MARKUP.encode())]
    panels = await dashboard.load_all()
    panels["frame"] = (await dashboard.request("GET", f"/service?service={MARKUP}")).text
    assert not any("<script>" in html for html in panels.values())
    assert all(MARKUP in unescape(panels[name]) for name in ("nodes", "replicas", "logs", "frame"))


async def test_a_panel_of_2000_tasks_shows_50_including_the_failed_one_under_150_kb():
    """The unhealthy task is listed although it is the last, and the filter finds any other."""
    tasks = [a_screen_task(slot, "web", slot) for slot in range(1, 2_000)]
    tasks.append(a_screen_task(2_000, "web", 2_000, state=SlotState.FAILED))
    dashboard = Dashboard([*shop(), *(ObjectChange(task=task) for task in tasks)])
    replicas = (await dashboard.request("GET", f"/api/panels/replicas?{WEB}")).text
    assert "50 of 2000" in replicas
    assert ">web.2000<" in replicas
    assert len(replicas) < 150_000
    filtered = await dashboard.request("GET", f"/api/panels/replicas?{WEB}&search=web.1999")
    assert ">web.1999<" in filtered.text
    assert len((await dashboard.request("GET", f"/api/panels/logs?{WEB}")).text) < 150_000


async def test_a_missing_leader_or_connection_is_not_shown_as_healthy():
    """Neither without a leader nor without a connection."""
    dashboard = Dashboard()

    async def list_problems(*_, **__):
        return ListProblemsResponse(
            replace(HEADER, is_observed=False), (), Diagnosis(Verdict.UNKNOWN)
        )

    dashboard.client.list_problems = list_problems
    reply = await dashboard.request("GET", "/api/panels/problems")
    assert (reply.status, "no leader" in reply.text) == (502, True)
    assert "no problems" not in (await dashboard.request("GET", "/api/panels/status")).text
    dashboard.cluster.mark_disconnected("refused", NOW_S - 5)
    assert "No connection" in (await dashboard.request("GET", "/api/panels/status")).text
