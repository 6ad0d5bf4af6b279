"""Defines the TUI's list pages: their rows, columns, sort orders and state colours."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from dray.cli.core.storage_pruning import ClusterImage, NodeVolume, volume_display_name
from dray.cli.dashboard.core.page_locations import PageKind, PageLocation
from dray.cli.dashboard.core.styled_text import Tone
from dray.cli.dashboard.core.usage import Usage
from dray.cli.views.jobs import JobsView
from dray.cli.views.problems import describe_failures
from dray.cli.views.tables import Table
from dray.cli.views.tasks import format_state_with_health, task_restart_count
from dray.cli.views.text import (
    describe_fault,
    format_age,
    format_condition,
    format_cpu_millis,
    format_reserved,
    is_connected,
    list_faults,
)
from dray.images import abbreviate_digests
from dray.units import format_size
from dray.views import SlotState
from dray.views.text import CRASH_LOOP_LABEL, enum_name, format_ports, pluralize

if TYPE_CHECKING:
    from dray.cli.dashboard.core.cluster_state import ClusterObjects
    from dray.model import ProjectSpec
    from dray.views import Node, Problem, Project, Service, SlotStateCount, Task


NODE_NAMES_SHOWN_MAX: Final = 3  # of nodes in one cell
_DIGITS_PATTERN: Final = re.compile(r"(\d{1,99})")  # Python refuses numbers of thousands of digits
_STATES_WORST_FIRST: Final = (  # a group shows the first of these that occurs
    *(SlotState.FAILED, SlotState.UNHEALTHY, SlotState.PENDING, SlotState.UNKNOWN),
    *(SlotState.STARTING, SlotState.STOPPING, SlotState.RUNNING, SlotState.COMPLETED),
)
_TONE_BY_SLOT_STATE: Final = {
    SlotState.RUNNING: Tone.GOOD,
    SlotState.COMPLETED: Tone.GOOD,
    SlotState.UNHEALTHY: Tone.BAD,
    SlotState.FAILED: Tone.BAD,
}
_LABEL_AND_TONE_BY_ROLLOUT_STATE: Final = {
    "RUNNING": ("updating", Tone.WARNING),
    "PAUSED": ("update paused", Tone.BAD),
    "ROLLING_BACK": ("rolling back", Tone.WARNING),
}


class ListRow(NamedTuple):
    """A list row: its key, its name on this page, the object, and its resource usage.

    Attributes:
        failure: The state of a project or service that has a problem, such as "db failing".
    """

    key: str
    name: str
    value: Any
    usage: Usage | None = None
    failure: str = ""


def _default_tone(_entry: ListRow) -> Tone:
    return Tone.PLAIN


@dataclass(frozen=True, slots=True)
class Column:
    """A column of a list.

    Attributes:
        title: Its heading, in capitals.
        format_cell: Returns an entry's cell; also takes the wall clock.
        sort_key: Returns an entry's sort key.
        is_number: Right-aligned, sorted descending, and ignored by filters.
        drop_priority: Narrow terminals drop columns with the highest value first; 0 is never
            dropped.
        cell_tone: Returns the cell's colour.
        is_wrapped: As the last column, it continues on further lines instead of being truncated.
        is_kept_if_nonzero: It is not dropped while it shows a count other than 0.
    """

    title: str
    format_cell: Callable[[ListRow, float], str]
    sort_key: Callable[[ListRow], Any]
    is_number: bool = False
    drop_priority: int = 0
    cell_tone: Callable[[ListRow], Tone] = _default_tone
    is_wrapped: bool = False
    is_kept_if_nonzero: bool = False


def natural_sort_key(name: str) -> tuple[str | int, ...]:
    """Return a key for natural sorting: n2 before n10."""
    parts = _DIGITS_PATTERN.split(name)
    return tuple(int(part) if at % 2 else part for at, part in enumerate(parts))


def _text_column(title: str, text: Callable[[Any], str], spare: int = 0) -> Column:
    """Return a column of the value's own text."""
    return Column(
        title,
        lambda entry, _: text(entry.value),
        lambda entry: natural_sort_key(text(entry.value)),
        drop_priority=spare,
    )


