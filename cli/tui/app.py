"""Runs the TUI as a Textual app: draws the session, forwards input and performs its effects."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, ClassVar, Final

from rich.segment import Segment
from rich.style import Style
from textual import events
from textual.app import App, ComposeResult
from textual.geometry import Region
from textual.strip import Strip
from textual.widget import Widget

from dray.cli.dashboard.apply_changes import apply_change, preview_change
from dray.cli.dashboard.core.changes import ClusterChange, Confirmation
from dray.cli.dashboard.core.page_state import Page
from dray.cli.dashboard.core.shell_command import SHELL_COMMAND
from dray.cli.dashboard.core.styled_text import TONE_STYLES, Line
from dray.cli.dashboard.core.usage import SAMPLE_INTERVAL_S
from dray.cli.dashboard.page_loaders import (
    PROBLEMS_REFRESH_INTERVAL_S,
    PageDataSources,
    fetch_explanation,
    load_page,
)
from dray.cli.tui.core.effects import (
    ApplyChange,
    CopyToClipboard,
    Effect,
    OpenShell,
    PreviewChange,
    Quit,
    RunDrayCommand,
    SaveToFile,
)
from dray.cli.tui.core.frame import render_frame
from dray.cli.tui.core.input_handling import Session
from dray.cli.tui.core.state import Explanation
from dray.client import Client
from dray.clock import Clock, SystemClock
from dray.errors import DrayError
from dray.response_warnings import receive_warnings
from dray.views import ExecStart, TaskTarget

REFRESH_INTERVAL_S: Final = 0.5  # for cluster changes; keys redraw immediately
REDRAW_DELAY_S: Final = 0.05
EXPLANATION_TTL_S: Final = 5.0  # an explanation is cached this long
MOUSE_WHEEL_ROWS: Final = 3
EXEC_FAILED_STATUS_MIN: Final = 126  # this status or higher: the engine could not run it

_STYLE_BY_TONE: Final = {tone: Style.parse(look) for tone, look in TONE_STYLES.items()}
_SELECTED_ROW_STYLE: Final = Style(reverse=True)
_COLORLESS_STYLE_BY_TONE: Final = {
    tone: style.without_color for tone, style in _STYLE_BY_TONE.items()
}


class Canvas(Widget, can_focus=True):
    """The widget that shows the session's frame, and redraws only the lines that changed.

    Attributes:
        lines: The lines on screen.
    """

    DEFAULT_CSS = "Canvas { width: 100%; height: 100%; }"
    ALLOW_SELECT = False

    def __init__(
        self,
        session: Session,
        perform: Callable[[Effect | None], None],
        *,
        is_color: bool,
        clock: Clock,
    ) -> None:
        """Show a session; `perform` receives the effects of keys and clicks."""
        super().__init__()
        self._session = session
        self._perform_effect = perform
        self._clock = clock
        self._styles = _STYLE_BY_TONE if is_color else _COLORLESS_STYLE_BY_TONE
        self.lines: list[Line] = []
        self._is_redraw_scheduled = False

    def draw(self) -> None:
        """Show the session as it is now."""
        self._is_redraw_scheduled = False
        width, height = self.size
        if not width or not height:
            return
        before = self.lines
        self.lines = render_frame(self._session, width, height, self._clock.unix_s())
        if len(before) != len(self.lines):
            self.refresh()
            return
        changed = [
            Region(0, at, width, 1)
            for at, (old, new) in enumerate(zip(before, self.lines, strict=True))
            if old != new
        ]
        if changed:
            self.refresh(*changed)

    def schedule_redraw(self) -> None:
        """Schedule a redraw, so that a burst of updates is drawn once."""
        if not self._is_redraw_scheduled:
            self._is_redraw_scheduled = True
            self.set_timer(REDRAW_DELAY_S, self.draw)

    def render_line(self, y: int) -> Strip:
        """Return a line of the screen."""
        width = self.size.width
        if y >= len(self.lines):
            return Strip.blank(width)
        line, styles = self.lines[y], self._styles
        segments = [
            Segment(
                text,
                styles[tone] + _SELECTED_ROW_STYLE
                if at < line.highlighted_span_count
                else styles[tone],
            )
            for at, (text, tone, _) in enumerate(line.spans)
            if text
        ]
        return Strip(segments).adjust_cell_length(width)

    def on_key(self, event: events.Key) -> None:
        """Pass a key on."""
        event.stop()
        event.prevent_default()
        character = event.character or ""
        is_visible = character.isprintable() and bool(character.strip())
        self._perform_and_redraw(self._session.handle_key(character if is_visible else event.key))

    def on_paste(self, event: events.Paste) -> None:
        """Pass on what is pasted."""
        event.stop()  # the app would give it back to the widget
        self._session.handle_paste(event.text)
        self.draw()

    def on_click(self, event: events.Click) -> None:
        """Pass on where the mouse was pressed."""
        if event.y < len(self.lines):
            line = self.lines[event.y]
            self._perform_and_redraw(
                self._session.handle_click(line, event.x, is_double=event.chain == 2)
            )

    def on_mouse_scroll_down(self) -> None:
        """Scroll down."""
        self._session.page.scroll(MOUSE_WHEEL_ROWS)
        self.draw()

    def on_mouse_scroll_up(self) -> None:
        """Scroll up."""
        self._session.page.scroll(-MOUSE_WHEEL_ROWS)
        self.draw()

    def on_resize(self) -> None:
        """Lay everything out again."""
        self.lines = []
        self.draw()

    def _perform_and_redraw(self, effect: Effect | None) -> None:
        self._perform_effect(effect)
        self.draw()


class ClusterApp(App[None]):
    """The Textual application, which draws the session and performs its effects.

    Attributes:
        canvas: The one thing on it.
    """

    ENABLE_COMMAND_PALETTE = False
    BINDINGS: ClassVar = []

    def __init__(
        self,
        session: Session,
        client: Client,
        *,
        news: asyncio.Task[None] | None = None,
        access: Sequence[str] = (),
        begins: Callable[[], None] | None = None,
        is_color: bool = True,
        clock: Clock | None = None,
    ) -> None:
        """Create the app for a session.

        Args:
            news: The task that keeps the session up to date; the app exits when it ends.
            access: The flags that direct a subcommand to the same cluster.
            begins: Called before the app takes over the terminal.
        """
        super().__init__(ansi_color=True)
        self._session = session
        self._client = client
        self._cluster_follower = news
        self._connection_flags = access
        self._before_start = begins
        self._clock = clock or SystemClock()
        self.canvas = Canvas(session, self._perform_effect, is_color=is_color, clock=self._clock)
        self._drawn_cluster_version = -1  # version of the cluster
        self._loaded_page_and_reload_count: tuple[Page, int] | None = None

    def compose(self) -> ComposeResult:
        """Yield the only widget."""
        yield self.canvas

    def on_load(self) -> None:
        """Let the splash screen restore the terminal before Textual takes it over."""
        if self._before_start is not None:
            self._before_start()

    def on_mount(self) -> None:
        """Start the refresh and sampling timers."""
        self.canvas.focus()
        self.set_interval(REFRESH_INTERVAL_S, self.refresh_from_cluster)
        self.set_interval(SAMPLE_INTERVAL_S, self._session.record_usage_sample)
        self.refresh_from_cluster()
        self._run_in_background(self._poll_problems(), group="problems")

    async def _poll_problems(self) -> None:
        """Keep the problems of the first line up to date."""
        session = self._session
        while True:
            try:
                reply = await self._client.list_problems(session.project, with_diagnosis=True)
                diagnosis = reply.diagnosis
                assert diagnosis is not None, "it was asked for"
                session.problems = diagnosis.problems if reply.header.is_observed else None
                session.activities = diagnosis.activities
                session.warnings = diagnosis.warnings
                session.unchecked_sites = diagnosis.unchecked_sites
            except DrayError:  # the footer reports an outage, the problems page the rest
                session.problems = None
            session.refresh()  # the states of projects and services show their problems
            await asyncio.sleep(PROBLEMS_REFRESH_INTERVAL_S)

    def refresh_from_cluster(self) -> None:
        """Redraw with the latest cluster state; ages change even without updates."""
        if self._cluster_follower is not None and self._cluster_follower.done():
            self.exit()
        version = self._session.cluster.change_counter
        if version != self._drawn_cluster_version:
            self._drawn_cluster_version = version
            self._session.refresh()
        self._load_page_if_needed()
        self._fetch_explanation_if_needed()
        self.canvas.draw()

    def _load_page_if_needed(self) -> None:
        """Load the content of a page that was just opened or invalidated."""
        page = self._session.page
        if self._loaded_page_and_reload_count == (page, page.reload_count):
            return
        self._loaded_page_and_reload_count = (page, page.reload_count)
        page.load_error = ""
        sources = PageDataSources(self._client, self._session.cluster, self._clock)
        work = load_page(page, sources, self.canvas.schedule_redraw)
        self._run_in_background(work, group="page", page=page)

    def _fetch_explanation_if_needed(self) -> None:
        """Fetch the explanation for the selected service if it is unhealthy."""
        session, now_s = self._session, self._clock.unix_s()
        service, cached = session.service_to_explain(), session.explanation
        if service is None or (
            cached.service == service and now_s - cached.fetched_unix_s < EXPLANATION_TTL_S
        ):
            return
        lines = cached.lines if cached.service == service else ()
        session.explanation = Explanation(service, lines, now_s)

        async def ask() -> None:
            with suppress(DrayError):  # optional; the footer reports an outage
                explanation = await fetch_explanation(service, self._client)
                session.explanation = Explanation(service, explanation, now_s)

        self._run_in_background(ask(), group="explanation")

    def _perform_effect(self, effect: Effect | None) -> None:
        """Perform an effect."""
        match effect:
            case None:
                self._load_page_if_needed()
            case Quit():
                self.exit()
            case CopyToClipboard(text, what):
                self.copy_to_clipboard(text)
                self._session.show_status(f"Copied {what}")
            case SaveToFile(path, text):
                self._run_in_background(self._save_to_file(path, text), group="effect")
            case PreviewChange(change):
                self._run_in_background(
                    self._preview_and_confirm(change, self._session.input_event_count),
                    group="effect",
                )
            case ApplyChange(question):
                self._run_in_background(self._apply_confirmed_change(question), group="change")
            case OpenShell(target, name):
                self._run_in_background(self._open_container_shell(target, name), group="effect")
            case RunDrayCommand(arguments):
                self._run_in_background(self._run_dray_command(arguments), group="effect")

    def _run_in_background(
        self, work: Coroutine[Any, Any, None], *, group: str, page: Page | None = None
    ) -> None:
        """Run work in the background; show a failure on `page` if given, else in the footer.

        It cancels earlier work of its group, except in the group "change", whose work always
        completes. The warnings of its calls are shown in the footer.
        """

        async def run() -> None:
            try:
                with receive_warnings(lambda _: self.canvas.schedule_redraw()) as warnings:
                    if page is not None:
                        page.warnings = warnings
                    else:
                        self._session.response_warnings[group] = warnings
                    await work
            except DrayError as error:
                if page is not None:
                    page.load_error = str(error)
                else:
                    self._session.show_status(str(error), is_bad=True)
            self.canvas.draw()

        self.run_worker(run(), group=group, exclusive=group != "change")

    async def _preview_and_confirm(self, change: ClusterChange, presses: int) -> None:
        session = self._session
        session.show_status("Asking the cluster what would change …")
        session.show_confirmation(
            await preview_change(change, self._client, session.cluster.displayed.services), presses
        )

    async def _apply_confirmed_change(self, question: Confirmation) -> None:
        await apply_change(question.change, self._client)
        self._session.show_status(question.success_message)
        self._session.page.reload_count += 1
        self._load_page_if_needed()

    async def _save_to_file(self, path: str, text: str) -> None:
        try:
            await asyncio.to_thread(_write_new_file, path, text)
        except OSError as error:
            self._session.show_status(f"{path}: {error.strerror}", is_bad=True)
        except RuntimeError as error:  # "~name" of an unknown user
            self._session.show_status(f"{path}: {error}", is_bad=True)
        else:
            self._session.show_status(f"Wrote {path}")

    async def _open_container_shell(self, target: TaskTarget, name: str) -> None:
        """Suspend the TUI and run a shell in a container until it exits."""
        from dray.cli.terminal.attach import run_attached, terminal_size

        with self.suspend(), self.batch_update():
            start = ExecStart(target, SHELL_COMMAND, tty=True, stdin=True, size=terminal_size())
            print(f"A shell in {name}. Ctrl-D returns to dray ui.", flush=True)
            try:
                status = await run_attached(self._client, start)
            except DrayError as error:  # the TUI must resume
                note = str(error)
            else:
                note = "" if status < EXEC_FAILED_STATUS_MIN else f"{name}: its image has no shell"
        if note:
            self._session.show_status(note, is_bad=True)

    async def _run_dray_command(self, arguments: Sequence[str]) -> None:
        """Suspend the TUI and run a dray command, until the user has read its output."""
        from dray.cli.tui.suspended_command import run_in_terminal

        with self.suspend(), self.batch_update():
            await run_in_terminal(arguments, self._connection_flags)
        self._session.page.reload_count += 1


def _write_new_file(path: str, text: str) -> None:
    with Path(path).expanduser().open("x", encoding="utf-8") as file:
        file.write(text)
