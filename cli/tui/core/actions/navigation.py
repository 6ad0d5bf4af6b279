"""Handles the TUI commands that change nothing: navigation, filters, search, copying and shells."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from dray.cli.core.storage_pruning import ClusterImage, NodeVolume
from dray.cli.dashboard.core.details import copyable_values
from dray.cli.dashboard.core.page_locations import TABS, PageKind, PageLocation
from dray.cli.dashboard.core.page_state import ListPage, TextPage
from dray.cli.tui.core.actions.selected_targets import page_for_selection, selected_services
from dray.cli.tui.core.effects import CopyToClipboard, Effect, OpenShell, Quit, SaveToFile
from dray.cli.views.tables import Table
from dray.cluster.problem_kinds import ProblemKind
from dray.views import Job, Node, Problem, Project, Service, Task

if TYPE_CHECKING:
    from dray.cli.tui.core.state import SessionState


_SELECTION_NEEDED: Final = "Select or mark services of one project"


def make_open_page_handler(kind: PageKind) -> Callable[[SessionState, str], None]:
    """Return a handler that opens a page of a kind for the selection."""

    def act(session: SessionState, _: str) -> None:
        location = page_for_selection(session, kind)
        if location is None:
            session.show_status(_SELECTION_NEEDED, is_bad=True)
        elif kind in (PageKind.EXPLAIN, PageKind.HISTORY) and not location.service:
            session.show_status("Select one service", is_bad=True)
        else:
            session.open_page(location)

    return act


def show_previous_logs(session: SessionState, _: str) -> None:
    """Open the logs of the previous containers; on a log page, switch between the two."""
    location = session.page.location
    if location.kind is PageKind.LOGS:
        session.page_stack.pop()
        session.open_page(replace(location, is_previous=not location.is_previous))
    elif (selected := page_for_selection(session, PageKind.LOGS)) is not None:
        session.open_page(replace(selected, is_previous=True))
    else:
        session.show_status(_SELECTION_NEEDED, is_bad=True)


def show_problems(session: SessionState, _: str) -> None:
    """List the lasting problems."""
    if session.page.location.kind is not PageKind.PROBLEMS:
        session.open_page(PageLocation(PageKind.PROBLEMS, session.project))


def show_secrets(session: SessionState, _: str) -> None:
    """List the secrets and configs of the project that is chosen, or of all."""
    location = page_for_selection(session, PageKind.SECRETS)
    session.open_page(
        PageLocation(PageKind.SECRETS, location.project if location else session.project)
    )


def make_switch_tab_handler(step: int) -> Callable[[SessionState, str], None]:
    """Return a handler that switches to the next tab, or the previous one."""

    def act(session: SessionState, _: str) -> None:
        kinds, current = list(TABS), session.page_stack[0].location.kind
        at = kinds.index(current) if current in TABS else -1
        session.open_page(
            PageLocation(kinds[(at + step) % len(kinds)], session.project), is_root=True
        )

    return act


def make_open_tab_handler(kind: PageKind) -> Callable[[SessionState, str], None]:
    """Return a handler that opens a tab, replacing the page stack."""

    def act(session: SessionState, _: str) -> None:
        session.open_page(PageLocation(kind, session.project), is_root=True)

    return act


def open_selected(session: SessionState, _: str) -> Effect | None:
    """Drill down into the selected row."""
    page = session.page
    selected = page.selected if isinstance(page, ListPage) else None
    if selected is None:
        return None
    location = page.location
    match selected.value:
        case Project() as project:
            session.open_page(PageLocation(PageKind.SERVICES, project.name))
        case Service() as service:
            record = service.record
            session.open_page(PageLocation(PageKind.TASKS, record.project, (record.spec.name,)))
        case Task() as task:
            slot = task.slot
            session.open_page(
                PageLocation(PageKind.LOGS, slot.project, (slot.service,), (slot.slot,))
            )
        case Job() as job:
            session.open_page(PageLocation(PageKind.LOGS, job.project, (job.service,)))
        case Node() as node:
            session.open_page(PageLocation(PageKind.TASKS, session.project, node=node.record.name))
        case (
            Problem(kind=ProblemKind.JOB) as problem
        ):  # its runs are services of their own, or gone
            session.open_page(PageLocation(PageKind.LOGS, problem.project, (problem.service,)))
        case Problem() as problem if problem.service:
            session.open_page(PageLocation(PageKind.TASKS, problem.project, (problem.service,)))
        case Problem() as problem if problem.node:
            session.open_page(PageLocation(PageKind.TASKS, session.project, node=problem.node))
        case ClusterImage() | NodeVolume() | Problem():
            return copy_selection(session, "")
        case _ if location.kind is PageKind.ROUTES:
            session.open_page(_page_for_event_subject(selected.value[1].rpartition(":")[0]))
        case _ if location.kind is PageKind.EVENTS:
            session.open_page(_page_for_event_subject(selected.value.subject))
        case _ if location.kind is PageKind.HISTORY:
            session.open_page(
                PageLocation(
                    PageKind.DIFF, location.project, location.services, revision=int(selected.key)
                )
            )
        case _ if location.kind is PageKind.VALUES:
            return CopyToClipboard(selected.value[1], selected.value[0])
    return None


def _page_for_event_subject(subject: str) -> PageLocation:
    """Return the page of what an event is about: "node n1", "shop", "shop/web", "shop/web.2"."""
    kind, _, node = subject.partition(" ")
    if node:
        return (
            PageLocation(PageKind.TASKS, node=node)
            if kind == "node"
            else PageLocation(PageKind.EVENTS)
        )
    project, slash, service = subject.partition("/")
    name, dot, slot = service.rpartition(".")
    services = (name if dot and slot.isdecimal() else service,)
    return (
        PageLocation(PageKind.TASKS, project, services)
        if slash
        else PageLocation(PageKind.SERVICES, project)
    )


def clear_or_go_back(session: SessionState, argument: str) -> None:
    """Clear the marks, else the filter, else go back one page."""
    page = session.page
    if argument.isdecimal():
        session.go_back(int(argument))
    elif isinstance(page, ListPage) and page.marked_keys:
        page.marked_keys = set()
    elif page.filter_text:
        page.set_filter("")
    elif len(session.page_stack) > 1:
        session.go_back()
    else:
        session.show_status("This is the first page; q quits")


def make_scroll_handler(rows: Callable[[int], int]) -> Callable[[SessionState, str], None]:
    """Return a handler that scrolls by a number of rows computed from the page's height."""

    def act(session: SessionState, _: str) -> None:
        session.page.scroll(rows(max(1, session.page.height - 1)))

    return act