def _age_column(title: str, unix_s: Callable[[Any], float], spare: int = 0) -> Column:
    return Column(
        title,
        lambda entry, now_s: format_age(unix_s(entry.value), now_s),
        lambda entry: -unix_s(entry.value),
        is_number=True,
        drop_priority=spare,
    )


def _name_column(title: str) -> Column:
    return Column(title, lambda entry, _: entry.name, lambda entry: natural_sort_key(entry.name))


# --- states ---


def state_tone(state: SlotState) -> Tone:
    """Return the colour for a slot's state."""
    return _TONE_BY_SLOT_STATE.get(state, Tone.WARNING)


def task_tone(task: Task) -> Tone:
    """Return the colour for a task's state."""
    return Tone.BAD if task.is_crash_looping else state_tone(task.state)


def is_healthy(task: Task) -> bool:
    """Return whether nothing need be done about a task."""
    return task_tone(task) is Tone.GOOD


def summarize_slot_states(slots: Sequence[SlotStateCount]) -> tuple[str, Tone]:
    """Return the worst state of some slots, with its count if not all slots are in it."""
    if looping := sum(count.crash_looping for count in slots):
        is_all = looping == sum(count.count for count in slots)
        return CRASH_LOOP_LABEL if is_all else f"{looping} {CRASH_LOOP_LABEL}", Tone.BAD
    counts = {slot.state: slot.count for slot in slots if slot.count}
    worst = next((state for state in _STATES_WORST_FIRST if state in counts), None)
    if worst is None:
        return "nothing runs", Tone.DIM
    number = f"{counts[worst]} " if len(counts) > 1 and state_tone(worst) is not Tone.GOOD else ""
    return f"{number}{enum_name(worst)}", state_tone(worst)


def summarize_service_state(service: Service, failure: str = "") -> tuple[str, Tone]:
    """Return how a service is, in a few words; `failure` is that of `describe_failures`."""
    return _apply_failure(_summarize_replicas(service), failure)


def _summarize_replicas(service: Service) -> tuple[str, Tone]:
    """Return a service's update first, then its worst task."""
    rollout = service.rollout
    if (
        rollout is not None
        and (status := _LABEL_AND_TONE_BY_ROLLOUT_STATE.get(rollout.state.name)) is not None
    ):
        text, tone = status
        return f"{text} {rollout.updated}/{rollout.total}", tone
    if (
        service.record.spec.is_stopped
        and not service.record.spec.dray.schedule
        and not service.slots
    ):
        return "stopped", Tone.DIM
    if service.record.spec.dray.schedule and not service.slots:
        return "idle job", Tone.DIM
    return summarize_slot_states(service.slots)


def summarize_project_state(project: Project, failure: str = "") -> tuple[str, Tone]:
    """Return how a project is, in a few words; `failure` is that of `describe_failures`."""
    if project.is_removing:
        return "being removed", Tone.WARNING
    return _apply_failure(summarize_slot_states(project.slots), failure)


def _apply_failure(state: tuple[str, Tone], failure: str) -> tuple[str, Tone]:
    """Replace a state that suggests that nothing is wrong."""
    return (failure, Tone.BAD) if failure and state[1] in (Tone.GOOD, Tone.DIM) else state


def node_tone(node: Node) -> Tone:
    """Return the colour for a node's condition."""
    if node.condition.name != "READY":
        return Tone.BAD
    return (
        Tone.WARNING
        if list_faults(node) or node.record.availability.name != "ACTIVE"
        else Tone.GOOD
    )


