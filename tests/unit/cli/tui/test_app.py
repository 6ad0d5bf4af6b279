"""The Textual app sends key presses to the cluster and shows the responses."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest
from textual import events
from textual.pilot import Pilot

from dray.cli.dashboard.cluster_watch import follow_cluster
from dray.cli.dashboard.core.page_locations import PageKind
from dray.cli.tui.app import ClusterApp
from dray.cli.tui.core.input_handling import Session
from dray.clock import ManualClock
from dray.errors import PermissionDenied
from dray.response_warnings import report_warnings
from dray.views import Diagnosis, ListProblemsResponse, Problem, Verdict
from tests.support.deadlines import HANG_TIMEOUT_S
from tests.support.tui.fake_cluster import HEADER, NOW_S, FakeClient, shop
from tests.support.tui.paged_logs import number_lines


class Shown:
    """A screen that runs without a terminal."""

    def __init__(self, app: ClusterApp, pilot: Pilot, client: FakeClient) -> None:
        """Drive it."""
        self.app, self.pilot, self.client = app, pilot, client

    @property
    def text(self) -> str:
        """What it shows."""
        return "\n".join(line.text for line in self.app.canvas.lines)

    async def press(self, keys: str, *expected: str) -> None:
        """Press keys, and wait until the screen says what is expected."""
        await self.pilot.press(*keys.split())
        await self.wait(lambda: all(each in self.text for each in expected))

    async def wait(self, is_so: Callable[[], bool]) -> None:
        """Wait for a condition; a failure shows the screen."""
        try:
            async with asyncio.timeout(HANG_TIMEOUT_S):
                while not is_so():
                    await self.pilot.pause()
        except TimeoutError:
            pytest.fail(self.text)


@asynccontextmanager
async def shown(kind: PageKind = PageKind.PROJECTS) -> AsyncIterator[Shown]:
    """Show the shop's cluster."""
    session, client = Session(kind=kind), FakeClient(shop())
    news = asyncio.create_task(follow_cluster(session.cluster, client))  # type: ignore[arg-type]
    clock = ManualClock(unix_s=NOW_S)
    app = ClusterApp(session, client, clock=clock)  # type: ignore[arg-type]
    try:
        async with app.run_test(size=(80, 24)) as pilot:
            screen = Shown(app, pilot, client)
            await screen.press("", "1 problem", "shop")
            yield screen
    finally:
        news.cancel()
        await asyncio.wait([news])


async def test_keys_navigate_from_a_project_to_a_revert() -> None:
    """The way through services, their history and its differences to the revert."""
    async with shown() as screen:
        await screen.press("down enter down down down", "1 unhealthy; revision 3")
        await screen.press("h", "3 revisions")
        await screen.press("down enter", "web:1.3")
        await screen.press("V", "Revert shop/web to revision 2", "image: ")
        assert not screen.client.calls
        await screen.press("y", "has the content of 2")
        assert screen.client.calls == [("revert", "shop", "web", 2)]


async def test_logs_are_read_filtered_and_saved(tmp_path) -> None:
    """Escapes of programs do not reach the terminal."""
    async with shown() as screen:
        await screen.press("down l", "following")
        await screen.press("escape enter down down down l", "web.1", "cannot connect to db")
        await screen.press("?", "Esc")
        await screen.press("escape", "72 lines, following")
        await screen.press("/ b a s k e t enter", "filter: basket")
        assert "cannot connect" not in screen.text
        path = tmp_path / "web.log"
        await screen.press("ctrl+s ctrl+u", "file: ")
        screen.app.canvas.post_message(events.Paste(str(path)))
        await screen.press("enter", "Wrote")
        saved = await asyncio.to_thread(path.read_text)
        assert saved.count("GET /basket") == 24


async def test_drain_shows_a_prompt_or_a_permission_refusal_and_changes_nothing() -> None:
    """The cluster refuses already to say what the change would do."""
    async with shown(PageKind.NODES) as screen:
        await screen.press("D", "Drain n1", "moves from n1 to n2", "/app/.key")
        await screen.press("n", "Nothing was changed")
        screen.client.refusal = PermissionDenied("eve is a viewer and may not do this")
        await screen.press("D", "eve is a viewer")
        assert not screen.client.calls


async def test_a_service_selected_by_mouse_can_be_restarted() -> None:
    """A click opens a page, a second one what is listed there."""
    async with shown() as screen:
        await screen.pilot.click("Canvas", offset=(14, 1))
        await screen.press("", "5 services")
        await screen.pilot.double_click("Canvas", offset=(5, 5))
        await screen.press("S 2 enter", "Scale shop/db from 1 to 2 replicas", "starts on n2")
        await screen.press("n R", "Restart shop/db", "1 task, restarted")
        await screen.press("y", "its tasks restart")
        assert screen.client.calls == [("restart", "shop", ["db"])]