def set_filter(session: SessionState, text: str) -> None:
    """Set the page's filter."""
    session.page.set_filter(text)


def current_filter(session: SessionState) -> str:
    """Return the page's current filter."""
    return session.page.filter_text


def quit_ui(_session: SessionState, _: str) -> Effect:
    """Quit the TUI."""
    return Quit()


def open_shell(session: SessionState, _: str) -> Effect | None:
    """Open a shell in the selected task, or in one of the selected service."""
    from dray.views import TaskTarget  # a slow import

    page = session.page
    selected = page.selected if isinstance(page, ListPage) else None
    if selected is not None and isinstance(selected.value, Task):
        task = selected.value
        if task.task_id is None:
            session.show_status("It has no container yet", is_bad=True)
            return None
        slot = task.slot
        name = f"{slot.project}/{slot.service}.{slot.slot}"
        return OpenShell(TaskTarget(task.task_id, slot.project), name)
    services = selected_services(session)
    if len(services) != 1:
        session.show_status("Select one service or task", is_bad=True)
        return None
    (key,) = services
    slot_number = page.location.slots[0] if len(page.location.slots) == 1 else 0
    target = TaskTarget(project=key.project, service=key.service, slot=slot_number)
    return OpenShell(target, f"{key.project}/{key.service}")