def _format_node_state(node: Node) -> str:
    availability = enum_name(node.record.availability)
    aside = () if availability == "active" else (availability,)
    return ", ".join(
        (format_condition(node.condition), *aside, *map(describe_fault, list_faults(node)))
    )


def _running_count(slots: Iterable[SlotStateCount]) -> int:
    healthy = (SlotState.RUNNING, SlotState.COMPLETED)
    return sum(slot.count - slot.crash_looping for slot in slots if slot.state in healthy)


def _total_restarts(slots: Iterable[SlotStateCount]) -> int:
    return sum(count.restarts for count in slots)


# --- columns ---


def _format_cpu_cell(entry: ListRow, _now_s: float) -> str:
    return "" if entry.usage is None else f"{entry.usage[0] / 10:.1f} %"


def _format_memory_cell(entry: ListRow, _now_s: float) -> str:
    return "" if entry.usage is None else format_size(entry.usage[1])


_USAGE_COLUMNS: Final = (
    Column(
        "CPU",
        _format_cpu_cell,
        lambda entry: -entry.usage[0] if entry.usage else 0,
        is_number=True,
        drop_priority=3,
    ),
    Column(
        "MEMORY",
        _format_memory_cell,
        lambda entry: -entry.usage[1] if entry.usage else 0,
        is_number=True,
        drop_priority=4,
    ),
)


def _node_usage_column(title: str, at: int, text: Callable[[int], str]) -> Column:
    """Return a column of what a node uses of what it has."""

    def shown(entry: ListRow, _now_s: float) -> str:
        info = entry.value.info
        if entry.usage is None or info is None or not is_connected(entry.value):
            return "unknown"
        capacity = (info.capacity.cpu_millis, info.capacity.memory_bytes)[at]
        return f"{text(entry.usage[at])} of {text(capacity)}"

    def order(entry: ListRow) -> int:
        return -entry.usage[at] if entry.usage else 0

    return Column(title, shown, order, is_number=True, drop_priority=3 + at)


def _count_column(
    title: str, text: Callable[[Any], str], order: Callable[[Any], int], spare: int = 0
) -> Column:
    return Column(
        title,
        lambda entry, _: text(entry.value),
        lambda entry: -order(entry.value),
        is_number=True,
        drop_priority=spare,
    )


def _state_column(summarize: Callable[[Any, str], tuple[str, Tone]]) -> Column:
    def describe(entry: ListRow) -> tuple[str, Tone]:
        return summarize(entry.value, entry.failure)

    return Column(
        "STATE",
        lambda entry, _: describe(entry)[0],
        lambda entry: describe(entry)[0],
        cell_tone=lambda entry: describe(entry)[1],
    )


def _restarts_column(count: Callable[[Any], int], spare: int) -> Column:
    return replace(
        _count_column("RESTARTS", lambda item: str(count(item)), count, spare),
        cell_tone=lambda entry: Tone.WARNING if count(entry.value) else Tone.PLAIN,
        is_kept_if_nonzero=True,
    )


