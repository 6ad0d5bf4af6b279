"""The lists: which objects a page has, in which columns, and what they are sorted by."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from dray.cli.storage.core import shown_name
from dray.cli.ui.core.places import Kind, Place
from dray.cli.ui.core.spans import Tone
from dray.cli.ui.core.usage import Use
from dray.cli.views.jobs import JobsView
from dray.cli.views.tables import Table
from dray.cli.views.tasks import restarts_of, state_text
from dray.cli.views.text import CRASH_LOOP, age, bytes_text, counted, cpus, ports_text, word
from dray.images import short_digests
from dray.views import SlotState

if TYPE_CHECKING:
    from dray.cli.storage.core import PlacedImage, PlacedVolume
    from dray.cli.ui.core.cluster import Objects
    from dray.model import ProjectSpec
    from dray.views import Node, Service, SlotStateCount, Task

__all__ = [
    "ASKED",
    "COLUMNS",
    "Column",
    "Entry",
    "columns_of",
    "contents_table",
    "entries_of",
    "image_entries",
    "is_of",
    "is_well",
    "matches",
    "node_tone",
    "service_state",
    "slots_state",
    "state_tone",
    "task_tone",
    "volume_entries",
]

NAMES_MAX: Final = 3  # of nodes in one cell
_DIGITS: Final = re.compile(r"(\d{1,99})")  # Python refuses numbers of thousands of digits
_WORST: Final = (  # of a group's states the first one that occurs is the one to know
    *(SlotState.FAILED, SlotState.UNHEALTHY, SlotState.PENDING, SlotState.UNKNOWN),
    *(SlotState.STARTING, SlotState.STOPPING, SlotState.RUNNING, SlotState.COMPLETED),
)
_TONES: Final = {
    SlotState.RUNNING: Tone.GOOD,
    SlotState.COMPLETED: Tone.GOOD,
    SlotState.UNHEALTHY: Tone.BAD,
    SlotState.FAILED: Tone.BAD,
}
_ROLLOUTS: Final = {
    "RUNNING": ("updating", Tone.PASSING),
    "PAUSED": ("update paused", Tone.BAD),
    "ROLLING_BACK": ("rolling back", Tone.PASSING),
}


class Entry(NamedTuple):
    """A row: what identifies it, its name on this page, the object, and what that uses."""

    key: str
    name: str
    value: Any
    use: Use | None = None


def _plain_tone(_entry: Entry) -> Tone:
    return Tone.PLAIN


@dataclass(frozen=True, slots=True)
class Column:
    """A column of a list.

    Attributes:
        title: Its heading, in capitals.
        text: The cell of an entry; also takes the wall clock.
        order: What entries are sorted by.
        is_number: Right-aligned, sorted from the highest, and not looked at by filters.
        spare: Narrow terminals go without it, the highest first; 0: it always stays.
        tone: What the cell means.
    """

    title: str
    text: Callable[[Entry, float], str]
    order: Callable[[Entry], Any]
    is_number: bool = False
    spare: int = 0
    tone: Callable[[Entry], Tone] = _plain_tone


def natural(name: str) -> tuple[str | int, ...]:
    """Return what sorts names as people do: n2 before n10."""
    parts = _DIGITS.split(name)
    return tuple(int(part) if at % 2 else part for at, part in enumerate(parts))


def _text(title: str, text: Callable[[Any], str], spare: int = 0) -> Column:
    """Return a column of the value's own text."""
    return Column(
        title, lambda each, _: text(each.value), lambda each: natural(text(each.value)), spare=spare
    )


def _since(title: str, unix_s: Callable[[Any], float], spare: int = 0) -> Column:
    return Column(
        title,
        lambda each, now_s: age(unix_s(each.value), now_s),
        lambda each: -unix_s(each.value),
        is_number=True,
        spare=spare,
    )


def _name(title: str) -> Column:
    return Column(title, lambda each, _: each.name, lambda each: natural(each.name))


# --- states ---


def state_tone(state: SlotState) -> Tone:
    """Return what the state of a slot means."""
    return _TONES.get(state, Tone.PASSING)


def task_tone(task: Task) -> Tone:
    """Return what the state of a task means."""
    return Tone.BAD if task.is_crash_looping else state_tone(task.state)


def is_well(task: Task) -> bool:
    """Return whether nothing need be done about a task."""
    return task_tone(task) is Tone.GOOD


