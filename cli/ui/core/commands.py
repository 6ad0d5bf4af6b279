"""Defines the TUI's commands with their keys and handlers, and generates the help from them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dray.cli.ui.core.acts import change, look
from dray.cli.ui.core.effects import Effect
from dray.cli.ui.core.pages import Text, TextPage
from dray.cli.ui.core.places import TABS, TEXTS, Kind, Place
from dray.cli.ui.core.spans import Tone
from dray.model import Availability

if TYPE_CHECKING:
    from dray.cli.ui.core.session import Session

__all__ = [
    "COMMANDS",
    "GROUPS",
    "Command",
    "found_by_name",
    "help_texts",
    "key_name",
    "works_on",
]

_DRAIN, _PAUSE, _ACTIVE = Availability.DRAIN, Availability.PAUSE, Availability.ACTIVE
_LIST_PAGES: Final = frozenset(Kind) - TEXTS - {Kind.GRAPHS}
_TASK_PAGES: Final = frozenset({Kind.TASKS, Kind.USE})
_SERVICE_PAGES: Final = _TASK_PAGES | {Kind.SERVICES, Kind.JOBS}
_SERVICE_CONTEXT_PAGES: Final = _SERVICE_PAGES | {Kind.EXPLAIN, Kind.LOGS, Kind.HISTORY, Kind.DIFF}
_OBJECT_PAGES: Final = _SERVICE_PAGES | {Kind.PROJECTS, Kind.NODES, Kind.EVENTS}
_EXPLAIN_FROM: Final = _SERVICE_CONTEXT_PAGES - {Kind.EXPLAIN}
_HISTORY_FROM: Final = _SERVICE_CONTEXT_PAGES - {Kind.HISTORY, Kind.DIFF}
_SCALE_FROM: Final = _SERVICE_PAGES - {Kind.JOBS}
_LOGS_FROM: Final = _SERVICE_CONTEXT_PAGES - {Kind.LOGS} | {Kind.PROJECTS}
_NODE_PAGES: Final = frozenset({Kind.NODES})
_LOG_PAGES: Final = frozenset({Kind.LOGS})
_STORAGE_PAGES: Final = frozenset({Kind.IMAGES, Kind.VOLUMES})
_VOLUME_PAGES: Final = frozenset({Kind.VOLUMES})
_MARKABLE_PAGES: Final = _OBJECT_PAGES - {Kind.EVENTS} | _STORAGE_PAGES
_REMOVE_FROM: Final = frozenset({Kind.PROJECTS, Kind.SERVICES}) | _STORAGE_PAGES
_OPEN_FROM: Final = _OBJECT_PAGES | {
    Kind.HISTORY,
    Kind.VALUES,
    Kind.IMAGES,
    Kind.VOLUMES,
    Kind.ROUTES,
}
FAR: Final = 1_000_000_000  # rows
OTHER_NAMES: Final = {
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
_KEY_NAMES: Final = {
    "enter": "Enter",
    "escape": "Esc",
    "up": "↑",
    "down": "↓",
    "left": "←",
    "right": "→",
    "pageup": "PgUp",
    "pagedown": "PgDn",
}


def _no_default(_session: Session) -> str:
    return ""


@dataclass(frozen=True, slots=True)
class Command:
    """A TUI command, run by a key or by its name after a colon.

    Attributes:
        name: Its name.
        keys: Its space-separated keys, as `Session.press` takes them.
        text: Its description in the help.
        act: The handler, which also gets the typed argument.
        kinds: The pages on which it is available.
        hint: Its label in the footer; empty to omit it there.
        asks: The prompt for its argument; empty if it takes none.
        begins: Returns the prompt's default text.
        is_live: It runs after every typed character.
    """

    name: str
    keys: str
    text: str
    act: Callable[[Session, str], Effect | None]
    kinds: frozenset[Kind] = frozenset(Kind)
    hint: str = ""
    asks: str = ""
    begins: Callable[[Session], str] = _no_default
    is_live: bool = False


def works_on(command: Command, kind: Kind) -> bool:
    """Return whether a page has a command."""
    return kind in command.kinds


def found_by_name(name: str) -> list[Command]:
    """Return the commands whose names start with a prefix; an exact match comes first."""
    name = OTHER_NAMES.get(name, name)
    matches = [command for command in COMMANDS if command.name.startswith(name)]
    return sorted(matches, key=lambda command: command.name != name)


def _show_help(session: Session, _: str) -> None:
    if session.page.place.kind is Kind.HELP:
        return
    session.go(Place(Kind.HELP))
    page = session.page
    assert isinstance(page, TextPage)
    page.add(help_texts())


GROUPS: Final[Mapping[str, tuple[Command, ...]]] = {
    "Look": (
        Command(
            "open", "enter right", "open what is selected", look.open_selected, _OPEN_FROM, "open"
        ),
        Command("back", "escape left", "clear marks and filter, then go back", look.back),
        Command(
            "filter",
            "/",
            "show what contains these words; !word: what does not",
            look.narrow,
            _LIST_PAGES | TEXTS,
            hint="filter",
            asks="filter",
            begins=look.wanted,
            is_live=True,
        ),
        Command(
            "logs",
            "l",
            "read the logs of the selected items",
            look.to(Kind.LOGS),
            _LOGS_FROM,
            "logs",
        ),
        Command(
            "shell",
            "s",
            "open a shell in the container",
            look.shell,
            _SERVICE_CONTEXT_PAGES,
            "shell",
        ),
        Command(
            "explain",
            "e",
            "explain why a service does not run as it should",
            look.to(Kind.EXPLAIN),
            _EXPLAIN_FROM,
            "explain",
        ),
        Command(
            "graphs",
            "u",
            "show graphs of the last hour",
            look.to(Kind.GRAPHS),
            _SERVICE_CONTEXT_PAGES | {Kind.PROJECTS, Kind.NODES},
        ),
        Command(
            "history",
            "h",
            "list the revisions of a service",
            look.to(Kind.HISTORY),
            _HISTORY_FROM,
            "history",
        ),
        Command(
            "its-events",
            "v",
            "list the events of what is selected",
            look.to(Kind.EVENTS),
            _MARKABLE_PAGES,
        ),
        Command(
            "secrets",
            "",
            "list the names of secrets and configs",
            look.contents,
        ),
        Command("copy", "c d", "list all values, and copy one; of a text: all of it", look.copy),
        Command("help", "?", "show this page", _show_help),
        Command("command", ":", "type a command's name; Tab completes it", look.typed, asks=":"),
        Command("quit", "q ctrl+c", "quit", look.leave),
    ),
    "Pages": (
        *(
            Command(kind.value, str(number % 10), f"show the {text}", look.root(kind))
            for number, (kind, text) in enumerate(TABS.items(), start=1)
        ),
        Command("next-page", "tab ]", "show the page to the right", look.beside(1)),
        Command("previous-page", "shift+tab [", "show the page to the left", look.beside(-1)),
    ),
    "Changes, after a confirmation": (
        Command(
            "scale",
            "S",
            "change the number of replicas",
            change.scale,
            _SCALE_FROM,
            "scale",
            asks="replicas",
            begins=change.replicas,
        ),
        Command(
            "restart",
            "R",
            "replace the tasks of services by new ones",
            change.restart,
            _SERVICE_PAGES | {Kind.PROJECTS},
            "restart",
        ),
        Command(
            "revert",
            "V",
            "return to the selected revision",
            change.revert,
            frozenset({Kind.HISTORY, Kind.DIFF}),
            "revert to the selected revision",
        ),
        Command("stop", "T", "stop the containers, and keep the service", change.stop, _SCALE_FROM),
        Command("start", "U", "start again what was stopped", change.start, _SCALE_FROM),
        Command("run-now", "T", "run a job now", change.run_now, frozenset({Kind.JOBS}), "run now"),
        Command(
            "remove",
            "X delete ctrl+d",
            "remove a project, services, images or volumes",
            change.remove,
            _REMOVE_FROM,
            "remove",
        ),
        Command(
            "prune",
            "P",
            "remove all unused images",
            change.prune,
            frozenset({Kind.IMAGES}),
            "remove unused",
        ),
        Command(
            "drain",
            "D",
            "drain nodes: move all their tasks away",
            change.availability(_DRAIN),
            _NODE_PAGES,
            "drain",
        ),
        Command(
            "pause",
            "P",
            "pause nodes: give them no new tasks",
            change.availability(_PAUSE),
            _NODE_PAGES,
            "pause",
        ),
        Command(
            "activate",
            "A",
            "activate nodes: give them tasks again",
            change.availability(_ACTIVE),
            _NODE_PAGES,
            "activate",
        ),
    ),
    "In the terminal itself": (
        Command(
            "move",
            "M",
            "move a volume to another node",
            change.move_volume,
            _VOLUME_PAGES,
            "move",
            "to node",
        ),
        Command(
            "backup",
            "B",
            "save a volume to a file",
            change.backup_volume,
            _VOLUME_PAGES,
            "backup",
            "file",
            change.volume_file,
        ),
        Command(
            "restore",
            "",
            "replace a volume's data by a backup",
            change.restore_volume,
            _VOLUME_PAGES,
            asks="file",
            begins=change.volume_file,
        ),
        Command(
            "copy-files",
            "F",
            "copy files out of a volume, or into it",
            change.copy_files,
            _VOLUME_PAGES,
            "copy files",
            "from, to",
            change.volume_copy,
        ),
        Command(
            "label",
            "L",
            "set a label of a node, or remove it: zone=a, zone-",
            change.label,
            _NODE_PAGES,
            asks="label",
        ),
        Command("dray", "!", "run any command: ps, exec shop/web env", change.dray, asks="dray"),
    ),
    "Lists": (
        Command(
            "mark",
            "space",
            "mark it; commands apply to all that is marked",
            look.mark,
            _MARKABLE_PAGES,
        ),
        Command(
            "mark-all",
            "a ctrl+a",
            "mark all that is listed, or none",
            look.mark_all,
            _MARKABLE_PAGES,
        ),
        Command(
            "sort",
            "",
            "sort by a column; again: in reverse",
            look.sort,
            _LIST_PAGES,
            asks="column",
        ),
        Command(
            "sort-left", "<", "sort by the column to the left", look.sort_beside(-1), _LIST_PAGES
        ),
        Command(
            "sort-right", ">", "sort by the column to the right", look.sort_beside(1), _LIST_PAGES
        ),
        Command("reverse", "o", "reverse the order", look.sort_beside(0), _LIST_PAGES),
    ),
    "Logs and other texts": (
        Command("find", "f", "search for a text", look.find, TEXTS, "find", "find", look.searched),
        Command("next", "n", "go to the next match", look.find_next(1), TEXTS),
        Command("previous", "N", "go to the previous match", look.find_next(-1), TEXTS),
        Command("wrap", "w", "wrap long lines, or cut them", look.fold, TEXTS, "wrap"),
        Command("times", "t", "show the time of each line", look.times, _LOG_PAGES, "times"),
        Command(
            "since",
            "i",
            "start at another time: 10m, 2026-01-31T15:04",
            look.since,
            _LOG_PAGES,
            "since",
            "since",
        ),
        Command(
            "save",
            "ctrl+s",
            "write the lines to a file",
            look.save,
            TEXTS,
            "save",
            "file",
            look.file_name,
        ),
    ),
    "Move": (
        Command("up", "up k", "one line up", look.move(lambda _: -1)),
        Command("down", "down j", "one line down", look.move(lambda _: 1)),
        Command("page-up", "pageup ctrl+b", "a page up", look.move(lambda page: -page)),
        Command("page-down", "pagedown ctrl+f", "a page down", look.move(lambda page: page)),
        Command("first", "home g", "to the beginning", look.move(lambda _: -FAR)),
        Command("last", "end G", "to the end, where logs go on", look.move(lambda _: FAR)),
    ),
}
"""All commands, as the help shows them."""

COMMANDS: Final = tuple(command for group in GROUPS.values() for command in group)


def key_name(key: str) -> str:
    """Return a key's display name."""
    return key if len(key) == 1 else _KEY_NAMES.get(key, key.title())


def help_texts() -> list[Text]:
    """Return the lines of the help."""
    texts: list[Text] = []
    for title, commands in GROUPS.items():
        texts += (
            [Text(""), Text(title, tone=Tone.HEADING)]
            if texts
            else [Text(title, tone=Tone.HEADING)]
        )
        for command in commands:
            keys = " ".join(key_name(key) for key in command.keys.split()[:2])
            texts.append(Text(f"  {keys:<14} {command.name:<12} {command.text}"))
    texts += [
        Text(""),
        Text("Click to select, twice to open, on a heading to sort;"),
        Text("with Shift, the mouse selects text as usual in the terminal."),
    ]
    return texts