_TASK_COLUMNS: Final = (
    Column("REPLICA", lambda entry, _: entry.name, lambda entry: entry.value.slot),
    Column(
        "STATE",
        lambda entry, _: format_state_with_health(entry.value),
        lambda entry: (
            -1 if entry.value.is_crash_looping else _STATES_WORST_FIRST.index(entry.value.state)
        ),
        cell_tone=lambda entry: task_tone(entry.value),
    ),
    Column(
        "NODE",
        lambda entry, _: entry.value.node_name,
        lambda entry: natural_sort_key(entry.value.node_name),
    ),
    *_USAGE_COLUMNS,
    _age_column(
        "SINCE", lambda task: task.observed.since_unix_s if task.observed else 0.0, spare=5
    ),
    _restarts_column(task_restart_count, 7),
    _text_column(
        "REV", lambda task: str(task.runs_revision or task.service_revision or ""), spare=7
    ),
    _text_column("ADDRESS", lambda task: task.observed.address if task.observed else "", spare=8),
    _text_column("IMAGE", lambda task: abbreviate_digests(task.image), spare=9),
    _text_column("REASON", lambda task: task.reason, spare=6),
)
_SERVICE_COLUMNS: Final = (
    _name_column("SERVICE"),
    _state_column(summarize_service_state),
    _count_column(
        "READY",
        lambda item: f"{_running_count(item.slots)}/{item.desired}",
        lambda item: _running_count(item.slots),
    ),
    *_USAGE_COLUMNS,
    _restarts_column(lambda item: _total_restarts(item.slots), 8),
    _count_column(
        "REV", lambda item: str(item.record.revision), lambda item: item.record.revision, 6
    ),
    _age_column("CHANGED", lambda service: service.record.created_unix_s, spare=8),
    _text_column("PORTS", lambda service: format_ports(service.record.spec.ports), spare=9),
    _text_column(
        "IMAGE",
        lambda item: abbreviate_digests(item.record.spec.task.container.image.reference),
        spare=7,
    ),
)
_PROJECT_COLUMNS: Final = (
    _name_column("PROJECT"),
    _state_column(summarize_project_state),
    _count_column(
        "READY",
        lambda item: f"{_running_count(item.slots)}/{sum(slot.count for slot in item.slots)}",
        lambda item: _running_count(item.slots),
    ),
    _count_column("SERVICES", lambda item: str(item.services), lambda item: item.services, 7),
    *_USAGE_COLUMNS,
    _restarts_column(lambda item: _total_restarts(item.slots), 9),
    _age_column("CHANGED", lambda project: project.updated_unix_s, spare=9),
    _text_column("PORTS", lambda project: format_ports(project.ports), spare=8),
)
_NODE_COLUMNS: Final = (
    _name_column("NODE"),
    Column(
        "CONDITION",
        lambda entry, _: _format_node_state(entry.value),
        lambda entry: _format_node_state(entry.value),
        cell_tone=lambda entry: node_tone(entry.value),
    ),
    _count_column("TASKS", lambda node: str(node.tasks), lambda node: node.tasks),
    _node_usage_column("CPU", 0, format_cpu_millis),
    _node_usage_column("MEMORY", 1, format_size),
    _text_column("RESERVED", format_reserved, spare=6),
    _text_column("ROLE", lambda node: "manager" if node.record.is_manager else "worker", spare=7),
    _text_column("ADDRESS", lambda node: node.info.advertise_address if node.info else "", spare=8),
    _text_column("VERSION", lambda node: node.info.version if node.info else "", spare=9),
)


def _job_column(at: int, title: str) -> Column:
    """Return a column of what `dray jobs` lists."""

    def text(entry: ListRow, now_s: float) -> str:
        return JobsView((entry.value,), now_s).table().rows[0][at]

    def order(entry: ListRow) -> Any:
        job = entry.value
        if title == "NEXT":
            return job.next_unix_s or math.inf
        if title == "STARTED":
            return -max((run.started_unix_s for run in job.runs), default=0.0)
        return natural_sort_key(text(entry, 0.0))

    return Column(title, text, order, drop_priority={"NOTE": 1, "TOOK": 2, "RUN": 3}.get(title, 0))


_JOB_COLUMNS: Final = tuple(
    _job_column(at, title) for at, title in enumerate(JobsView((), 0.0).table().columns)
)
_TONE_BY_EVENT_LEVEL: Final = {"WARNING": Tone.WARNING, "ERROR": Tone.BAD}
_EVENT_COLUMNS: Final = (
    _age_column("AGE", lambda event: event.unix_s),
    Column(
        "LEVEL",
        lambda entry, _: enum_name(entry.value.level),
        lambda entry: -entry.value.level.value,
        drop_priority=1,
        cell_tone=lambda entry: _TONE_BY_EVENT_LEVEL.get(entry.value.level.name, Tone.PLAIN),
    ),
    _text_column("SUBJECT", lambda event: event.subject),
    Column(
        "WHAT",
        lambda entry, _: entry.value.message.removeprefix(f"{entry.value.subject} "),
        lambda entry: entry.value.message,
        cell_tone=lambda entry: _TONE_BY_EVENT_LEVEL.get(entry.value.level.name, Tone.PLAIN),
        is_wrapped=True,
    ),
)
WARNING_KIND: Final = "warning"