def slots_state(slots: Sequence[SlotStateCount]) -> tuple[str, Tone]:
    """Return the worst state of some slots, and how many are in it if others are well."""
    if looping := sum(count.crash_looping for count in slots):
        is_all = looping == sum(count.count for count in slots)
        return CRASH_LOOP if is_all else f"{looping} {CRASH_LOOP}", Tone.BAD
    counts = {each.state: each.count for each in slots if each.count}
    worst = next((state for state in _WORST if state in counts), None)
    if worst is None:
        return "nothing runs", Tone.DIM
    number = f"{counts[worst]} " if len(counts) > 1 and state_tone(worst) is not Tone.GOOD else ""
    return f"{number}{word(worst)}", state_tone(worst)


def service_state(service: Service) -> tuple[str, Tone]:
    """Return how a service is, in a few words: its update first, then its worst task."""
    rollout = service.rollout
    if rollout is not None and (found := _ROLLOUTS.get(rollout.state.name)) is not None:
        text, tone = found
        return f"{text} {rollout.updated}/{rollout.total}", tone
    if service.record.spec.mode.is_off and not service.slots:
        return "stopped", Tone.DIM
    return slots_state(service.slots)


def node_tone(node: Node) -> Tone:
    """Return what the condition of a node means."""
    if node.condition.name != "READY":
        return Tone.BAD
    return Tone.PASSING if node.faults or node.record.availability.name != "ACTIVE" else Tone.GOOD


def _node_state(node: Node) -> str:
    availability = word(node.record.availability)
    aside = () if availability == "active" else (availability,)
    return ", ".join((word(node.condition), *aside, *(word(each.kind) for each in node.faults)))


def _running(slots: Iterable[SlotStateCount]) -> int:
    well = (SlotState.RUNNING, SlotState.COMPLETED)
    return sum(each.count - each.crash_looping for each in slots if each.state in well)


def _restarts(slots: Iterable[SlotStateCount]) -> int:
    return sum(count.restarts for count in slots)


# --- columns ---


def _cpu(each: Entry, _now_s: float) -> str:
    return "" if each.use is None else f"{each.use[0] / 10:.1f} %"


def _memory(each: Entry, _now_s: float) -> str:
    return "" if each.use is None else bytes_text(each.use[1])


_USE: Final = (
    Column("CPU", _cpu, lambda each: -each.use[0] if each.use else 0, is_number=True, spare=3),
    Column(
        "MEMORY", _memory, lambda each: -each.use[1] if each.use else 0, is_number=True, spare=4
    ),
)


def _node_use(title: str, at: int, text: Callable[[int], str]) -> Column:
    """Return a column of what a node uses of what it has."""

    def shown(each: Entry, _now_s: float) -> str:
        info = each.value.info
        if each.use is None or info is None:
            return "unknown"
        whole = (info.capacity.cpu_millis, info.capacity.memory_bytes)[at]
        return f"{text(each.use[at])} of {text(whole)}"

    def order(each: Entry) -> int:
        return -each.use[at] if each.use else 0

    return Column(title, shown, order, is_number=True, spare=3 + at)


def _count(
    title: str, text: Callable[[Any], str], order: Callable[[Any], int], spare: int = 0
) -> Column:
    return Column(
        title,
        lambda each, _: text(each.value),
        lambda each: -order(each.value),
        is_number=True,
        spare=spare,
    )


