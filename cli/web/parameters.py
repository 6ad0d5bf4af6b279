"""Parses the query parameters of the dashboard's pages, panels and actions."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from dray.cli.dashboard.core.changes import (
    ClusterChange,
    PromoteService,
    RestartServices,
    RevertService,
    RunJob,
    RunSync,
    ScaleServices,
    SetAvailability,
    SetSilence,
    StartServices,
    StopService,
)
from dray.cli.dashboard.core.graphs import DEFAULT_RANGE_S, TimeRange
from dray.cli.dashboard.core.page_locations import PageKind, PageLocation
from dray.cli.dashboard.core.shell_command import SHELL_COMMAND
from dray.cli.web.volume_actions import BackUpVolume, RestoreVolume, VolumeAction
from dray.errors import InvalidRequest, NotFound
from dray.model import Availability, ServiceKey
from dray.units import format_duration, parse_duration
from dray.views import ExecStart, Silence, TaskTarget, TerminalSize

TEXT_LENGTH_MAX: Final = 1_000  # characters
NUMBER_DIGITS_MAX: Final = 9
TIME_DIGITS_MAX: Final = 10
TERMINAL_CELLS_MAX: Final = 10_000  # columns or rows


@dataclass(frozen=True, slots=True)
class Selection:
    """What a page shows; an empty or zero field selects all. The names are those in the URL.

    Attributes:
        service: A service of the project.
        slot: A slot of the service.
        revision: A revision of the service.
        search: The filter of a list, or what log lines must contain.
        pattern: 1: `search` is a regular expression.
        at: The Unix time around which logs are read, with up to nine decimals.
        side: "before" or "after": only the log lines on that side of `at`.
        previous: 1: the logs of the previous containers.
        node: A node's name.
        volume: A volume of the project, as `dray volume ls` names it.
        route: The URL of a route of the service.
        last: The length of a time range that ends now, such as "24h".
        since: The start of a time range, in Unix seconds.
        until: The end of a time range, in Unix seconds.
    """

    project: str = ""
    service: str = ""
    slot: int = 0
    revision: int = 0
    search: str = ""
    pattern: int = 0
    at: str = ""
    side: str = ""
    previous: int = 0
    node: str = ""
    volume: str = ""
    route: str = ""
    last: str = ""
    since: int = 0
    until: int = 0

    @property
    def range_query(self) -> dict[str, str | int]:
        """The parameters that have chosen a time range; empty: none has."""
        query: dict[str, str | int] = {"last": self.last, "since": self.since, "until": self.until}
        return {name: value for name, value in query.items() if value}

    def get_range(self, now_s: float) -> TimeRange:
        """Return the chosen time range; without a start or a length, it is an hour long."""
        if self.since:
            return TimeRange(max(1, (self.until or now_s) - self.since), self.until)
        return TimeRange(parse_duration(self.last) if self.last else DEFAULT_RANGE_S, self.until)

    def locate(self, kind: PageKind) -> PageLocation:
        """Return the TUI's page of a kind with this subject."""
        services = (self.service,) if self.service else ()
        return PageLocation(
            kind, self.project, services, node=self.node, revision=self.revision, route=self.route
        )


def encode_range(time_range: TimeRange) -> dict[str, str | int]:
    """Return the parameters that choose a time range."""
    duration_s, until_s = map(round, time_range)
    if not until_s:
        return {"last": format_duration(duration_s)}
    return {"since": until_s - duration_s, "until": until_s}


def parse_selection(query: Mapping[str, str]) -> Selection:
    """Return the selection in a query.

    Raises:
        InvalidRequest: A value is too long, or not a number.
    """
    selection = Selection(
        project=_get_text(query, "project", ""),
        service=_get_text(query, "service", ""),
        slot=_get_number(query, "slot", "0"),
        revision=_get_number(query, "revision", "0"),
        search=_get_text(query, "search", ""),
        pattern=_get_number(query, "pattern", "0"),
        at=_get_text(query, "at", ""),
        side=_get_text(query, "side", ""),
        previous=_get_number(query, "previous", "0"),
        node=_get_text(query, "node", ""),
        volume=_get_text(query, "volume", ""),
        route=_get_text(query, "route", ""),
        last=_get_text(query, "last", ""),
        since=_get_number(query, "since", "0", TIME_DIGITS_MAX),
        until=_get_number(query, "until", "0", TIME_DIGITS_MAX),
    )
    is_empty = selection.last and parse_duration(selection.last) < 1
    if is_empty or 0 < selection.until <= selection.since:
        raise InvalidRequest("the end of a time range must be after its start")
    return selection