async def test_pages_list_images_volumes_secrets_configs_and_routes() -> None:
    """Images and volumes of all nodes, secrets and configs by name, and routes."""
    async with shown(PageKind.IMAGES) as screen:
        await screen.press("", "3 images", "shop/web", "registry.example/web:0.9")
        await screen.press("P", "Remove 1 image from 3 nodes", "n1: 1 image")
        await screen.press("y", "Removed 1 image")
        assert sorted(screen.client.calls)[0] == ("remove", "n1", "registry.example/web:0.9")
        await screen.press("X", "need it")
        await screen.press("9", "shop/data", "512 MiB", "shop/db.1")
        await screen.press("down X", "shop/db.1 uses shop/data on n2: stop it first")
        await screen.press("up X", "Remove shop/data", "All their data is lost.")
        await screen.press("n 0", "https://shop.example.com", "certificate 60 more days")
        await screen.press("enter", "web.3")
        await screen.press(": c m enter", "shop/password", "secret", "db", "shop/site")


async def test_graphs_take_a_range_whose_marks_lead_to_logs_and_events() -> None:
    """The cursor jumps to a release, and zooming keeps it."""
    async with shown(PageKind.SERVICES) as screen:
        await screen.press("down down down down u", "graphs of shop/web", "at most ", " to now")
        await screen.press("i 2 4 h enter", "node n2 is down", "█·█")
        await screen.press("n", "cursor: ", "release 7 of shop by ann")
        await screen.press("+", "cursor: ")
        await screen.press(". . , v", "events of shop/web")
        await screen.press("escape l", "logs of shop/web")
        await screen.press("escape i 1 h space 2 h enter", "Type a start in the past")
        last = screen.client.metric_queries[-1]
        assert last["until_unix_s"] - last["since_unix_s"] == pytest.approx(8 * 3_600)


async def test_pages_show_job_results_events_and_explanations() -> None:
    """Jobs say how they went; events come newest first; what is wrong stands beside a service."""
    async with shown(PageKind.JOBS) as screen:
        await screen.press("", "shop/backup", "0 3 * * *", "in 23 h", "run 7 ended")
        await screen.press("c", "next", "exit_code")
    async with shown(PageKind.EVENTS) as screen:
        await screen.press("", "is unhealthy", "2 events")
        await screen.press("enter", "web.3")
        await screen.press("e", "web.3: the check failed 3 times")


async def test_p_on_a_problem_toggles_between_previous_and_current_logs() -> None:
    """Every page counts the problems; `p` switches between previous and current logs."""
    async with shown() as screen:
        await screen.press("", "1 problem")
        await screen.press("b", "2 of 3 replicas are ready", "next: dray explain shop/web")
        await screen.press("p", "previous logs of shop/web", "panic: out of connections")
        await screen.press("p", "following", "cannot connect to db")
        await screen.press("escape enter", "web.3", "3 tasks")


async def test_the_problem_of_a_job_opens_its_logs(monkeypatch: pytest.MonkeyPatch) -> None:
    """A scheduled job has no tasks to list."""

    async def list_problems(*_: object, **__: object) -> ListProblemsResponse:
        problem = Problem("job", "shop/web", "shop", "web", "", "run 1")
        return ListProblemsResponse(HEADER, (problem,), Diagnosis(Verdict.FAILING, (problem,)))

    monkeypatch.setattr(FakeClient, "list_problems", list_problems)
    async with shown() as screen:
        await screen.press("b", "run 1")
        await screen.press("enter", "logs of shop/web")


async def test_a_search_of_the_logs_leads_around_a_line_and_to_older_pages() -> None:
    """Esc returns to the matches."""
    async with shown(PageKind.SERVICES) as screen:
        screen.client.lines = lambda _: number_lines(3_000, NOW_S - 3_000)
        await screen.press("l", "request 2999 ok")
        await screen.press("ctrl+r T I M E enter", "1 line", "request 1500 `Timeout`")
        spans = [span for line in screen.app.canvas.lines for span in line.spans]
        assert [span.text for span in spans if span.tone.name == "SEARCH_MATCH"] == ["Time"]
        await screen.press("a", "request 1499 ok", "request 1501 ok", "{ older, } newer")
        assert "1500" in next(row for row in screen.text.splitlines() if row.startswith(">"))
        await screen.press("{", "request 999 ok")
        await screen.press("}", "request 1000 ok")
        await screen.press("escape", "search: TIME")


async def test_the_warnings_of_a_preview_a_change_and_a_page_are_shown() -> None:
    """Neither the change nor the page reads them."""

    def add_warning(name: str) -> None:
        call = getattr(screen.client, name)

        async def warn_and_call(*args, **kwargs):
            reply = await call(*args, **kwargs)
            report_warnings([f"{name} after {len(screen.client.calls)} writes"])
            return reply

        setattr(screen.client, name, warn_and_call)

    async with shown(PageKind.SERVICES) as screen:
        add_warning("control_services")
        add_warning("list_revisions")
        await screen.press("R", "warning: control_services after 0 writes")
        await screen.press("y", "warning: control_services after 1 writes")
        await screen.press("h", "warning: list_revisions")
        assert "control_services" not in screen.text