_TASKS: Final = (
    Column("SLOT", lambda each, _: each.name, lambda each: each.value.slot),
    Column(
        "STATE",
        lambda each, _: state_text(each.value),
        lambda each: -1 if each.value.is_crash_looping else _WORST.index(each.value.state),
        tone=lambda each: task_tone(each.value),
    ),
    Column(
        "NODE", lambda each, _: each.value.node_name, lambda each: natural(each.value.node_name)
    ),
    *_USE,
    _since("SINCE", lambda task: task.observed.since_unix_s if task.observed else 0.0, spare=5),
    _count("RESTARTS", lambda task: str(restarts_of(task)), restarts_of, 7),
    _text("REV", lambda task: str(task.runs_revision or task.service_revision or ""), spare=7),
    _text("ADDRESS", lambda task: task.observed.address if task.observed else "", spare=8),
    _text("IMAGE", lambda task: short_digests(task.image), spare=9),
    _text("REASON", lambda task: task.reason, spare=6),
)
_SERVICES: Final = (
    _name("SERVICE"),
    Column(
        "STATE",
        lambda each, _: service_state(each.value)[0],
        lambda each: service_state(each.value)[0],
        tone=lambda each: service_state(each.value)[1],
    ),
    _count("RUNS", lambda it: f"{_running(it.slots)}/{it.desired}", lambda it: _running(it.slots)),
    *_USE,
    _count("RESTARTS", lambda it: str(_restarts(it.slots)), lambda it: _restarts(it.slots), 8),
    _count("REV", lambda it: str(it.record.revision), lambda it: it.record.revision, 6),
    _since("CHANGED", lambda service: service.record.created_unix_s, spare=8),
    _text("PORTS", lambda service: ports_text(service.record.spec.ports), spare=9),
    _text(
        "IMAGE", lambda it: short_digests(it.record.spec.task.container.image.reference), spare=7
    ),
)
_PROJECTS: Final = (
    _name("PROJECT"),
    Column(
        "STATE",
        lambda each, _: _project_state(each.value)[0],
        lambda each: _project_state(each.value)[0],
        tone=lambda each: _project_state(each.value)[1],
    ),
    _count(
        "RUNS",
        lambda it: f"{_running(it.slots)}/{sum(each.count for each in it.slots)}",
        lambda it: _running(it.slots),
    ),
    _count("SERVICES", lambda it: str(it.services), lambda it: it.services, 7),
    *_USE,
    _since("CHANGED", lambda project: project.updated_unix_s, spare=9),
    _text("PORTS", lambda project: ports_text(project.ports), spare=8),
)
_NODES: Final = (
    _name("NODE"),
    Column(
        "CONDITION",
        lambda each, _: _node_state(each.value),
        lambda each: _node_state(each.value),
        tone=lambda each: node_tone(each.value),
    ),
    _count("TASKS", lambda node: str(node.tasks), lambda node: node.tasks),
    _node_use("CPU", 0, cpus),
    _node_use("MEMORY", 1, bytes_text),
    _text("ROLE", lambda node: "manager" if node.record.is_manager else "worker", spare=7),
    _text("ADDRESS", lambda node: node.info.advertise_address if node.info else "", spare=8),
    _text("VERSION", lambda node: node.info.version if node.info else "", spare=9),
)


def _job(at: int, title: str) -> Column:
    """Return a column of what `dray jobs` lists."""

    def text(each: Entry, now_s: float) -> str:
        return JobsView((each.value,), now_s).table().rows[0][at]

    def order(each: Entry) -> Any:
        job = each.value
        if title == "NEXT":
            return job.next_unix_s or math.inf
        if title == "STARTED":
            return -max((run.started_unix_s for run in job.runs), default=0.0)
        return natural(text(each, 0.0))

    return Column(title, text, order, spare={"NOTE": 1, "TOOK": 2, "RUN": 3}.get(title, 0))


_JOBS: Final = tuple(_job(at, title) for at, title in enumerate(JobsView((), 0.0).table().columns))
_LEVELS: Final = {"WARNING": Tone.PASSING, "ERROR": Tone.BAD}
_EVENTS: Final = (
    _since("AGE", lambda event: event.unix_s),
    Column(
        "LEVEL",
        lambda each, _: word(each.value.level),
        lambda each: -each.value.level.value,
        spare=1,
        tone=lambda each: _LEVELS.get(each.value.level.name, Tone.PLAIN),
    ),
    _text("SUBJECT", lambda event: event.subject),
    Column(
        "WHAT",
        lambda each, _: each.value.message,
        lambda each: each.value.message,
        tone=lambda each: _LEVELS.get(each.value.level.name, Tone.PLAIN),
    ),
)
_IMAGES: Final = (
    _name("IMAGE"),
    _count(
        "SIZE", lambda it: bytes_text(it.image.size_bytes), lambda it: it.image.size_bytes, spare=1
    ),
    _since("BUILT", lambda it: it.image.created_unix_s, spare=3),
    _text("NODES", lambda it: _few(it.nodes), spare=2),
    _text("USED BY", lambda it: _users(it)),
)
_VOLUMES: Final = (
    _name("VOLUME"),
    _text("NODE", lambda it: it.node),
    _count(
        "SIZE",
        lambda it: "" if it.volume.size_bytes is None else bytes_text(it.volume.size_bytes),
        lambda it: it.volume.size_bytes or 0,
        spare=1,
    ),
    _since("AGE", lambda it: it.volume.created_unix_s, spare=2),
    _text("DRIVER", lambda it: it.volume.driver, spare=3),
    _text("USED BY", lambda it: ", ".join(it.volume.users)),
)
COLUMNS: Final[Mapping[Kind, tuple[Column, ...]]] = {
    Kind.PROJECTS: _PROJECTS,
    Kind.SERVICES: _SERVICES,
    Kind.JOBS: _JOBS,
    Kind.TASKS: _TASKS,
    Kind.USE: _TASKS,
    Kind.NODES: _NODES,
    Kind.EVENTS: _EVENTS,
    Kind.IMAGES: _IMAGES,
    Kind.VOLUMES: _VOLUMES,
}
"""The columns of the pages that list objects of the cluster."""
ASKED: Final = frozenset({Kind.EVENTS, Kind.JOBS, Kind.IMAGES, Kind.VOLUMES})
"""Those of which the cluster tells only while their page is open."""