def copy_selection(session: SessionState, _: str) -> Effect | None:
    """Show the values of what is selected, or copy a whole text."""
    page = session.page
    if isinstance(page, TextPage):
        return CopyToClipboard(page.filtered_text(), "the text")
    if not isinstance(page, ListPage) or page.selected is None:
        return None
    if page.location.kind is PageKind.VALUES:
        return open_selected(session, "")
    selected, location = page.selected, page.location
    session.open_page(
        PageLocation(PageKind.VALUES, location.project, location.services, object_key=selected.name)
    )
    values = session.page
    assert isinstance(values, ListPage)
    titles = [column.title.lower() for column in page.columns]
    is_row = isinstance(selected.value, tuple)  # of a table
    rows = tuple(zip(titles, selected.value, strict=True) if is_row else copyable_values(selected))
    values.set_table(Table(("NAME", "VALUE"), rows), keys=[name for name, _ in rows])
    return None


def toggle_mark(session: SessionState, _: str) -> None:
    """Mark the selected entry, or take its mark away."""
    if isinstance(session.page, ListPage):
        session.page.toggle_mark()


def toggle_mark_all(session: SessionState, _: str) -> None:
    """Mark all that is listed, or nothing."""
    if isinstance(session.page, ListPage):
        session.page.toggle_mark_all()


def sort_by_column(session: SessionState, title: str) -> None:
    """Sort by the column whose heading begins so."""
    page = session.page
    assert isinstance(page, ListPage)
    titles = [column.title.lower() for column in page.columns]
    column_index = next(
        (at for at, heading in enumerate(titles) if heading.startswith(title.lower())), None
    )
    if column_index is None:
        session.show_status(f"There is no column {title!r}: {', '.join(titles)}", is_bad=True)
    else:
        page.sort(column_index)


def make_sort_column_handler(step: int) -> Callable[[SessionState, str], None]:
    """Return a handler that sorts by the column to the right, or to the left."""

    def act(session: SessionState, _: str) -> None:
        page = session.page
        if isinstance(page, ListPage) and page.columns:
            page.sort((page.sort_column_index + step) % len(page.columns))

    return act


def toggle_wrap(session: SessionState, _: str) -> None:
    """Toggle between wrapping and truncating long lines."""
    page = session.page
    assert isinstance(page, TextPage)
    page.is_wrapped = not page.is_wrapped
    page.set_filter(page.filter_text)


def toggle_timestamps(session: SessionState, _: str) -> None:
    """Toggle the timestamps of log lines."""
    page = session.page
    assert isinstance(page, TextPage)
    page.shows_timestamps = not page.shows_timestamps
    page.set_filter(page.filter_text)


def search_text(session: SessionState, text: str) -> None:
    """Jump to the last match of a text."""
    page = session.page
    assert isinstance(page, TextPage)
    page.search_text = text
    if text and not page.jump_to_match(-1):
        session.show_status(f"{text!r} is not here", is_bad=True)


def last_search_text(session: SessionState) -> str:
    """Return the last search text."""
    page = session.page
    return page.search_text if isinstance(page, TextPage) else ""


def make_next_match_handler(step: int) -> Callable[[SessionState, str], None]:
    """Return a handler that jumps to the next match, or the previous one."""

    def act(session: SessionState, _: str) -> None:
        page = session.page
        if isinstance(page, TextPage) and (page.search_text or page.log_search):
            page.jump_to_match(step)

    return act


def save_page_text(session: SessionState, path: str) -> Effect | None:
    """Write all lines to a file."""
    page = session.page
    assert isinstance(page, TextPage)
    return SaveToFile(path, page.filtered_text()) if path else None


def default_file_name(session: SessionState) -> str:
    """Return a default file name for saving the page."""
    location = session.page.location
    return f"{location.subject.replace('/', '-').replace(', ', '-') or location.kind.value}.log"
