"""Defines the TUI's commands with their keys and handlers, and generates the help from them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from dray.cli.dashboard.core.page_locations import TABS, TEXT_PAGES, PageKind, PageLocation
from dray.cli.dashboard.core.page_state import TextLine, TextPage
from dray.cli.dashboard.core.styled_text import Tone
from dray.cli.tui.core.actions import cluster_changes, log_pages, navigation, time_ranges
from dray.cli.tui.core.effects import Effect
from dray.cli.tui.core.state import Command, Prompt, SessionState
from dray.model import Availability

_DRAIN, _PAUSE, _ACTIVE = Availability.DRAIN, Availability.PAUSE, Availability.ACTIVE
_LIST_PAGES: Final = frozenset(PageKind) - TEXT_PAGES - {PageKind.GRAPHS}
_TASK_PAGES: Final = frozenset({PageKind.TASKS, PageKind.USE})
_SERVICE_PAGES: Final = _TASK_PAGES | {PageKind.SERVICES, PageKind.JOBS}
_PAGES_ABOUT_A_SERVICE: Final = _SERVICE_PAGES | {
    PageKind.EXPLAIN,
    PageKind.LOGS,
    PageKind.HISTORY,
    PageKind.DIFF,
    PageKind.PROBLEMS,
}
_OBJECT_PAGES: Final = _SERVICE_PAGES | {PageKind.PROJECTS, PageKind.NODES, PageKind.EVENTS}
_PAGES_WITH_EXPLAIN: Final = _PAGES_ABOUT_A_SERVICE - {PageKind.EXPLAIN}
_PAGES_WITH_HISTORY: Final = _PAGES_ABOUT_A_SERVICE - {PageKind.HISTORY, PageKind.DIFF}
_PAGES_WITH_SCALE: Final = _SERVICE_PAGES - {PageKind.JOBS}
_PAGES_WITH_LOGS: Final = _PAGES_ABOUT_A_SERVICE - {PageKind.LOGS} | {PageKind.PROJECTS}
_NODE_PAGES: Final = frozenset({PageKind.NODES})
_LOG_PAGES: Final = frozenset({PageKind.LOGS})
_GRAPH_PAGES: Final = frozenset({PageKind.GRAPHS})
_STORAGE_PAGES: Final = frozenset({PageKind.IMAGES, PageKind.VOLUMES})
_VOLUME_PAGES: Final = frozenset({PageKind.VOLUMES})
_MARKABLE_PAGES: Final = _OBJECT_PAGES - {PageKind.EVENTS} | _STORAGE_PAGES
_PAGES_WITH_REMOVE: Final = frozenset({PageKind.PROJECTS, PageKind.SERVICES}) | _STORAGE_PAGES
_PAGES_WITH_OPEN: Final = _OBJECT_PAGES | {
    PageKind.HISTORY,
    PageKind.VALUES,
    PageKind.IMAGES,
    PageKind.VOLUMES,
    PageKind.ROUTES,
    PageKind.PROBLEMS,
}
SCROLL_TO_END_ROWS: Final = 1_000_000_000  # rows
PAGE_ALIASES: Final = {
    **dict.fromkeys(("po", "pods", "containers"), "tasks"),
    **dict.fromkeys(("svc", "deploy"), "services"),
    **dict.fromkeys(("ns", "stacks"), "projects"),
    **dict.fromkeys(("cm", "configs"), "secrets"),
    **dict.fromkeys(("pv", "pvc"), "volumes"),
    **dict.fromkeys(("ing", "ingress"), "routes"),
    **dict.fromkeys(("cj", "cronjobs"), "jobs"),
    **dict.fromkeys(("pulses", "top"), "use"),
}
"""The pages' names in other tools, such as kubectl and k9s."""
_KEY_DISPLAY_NAMES: Final = {
    "enter": "Enter",
    "escape": "Esc",
    "up": "↑",
    "down": "↓",
    "left": "←",
    "right": "→",
    "pageup": "PgUp",
    "pagedown": "PgDn",
}


def is_available_on(command: Command, kind: PageKind) -> bool:
    """Return whether a page has a command."""
    return kind in command.page_kinds


def find_commands(name: str) -> list[Command]:
    """Return the commands whose names start with a prefix; an exact match comes first."""
    name = PAGE_ALIASES.get(name, name)
    matches = [command for command in COMMANDS if command.name.startswith(name)]
    return sorted(matches, key=lambda command: command.name != name)


def run_command(session: SessionState, command: Command, argument: str = "") -> Effect | None:
    """Run a command; if it needs an argument and has none, open its prompt."""
    if command.prompt_label and not argument:
        proposed = command.default_argument(session)
        session.prompt = Prompt(command, proposed, is_default_text=bool(proposed))
        return None
    return command.handler(session, argument)