def _few(names: Sequence[str]) -> str:
    """Return some names, or how many there are."""
    return ", ".join(names) if len(names) <= NAMES_MAX else str(len(names))


def _users(image: PlacedImage) -> str:
    """Return what uses an image: services, or containers that no service of now has."""
    if image.services or not image.containers:
        return ", ".join(image.services)
    return counted(image.containers, "container")


def _project_state(project: Any) -> tuple[str, Tone]:
    return ("being removed", Tone.PASSING) if project.is_removing else slots_state(project.slots)


def columns_of(table: Table) -> tuple[Column, ...]:
    """Return the columns of a table that a command would print; its rows are the values."""

    def column(at: int, title: str) -> Column:
        spare = table.optional.index(title) + 1 if title in table.optional else 0
        return Column(
            title,
            lambda each, _: each.value[at],
            lambda each: natural(each.value[at]),
            spare=spare and len(table.optional) + 1 - spare,
        )

    return tuple(column(at, title) for at, title in enumerate(table.columns))


def contents_table(projects: Iterable[ProjectSpec]) -> Table:
    """Return the secrets and configs of projects by name, and which services have them."""
    rows = []
    for spec in projects:
        containers = [(each.name, each.task.container) for each in spec.services]
        for kind, contents in (("secret", spec.secrets), ("config", spec.configs)):
            for each in contents:
                users = [
                    name
                    for name, container in containers
                    for mount in (container.secrets if kind == "secret" else container.configs)
                    if mount.source == each.key
                ]
                rows.append((f"{spec.name}/{each.key}", kind, ", ".join(dict.fromkeys(users))))
    return Table(("NAME", "KIND", "USED BY"), tuple(sorted(rows)))


# --- entries ---


def image_entries(images: Iterable[PlacedImage]) -> list[Entry]:
    """Return the rows of images."""
    return [Entry(f"{it.name} {it.image.image_id}", it.name, it) for it in images]


def volume_entries(volumes: Iterable[PlacedVolume]) -> list[Entry]:
    """Return the rows of volumes."""
    return [Entry(f"{it.node} {it.volume.name}", shown_name(it.volume), it) for it in volumes]


def entries_of(place: Place, objects: Objects, use: Mapping[str, Use]) -> list[Entry]:
    """Return what a page lists, in no order."""
    match place.kind:
        case Kind.PROJECTS:
            return [Entry(key, key, it, use.get(key)) for key, it in objects.projects.items()]
        case Kind.NODES:
            nodes = objects.nodes.items()
            return [Entry(key, it.record.name, it, use.get(key)) for key, it in nodes]
        case Kind.SERVICES:
            return [
                Entry(key, it.record.spec.name if place.project else key, it, use.get(key))
                for key, it in objects.services.items()
                if place.project in ("", it.record.project)
            ]
        case Kind.TASKS | Kind.USE:
            return [
                Entry(key, _slot_name(task, place), task, use.get(key))
                for key, task in objects.tasks.items()
                if is_of(task, place)
            ]
        case _:
            return []


def is_of(task: Task, place: Place) -> bool:
    """Return whether a task belongs to what a page is about."""
    return (
        place.project in ("", task.slot.project)
        and (not place.services or task.slot.service in place.services)
        and place.node in ("", task.node_name)
    )


def _slot_name(task: Task, place: Place) -> str:
    slot = task.slot
    name = f"{slot.service}.{slot.slot}"
    return name if place.project else f"{slot.project}/{name}"


def matches(text: str, wanted: str) -> bool:
    """Return whether a text has all of the words, in any case; a "!word" must not be in it."""
    text = text.lower()
    return all(
        part[1:] not in text if part[0] == "!" and len(part) > 1 else part in text
        for part in wanted.lower().split()
    )