def _problem_tone(problem: Any) -> Tone:
    if problem.is_silenced or problem.caused_by:
        return Tone.DIM
    return Tone.WARNING if problem.kind == WARNING_KIND else Tone.BAD


_PROBLEM_COLUMNS: Final = (
    # By default the rows keep the order of the diagnosis, with consequences below their cause.
    replace(_age_column("FOR", lambda problem: problem.since_unix_s), sort_key=lambda _: 0),
    _text_column(
        "SUBJECT", lambda problem: f"↳ {problem.subject}" if problem.caused_by else problem.subject
    ),
    Column(
        "KIND",
        lambda entry, _: entry.value.kind,
        lambda entry: entry.value.kind,
        drop_priority=1,
        cell_tone=lambda entry: _problem_tone(entry.value),
    ),
    replace(
        _text_column("CAUSE", lambda problem: problem.cause or problem.message), is_wrapped=True
    ),
)
_IMAGE_COLUMNS: Final = (
    _name_column("IMAGE"),
    _count_column(
        "SIZE",
        lambda item: format_size(item.image.size_bytes),
        lambda item: item.image.size_bytes,
        spare=1,
    ),
    _age_column("BUILT", lambda item: item.image.created_unix_s, spare=3),
    _text_column("NODES", lambda item: _names_or_count(item.nodes), spare=2),
    _text_column("USED BY", lambda item: _format_image_users(item)),
)
_VOLUME_COLUMNS: Final = (
    _name_column("VOLUME"),
    _text_column("NODE", lambda item: item.node),
    _count_column(
        "SIZE",
        lambda item: "" if item.volume.size_bytes is None else format_size(item.volume.size_bytes),
        lambda item: item.volume.size_bytes or 0,
        spare=1,
    ),
    _age_column("AGE", lambda item: item.volume.created_unix_s, spare=2),
    _text_column("DRIVER", lambda item: item.volume.driver, spare=3),
    _text_column("USED BY", lambda item: ", ".join(item.volume.users)),
)
COLUMNS_BY_PAGE: Final[Mapping[PageKind, tuple[Column, ...]]] = {
    PageKind.PROJECTS: _PROJECT_COLUMNS,
    PageKind.SERVICES: _SERVICE_COLUMNS,
    PageKind.JOBS: _JOB_COLUMNS,
    PageKind.TASKS: _TASK_COLUMNS,
    PageKind.USE: _TASK_COLUMNS,
    PageKind.NODES: _NODE_COLUMNS,
    PageKind.EVENTS: _EVENT_COLUMNS,
    PageKind.PROBLEMS: _PROBLEM_COLUMNS,
    PageKind.IMAGES: _IMAGE_COLUMNS,
    PageKind.VOLUMES: _VOLUME_COLUMNS,
}
"""The columns of the pages that list objects of the cluster."""
ON_DEMAND_PAGES: Final = frozenset(
    {PageKind.EVENTS, PageKind.PROBLEMS, PageKind.JOBS, PageKind.IMAGES, PageKind.VOLUMES}
)
"""The pages whose rows are fetched only while they are open."""


def _names_or_count(names: Sequence[str]) -> str:
    """Return some names, or how many there are."""
    return ", ".join(names) if len(names) <= NODE_NAMES_SHOWN_MAX else str(len(names))


def _format_image_users(image: ClusterImage) -> str:
    """Return an image's users: its services, or else the number of its containers."""
    if image.services or not image.containers:
        return ", ".join(image.services)
    return pluralize(image.containers, "container")