def run_command_line(session: SessionState, line: str) -> Effect | None:
    """Run a command line: a command's name or a prefix of it, then its argument."""
    name, _, argument = line.strip().partition(" ")
    matches = find_commands(name)
    if not name:
        return None
    if not matches:
        session.show_status(f"There is no command {name!r}; ? lists them all", is_bad=True)
        return None
    command = matches[0]
    if not is_available_on(command, session.page.location.kind):
        session.show_status(f"{command.name}: not available on this page; see ?", is_bad=True)
        return None
    return run_command(session, command, argument.strip())


def _show_help(session: SessionState, _: str) -> None:
    if session.page.location.kind is PageKind.HELP:
        return
    session.open_page(PageLocation(PageKind.HELP))
    page = session.page
    assert isinstance(page, TextPage)
    page.append_lines(help_lines())


COMMAND_GROUPS: Final[Mapping[str, tuple[Command, ...]]] = {
    "Look": (
        Command(
            "open",
            "enter right",
            "open what is selected",
            navigation.open_selected,
            _PAGES_WITH_OPEN,
            "open",
        ),
        Command(
            "back",
            "escape left",
            "clear marks and filter, then go back",
            navigation.clear_or_go_back,
        ),
        Command(
            "filter",
            "/",
            "show what contains these words; !word: what does not",
            navigation.set_filter,
            _LIST_PAGES | TEXT_PAGES,
            footer_label="filter",
            prompt_label="filter",
            default_argument=navigation.current_filter,
            runs_while_typing=True,
        ),
        Command(
            "logs",
            "l",
            "read the logs of the selected items",
            navigation.make_open_page_handler(PageKind.LOGS),
            _PAGES_WITH_LOGS,
            "logs",
        ),
        Command(
            "previous-logs",
            "p",
            "read the logs of their previous containers",
            navigation.show_previous_logs,
            _PAGES_WITH_LOGS | _LOG_PAGES,
        ),
        Command(
            "shell",
            "s",
            "open a shell in the container",
            navigation.open_shell,
            _PAGES_ABOUT_A_SERVICE,
            "shell",
        ),
        Command(
            "explain",
            "e",
            "explain why a service does not run as it should",
            navigation.make_open_page_handler(PageKind.EXPLAIN),
            _PAGES_WITH_EXPLAIN,
            "explain",
        ),
        Command(
            "graphs",
            "u",
            "show graphs of usage and requests",
            navigation.make_open_page_handler(PageKind.GRAPHS),
            _PAGES_ABOUT_A_SERVICE | {PageKind.PROJECTS, PageKind.NODES, PageKind.ROUTES},
        ),
        Command(
            "history",
            "h",
            "list the revisions of a service",
            navigation.make_open_page_handler(PageKind.HISTORY),
            _PAGES_WITH_HISTORY,
            "history",
        ),
        Command(
            "its-events",
            "v",
            "list the events of what is selected",
            navigation.make_open_page_handler(PageKind.EVENTS),
            _MARKABLE_PAGES,
        ),
        Command(
            "secrets",
            "",
            "list the names of secrets and configs",
            navigation.show_secrets,
        ),
        Command(
            "copy",
            "c d",
            "list all values and copy one, or copy a whole text",
            navigation.copy_selection,
        ),
        Command("help", "?", "show this page", _show_help),
        Command(
            "command",
            ":",
            "type a command's name; Tab completes it",
            run_command_line,
            prompt_label=":",
        ),
        Command("quit", "q ctrl+c", "quit", navigation.quit_ui),
    ),
    "Pages": (
        *(
            Command(
                kind.value,
                str(number % 10),
                f"show the {text}",
                navigation.make_open_tab_handler(kind),
            )
            for number, (kind, text) in enumerate(TABS.items(), start=1)
        ),
        Command("problems", "b", "show the problems: what is broken", navigation.show_problems),
        Command(
            "next-page",
            "tab ]",
            "show the page to the right",
            navigation.make_switch_tab_handler(1),
        ),
        Command(
            "previous-page",
            "shift+tab [",
            "show the page to the left",
            navigation.make_switch_tab_handler(-1),
        ),
    ),
    "Changes, after a confirmation": (
        Command(
            "scale",
            "S",
            "change the number of replicas",
            cluster_changes.scale_selected_services,
            _PAGES_WITH_SCALE,
            "scale",
            prompt_label="replicas",
            default_argument=cluster_changes.current_replicas_text,
        ),
        Command(
            "restart",
            "R",
            "restart the containers of services in turn",
            cluster_changes.restart_selected_services,
            _SERVICE_PAGES | {PageKind.PROJECTS},
            "restart",
        ),
        Command(
            "revert",
            "V",
            "return to the selected revision",
            cluster_changes.revert_to_selected_revision,
            frozenset({PageKind.HISTORY, PageKind.DIFF}),
            "revert to the selected revision",
        ),
        Command(
            "stop",
            "T",
            "stop the containers, and keep the service",
            cluster_changes.stop_selected_services,
            _PAGES_WITH_SCALE,
        ),
        Command(
            "start",
            "U",
            "start again what was stopped",
            cluster_changes.start_selected_services,
            _PAGES_WITH_SCALE,
        ),
        Command(
            "run-now",
            "T",
            "run a job now",
            cluster_changes.run_selected_job,
            frozenset({PageKind.JOBS}),
            "run now",
        ),
        Command(
            "remove",
            "X delete ctrl+d",
            "remove a project, services, images or volumes",
            cluster_changes.remove_selection,
            _PAGES_WITH_REMOVE,
            "remove",
        ),
        Command(
            "prune",
            "P",
            "remove all unused images",
            cluster_changes.prune_unused_images,
            frozenset({PageKind.IMAGES}),
            "remove unused",
        ),
        Command(
            "drain",
            "D",
            "drain nodes: move all their tasks away",
            cluster_changes.make_availability_handler(_DRAIN),
            _NODE_PAGES,
            "drain",
        ),
        Command(
            "pause",
            "P",
            "pause nodes: give them no new tasks",
            cluster_changes.make_availability_handler(_PAUSE),
            _NODE_PAGES,
            "pause",
        ),
        Command(
            "activate",
            "A",
            "activate nodes: give them tasks again",
            cluster_changes.make_availability_handler(_ACTIVE),
            _NODE_PAGES,
            "activate",
        ),
    ),
    "In the terminal itself": (
        Command(
            "move",
            "M",
            "move a volume to another node",
            cluster_changes.move_volume,
            _VOLUME_PAGES,
            "move",
            "to node",
        ),
        Command(
            "backup",
            "B",
            "save a volume to a file",
            cluster_changes.backup_volume,
            _VOLUME_PAGES,
            "backup",
            "file",
            cluster_changes.default_backup_name,
        ),
        Command(
            "restore",
            "",
            "replace a volume's data by a backup",
            cluster_changes.restore_volume,
            _VOLUME_PAGES,
            prompt_label="file",
            default_argument=cluster_changes.default_backup_name,
        ),
        Command(
            "copy-files",
            "F",
            "copy files out of a volume, or into it",
            cluster_changes.copy_volume_files,
            _VOLUME_PAGES,
            "copy files",
            "from, to",
            cluster_changes.default_copy_arguments,
        ),
        Command(
            "label",
            "L",
            "set a label of a node, or remove it: zone=a, zone-",
            cluster_changes.label_selected_node,
            _NODE_PAGES,
            prompt_label="label",
        ),
        Command(
            "dray",
            "!",
            "run any command: ps, exec shop/web env",
            cluster_changes.run_dray_command,
            prompt_label="dray",
        ),
    ),
    "Lists": (
        Command(
            "mark",
            "space",
            "mark it; commands apply to all that is marked",
            navigation.toggle_mark,
            _MARKABLE_PAGES,
        ),
        Command(
            "mark-all",
            "a ctrl+a",
            "mark all that is listed, or none",
            navigation.toggle_mark_all,
            _MARKABLE_PAGES,
        ),
        Command(
            "sort",
            "",
            "sort by a column; repeat to reverse the order",
            navigation.sort_by_column,
            _LIST_PAGES,
            prompt_label="column",
        ),
        Command(
            "sort-left",
            "<",
            "sort by the column to the left",
            navigation.make_sort_column_handler(-1),
            _LIST_PAGES,
        ),
        Command(
            "sort-right",
            ">",
            "sort by the column to the right",
            navigation.make_sort_column_handler(1),
            _LIST_PAGES,
        ),
        Command(
            "reverse", "o", "reverse the order", navigation.make_sort_column_handler(0), _LIST_PAGES
        ),
    ),
    "Logs and other texts": (
        Command(
            "find",
            "f",
            "search for a text",
            navigation.search_text,
            TEXT_PAGES,
            "find",
            "find",
            navigation.last_search_text,
        ),
        Command(
            "next", "n", "go to the next match", navigation.make_next_match_handler(1), TEXT_PAGES
        ),
        Command(
            "previous",
            "N",
            "go to the previous match",
            navigation.make_next_match_handler(-1),
            TEXT_PAGES,
        ),
        Command(
            "wrap", "w", "wrap long lines, or cut them", navigation.toggle_wrap, TEXT_PAGES, "wrap"
        ),
        Command(
            "times",
            "t",
            "show the time of each line",
            navigation.toggle_timestamps,
            _LOG_PAGES,
            "times",
        ),
        Command(
            "since",
            "i",
            "read the lines around a time: 10m, 2026-01-31T15:04",
            log_pages.read_at_time,
            _LOG_PAGES,
            "time",
            "time",
        ),
        Command(
            "search",
            "ctrl+r",
            "search all kept lines for a text, or for a /pattern/",
            log_pages.search_kept_lines,
            _LOG_PAGES,
            "search",
            "search",
        ),
        Command(
            "around",
            "a",
            "read all lines around the one marked with >",
            log_pages.read_around_line,
            _LOG_PAGES,
            "around",
        ),
        Command(
            "older", "{", "read older lines", log_pages.make_turn_page_handler("before"), _LOG_PAGES
        ),
        Command(
            "newer", "}", "read newer lines", log_pages.make_turn_page_handler("after"), _LOG_PAGES
        ),
        Command(
            "save",
            "ctrl+s",
            "write the lines to a file",
            navigation.save_page_text,
            TEXT_PAGES,
            "save",
            "file",
            navigation.default_file_name,
        ),
    ),
    "Graphs": (
        Command(
            "range",
            "i",
            "show another range: 24h, or a start and an end: 9h 8h",
            time_ranges.set_range,
            _GRAPH_PAGES,
            "range",
            "from [to]",
        ),
        Command(
            "earlier",
            "< ,",
            "move the cursor back in time",
            time_ranges.make_cursor_handler(-1),
            _GRAPH_PAGES,
            "earlier",
        ),
        Command(
            "later",
            "> .",
            "move the cursor forward",
            time_ranges.make_cursor_handler(1),
            _GRAPH_PAGES,
            "later",
        ),
        Command(
            "zoom-in",
            "+",
            "zoom in on the cursor",
            time_ranges.make_zoom_handler(1 / 3),
            _GRAPH_PAGES,
            "zoom",
        ),
        Command("zoom-out", "-", "zoom out", time_ranges.make_zoom_handler(3), _GRAPH_PAGES),
        Command(
            "to-next-mark",
            "n",
            "move the cursor to the next mark, such as a release",
            time_ranges.make_mark_handler(1),
            _GRAPH_PAGES,
            "mark",
        ),
        Command(
            "to-prior-mark",
            "N",
            "move the cursor to the previous mark",
            time_ranges.make_mark_handler(-1),
            _GRAPH_PAGES,
        ),
        Command(
            "range-logs",
            "l",
            "read the logs around the cursor, or from the start of the range",
            time_ranges.show_logs,
            _GRAPH_PAGES,
            "logs",
        ),
        Command(
            "range-events",
            "v",
            "list the events of the range",
            time_ranges.show_events,
            _GRAPH_PAGES,
            "events",
        ),
    ),
    "Move": (
        Command("up", "up k", "one line up", navigation.make_scroll_handler(lambda _: -1)),
        Command("down", "down j", "one line down", navigation.make_scroll_handler(lambda _: 1)),
        Command(
            "page-up",
            "pageup ctrl+b",
            "a page up",
            navigation.make_scroll_handler(lambda page: -page),
        ),
        Command(
            "page-down",
            "pagedown ctrl+f",
            "a page down",
            navigation.make_scroll_handler(lambda page: page),
        ),
        Command(
            "first",
            "home g",
            "to the beginning",
            navigation.make_scroll_handler(lambda _: -SCROLL_TO_END_ROWS),
        ),
        Command(
            "last",
            "end G",
            "to the end, and follow logs",
            navigation.make_scroll_handler(lambda _: SCROLL_TO_END_ROWS),
        ),
    ),
}
"""All commands, as the help shows them."""

COMMANDS: Final = tuple(command for group in COMMAND_GROUPS.values() for command in group)


def key_display_name(key: str) -> str:
    """Return a key's display name."""
    return key if len(key) == 1 else _KEY_DISPLAY_NAMES.get(key, key.title())


def help_lines() -> list[TextLine]:
    """Return the lines of the help."""
    texts: list[TextLine] = []
    for title, commands in COMMAND_GROUPS.items():
        texts += (
            [TextLine(""), TextLine(title, tone=Tone.HEADING)]
            if texts
            else [TextLine(title, tone=Tone.HEADING)]
        )
        for command in commands:
            keys = " ".join(key_display_name(key) for key in command.keys.split()[:2])
            texts.append(TextLine(f"  {keys:<13} {command.name:<13} {command.description}"))
    texts += [
        TextLine(""),
        TextLine("Click to select, twice to open, on a heading to sort;"),
        TextLine("with Shift, the mouse selects text as usual in the terminal."),
    ]
    return texts