def parse_change(action: str, query: Mapping[str, str]) -> ClusterChange | VolumeAction:
    """Return the change that an action asks for. No subject or amount has a default.

    Raises:
        DrayError: There is no such action, or a parameter is missing or invalid.
    """
    match action:
        case "restart":
            return RestartServices((_get_service(query),))
        case "scale":
            key = _get_service(query)
            return ScaleServices(key.project, (key.service,), _get_number(query, "replicas"))
        case "revert":
            return RevertService(_get_service(query), _get_number(query, "revision"))
        case "promote":
            return PromoteService(_get_service(query), _get_number(query, "revision"))
        case "drain":
            return SetAvailability((_get_text(query, "node"),), Availability.DRAIN)
        case "activate":
            return SetAvailability((_get_text(query, "node"),), Availability.ACTIVE)
        case "stop":
            return StopService(_get_service(query))
        case "start":
            key = _get_service(query)
            return StartServices(key.project, (key.service,))
        case "run":
            return RunJob(_get_service(query))
        case "deploy":
            return RunSync(_get_text(query, "project"))
        case "silence":
            return _parse_silence(query)
        case "unsilence":
            return SetSilence(_get_scope(query), 0)
        case "backup":
            return BackUpVolume(_get_text(query, "project"), _get_text(query, "volume"))
        case "restore":
            project, volume = _get_text(query, "project"), _get_text(query, "volume")
            backup_id, node = _get_text(query, "backup"), _get_text(query, "node", "")
            return RestoreVolume(project, volume, backup_id, node)
        case _:
            raise NotFound("there is no such action")


def _parse_silence(query: Mapping[str, str]) -> SetSilence:
    if not (duration_s := _get_number(query, "seconds")):
        raise InvalidRequest("seconds must not be 0")
    return SetSilence(_get_scope(query), duration_s)


def _get_service(query: Mapping[str, str]) -> ServiceKey:
    return ServiceKey(_get_text(query, "project"), _get_text(query, "service"))


def parse_shell(query: Mapping[str, str]) -> ExecStart:
    """Return the shell that a query asks for; without a slot, in the lowest one that runs.

    Raises:
        InvalidRequest: A parameter is missing or invalid.
    """
    project, service = _get_text(query, "project"), _get_text(query, "service")
    return ExecStart(
        TaskTarget(None, project, service, _get_number(query, "slot", "0")),
        SHELL_COMMAND,
        environment=("TERM=xterm-256color",),
        tty=True,
        stdin=True,
        hang_up=True,
        size=parse_terminal_size(query.get("size", "80x24")),
    )


def parse_terminal_size(text: str) -> TerminalSize:
    """Return the size in a text such as "80x24".

    Raises:
        InvalidRequest: It is none, or out of range.
    """
    columns, _, rows = text.partition("x")
    cells = [_get_number({"size": part}, "size") for part in (columns, rows)]
    if not all(1 <= count <= TERMINAL_CELLS_MAX for count in cells):
        raise InvalidRequest(f"a terminal has 1 to {TERMINAL_CELLS_MAX} columns and rows")
    return TerminalSize(*cells)


def _get_scope(query: Mapping[str, str]) -> Silence:
    """Return what a silence covers; a missing name must not silence everything."""
    selection = parse_selection(query)
    if not (selection.project or selection.node or query.get("all") == "1"):
        raise InvalidRequest("project, node or all=1 is missing")
    return Silence(selection.project, selection.service, selection.node)


def _get_text(query: Mapping[str, str], name: str, default: str | None = None) -> str:
    text = query.get(name) or default
    if text is None:
        raise InvalidRequest(f"{name} is missing")
    if len(text) > TEXT_LENGTH_MAX:
        raise InvalidRequest(f"{name} is longer than {TEXT_LENGTH_MAX} characters")
    return text


def _get_number(
    query: Mapping[str, str],
    name: str,
    default: str | None = None,
    digits_max: int = NUMBER_DIGITS_MAX,
) -> int:
    text = _get_text(query, name, default)
    if not text.isdecimal() or len(text) > digits_max:
        raise InvalidRequest(f"{name} must be an integer of at most {digits_max} digits")
    return int(text)
