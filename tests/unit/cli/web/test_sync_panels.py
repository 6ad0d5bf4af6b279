"""The dashboard shows a project's sync, its previews and its build, and deploys on request."""

from __future__ import annotations

from dataclasses import replace

from dray.views import (
    BuildState,
    GetBuildLogResponse,
    ListSyncsResponse,
    Sync,
    SyncBuild,
    SyncSpec,
    SyncState,
)
from tests.support.tui.fake_cluster import HEADER, NOW_S
from tests.unit.cli.web.fake_dashboard import MARKUP, Dashboard, respond_with

BUILD = SyncBuild("b" * 40, BuildState.FAILED, ("web",), "n1", NOW_S - 70, NOW_S - 60, "status 1")
SPEC = SyncSpec("https://git.example.com/shop.git")
SYNC = Sync("shop", SPEC, SyncState.ERROR, "", "a" * 40, "b" * 40, problems=(MARKUP,), build=BUILD)
PREVIEW = Sync(
    "shop-login",
    replace(SPEC, branch="feature/login"),
    SyncState.SYNCED,
    preview_of="shop",
    urls=("https://login.example.com",),
)


def make_dashboard(*syncs: Sync) -> Dashboard:
    """Return a dashboard whose cluster has these syncs."""
    dashboard = Dashboard()
    dashboard.client.list_syncs = respond_with(ListSyncsResponse(HEADER, syncs))
    return dashboard


async def test_a_project_shows_its_sync_and_previews():
    """A problem is text. A project without a sync shows nothing."""
    html = (await make_dashboard(SYNC, PREVIEW).load("/projects?project=shop"))["sync"]
    for text in ("at aaaaaaaa", "newest commit bbbbbbbb", "build failed", "feature/login"):
        assert text in html
    assert 'href="https://login.example.com"' in html
    assert 'href="/build?project=shop"' in html
    assert 'data-action="deploy"' in html
    assert ("alert(1)" in html, MARKUP in html) == (True, False)
    assert not (await make_dashboard().load("/projects?project=shop"))["sync"].strip()


async def test_a_project_can_be_found_during_its_first_build():
    """It exists only as a sync."""
    dashboard = make_dashboard(SYNC, replace(SYNC, project="new"))
    listed = (await dashboard.load("/projects"))["sync"]
    assert ("project=new" in listed, "project=shop" in listed) == (True, False)
    panels = await dashboard.load("/projects?project=new")
    assert "There is no project" not in panels["subject"]
    assert "Build log" in panels["sync"]


async def test_the_log_of_a_build_is_shown_as_text():
    """Colour codes are dropped."""
    dashboard = Dashboard()
    reply = GetBuildLogResponse(HEADER, BUILD, f"#1 \x1b[31mno such file\n{MARKUP}\n")
    dashboard.client.get_build_log = respond_with(reply)
    html = (await dashboard.load("/build?project=shop"))["build-log"]
    assert "<span>#1 no such file</span>" in html
    assert "took 10 s" in html
    assert MARKUP not in html