def table_columns(table: Table) -> tuple[Column, ...]:
    """Return the columns of a table that a command would print; its rows are the values."""
    failing = {(table.rows[number], title) for number, title in table.failing_cells}

    def column(at: int, title: str) -> Column:
        spare = table.optional_columns.index(title) + 1 if title in table.optional_columns else 0
        return Column(
            title,
            lambda entry, _: entry.value[at],
            lambda entry: natural_sort_key(entry.value[at]),
            drop_priority=spare and len(table.optional_columns) + 1 - spare,
            cell_tone=lambda entry: Tone.BAD if (entry.value, title) in failing else Tone.PLAIN,
        )

    return tuple(column(at, title) for at, title in enumerate(table.columns))


def secrets_table(projects: Iterable[ProjectSpec]) -> Table:
    """Return the secrets and configs of projects by name, and which services have them."""
    rows = []
    for spec in projects:
        containers = [(service.name, service.task.container) for service in spec.services]
        for kind, contents in (("secret", spec.secrets), ("config", spec.configs)):
            for content in contents:
                users = [
                    name
                    for name, container in containers
                    for mount in (container.secrets if kind == "secret" else container.configs)
                    if mount.source == content.key
                ]
                rows.append((f"{spec.name}/{content.key}", kind, ", ".join(dict.fromkeys(users))))
    return Table(("NAME", "KIND", "USED BY"), tuple(sorted(rows)))


# --- entries ---


def image_entries(images: Iterable[ClusterImage]) -> list[ListRow]:
    """Return the rows of images."""
    return [
        ListRow(f"{placed.name} {placed.image.image_id}", placed.name, placed) for placed in images
    ]


def volume_entries(volumes: Iterable[NodeVolume]) -> list[ListRow]:
    """Return the rows of volumes."""
    return [
        ListRow(f"{placed.node} {placed.volume.name}", volume_display_name(placed.volume), placed)
        for placed in volumes
    ]


def page_entries(
    place: PageLocation,
    objects: ClusterObjects,
    use: Mapping[str, Usage],
    problems: Iterable[Problem] = (),
) -> list[ListRow]:
    """Return a page's entries, unsorted."""
    failures = describe_failures(problems)
    match place.kind:
        case PageKind.PROJECTS:
            return [
                ListRow(key, key, project, use.get(key), failures.get(key, ""))
                for key, project in objects.projects.items()
            ]
        case PageKind.NODES:
            nodes = objects.nodes.items()
            return [ListRow(key, node.record.name, node, use.get(key)) for key, node in nodes]
        case PageKind.SERVICES:
            return [
                ListRow(
                    key,
                    service.record.spec.name if place.project else key,
                    service,
                    use.get(key),
                    failures.get(key, ""),
                )
                for key, service in objects.services.items()
                if place.project in ("", service.record.project)
            ]
        case PageKind.TASKS | PageKind.USE:
            return [
                ListRow(key, _slot_name(task, place), task, use.get(key))
                for key, task in objects.tasks.items()
                if task_matches_page(task, place)
            ]
        case _:
            return []


def task_matches_page(task: Task, place: PageLocation) -> bool:
    """Return whether a task belongs to what a page is about."""
    return (
        place.project in ("", task.slot.project)
        and (not place.services or task.slot.service in place.services)
        and place.node in ("", task.node_name)
    )


def _slot_name(task: Task, place: PageLocation) -> str:
    slot = task.slot
    name = f"{slot.service}.{slot.slot}"
    return name if place.project else f"{slot.project}/{name}"


def matches_filter(text: str, wanted: str) -> bool:
    """Return whether a text has all of the words, in any case; a "!word" must not be in it."""
    text = text.lower()
    return all(
        part[1:] not in text if part[0] == "!" and len(part) > 1 else part in text
        for part in wanted.lower().split()
    )
