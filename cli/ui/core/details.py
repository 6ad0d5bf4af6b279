"""What is said of the selected entry: how it is, why, and what it uses."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from dray.cli.storage.core import PlacedImage, PlacedVolume
from dray.cli.ui.core.lists import (
    Entry,
    node_tone,
    service_state,
    slots_state,
    task_tone,
)
from dray.cli.ui.core.places import Kind
from dray.cli.ui.core.spans import Line, Span, Tone, wrapped
from dray.cli.ui.core.usage import graph
from dray.cli.views.jobs import job_lines, plain_job
from dray.cli.views.text import (
    age,
    bytes_text,
    counted,
    instant,
    ports_text,
    reserved_texts,
    task_state,
    word,
)
from dray.views import Job, Node, Project, Service, SlotState, Task

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dray.cli.ui.core.cluster import Objects
    from dray.cli.ui.core.usage import UseSamples
    from dray.model import Event

__all__ = ["details", "title_of", "values_of"]

GRAPH_MAX = 60  # columns: five minutes
_LABEL = 8  # columns
_NOW = 10


def title_of(entry: Entry, kind: Kind) -> str:
    """Return the heading of an entry's details."""
    match kind:
        case Kind.TASKS | Kind.USE:
            slot = entry.value.slot
            return f"{slot.project}/{slot.service}.{slot.slot}"
        case Kind.EVENTS:
            return str(entry.value.subject)
        case _:
            return entry.key if "/" in entry.key else entry.name


def details(
    entry: Entry,
    kind: Kind,
    objects: Objects,
    history: UseSamples,
    titles: Sequence[str],
    *,
    width: int,
    now_s: float,
) -> list[Line]:
    """Return the details of an entry in lines of at most so many columns.

    Args:
        entry: The entry.
        kind: Its page.
        objects: What the cluster has.
        history: What was used lately.
        titles: Headings of the page.
        width: Columns.
        now_s: The wall clock.
    """
    value: Any = entry.value
    match kind:
        case Kind.TASKS | Kind.USE:
            said = _task(value, now_s)
        case Kind.SERVICES:
            said = _service(value, now_s)
        case Kind.JOBS:
            said = [(line, Tone.PLAIN) for line in job_lines(value)]
        case Kind.PROJECTS:
            said = _project(value, objects)
        case Kind.NODES:
            said = _node(value, now_s)
        case Kind.EVENTS:
            said = _event(value)
        case Kind.IMAGES:
            said = _image(value, now_s)
        case Kind.VOLUMES:
            said = _volume(value, now_s)
        case Kind.ROUTES:
            named = list(zip(titles, value, strict=True))[1:]
            said = [
                (f"{title.lower()} {text}" if text else "", Tone.PLAIN) for title, text in named
            ]
        case _:
            _, before, after, tasks = value  # of a diff
            said = [(f"before: {before or '(not set)'}", Tone.PLAIN)]
            said += [(f"after: {after or '(not set)'}", Tone.PLAIN), (f"tasks {tasks}", Tone.DIM)]
    lines = [
        Line((Span(part, tone),)) for text, tone in said if text for part in wrapped(text, width)
    ]
    if entry.use is not None:
        lines[1:1] = _graphs(entry, history, width)
    return lines


def _graphs(entry: Entry, history: UseSamples, width: int) -> list[Line]:
    """Return what the entry used lately: CPU, and below it memory."""
    assert entry.use is not None
    info = getattr(entry.value, "info", None)  # of a node: a full bar is all that it has
    wholes = (info.capacity.cpu_millis, info.capacity.memory_bytes) if info else (0, 0)
    now = (f"{entry.use[0] / 10:.1f} %", bytes_text(entry.use[1]))
    columns = min(GRAPH_MAX, width - _LABEL - _NOW)
    lines = []
    for label, text, values, whole in zip(
        ("CPU", "memory"), now, history.of(entry.key), wholes, strict=True
    ):
        bars = graph(values, columns, whole)
        lines.append(
            Line(
                (
                    Span(f"{label:<{_LABEL}}", Tone.DIM),
                    Span(f"{text:<{_NOW}}"),
                    Span(bars, Tone.DIM),
                )
            )
        )
    return lines


_Said = list[tuple[str, Tone]]


def _task(task: Task, now_s: float) -> _Said:
    observed = task.observed
    head = task_state(task)
    if observed is not None and not task.is_crash_looping:
        since = age(observed.since_unix_s, now_s)
        head += f" for {since}" if since else ""
    if task.node_name:
        head += f" on {task.node_name}"
    elif task.state is SlotState.PENDING:
        head += ", on no node yet"
    if observed is not None and observed.attempt > 1:
        head += f", attempt {observed.attempt}"
    if observed is not None and observed.exit_code is not None:
        head += f", exit code {observed.exit_code}"
    tone = task_tone(task)
    facts = [f"image {task.image}" if task.image else ""]
    revision = task.runs_revision or task.service_revision
    facts.append(f"revision {revision}" if revision else "")
    facts.append(f"address {observed.address}" if observed and observed.address else "")
    facts.append(f"ports {ports_text(task.ports)}" if task.ports else "")
    return [
        (head, tone),
        (task.reason, Tone.PLAIN),
        (", ".join(filter(None, facts)), Tone.DIM),
    ]


def _service(service: Service, now_s: float) -> _Said:
    record, rollout = service.record, service.rollout
    state, tone = service_state(service)
    by = f" by {record.by}" if record.by else ""
    since = age(record.created_unix_s, now_s)
    changed = f", changed {since} ago{by}" if since else ""
    said = [(f"{state}; revision {record.revision}{changed}", tone)]
    if rollout is not None and rollout.message and rollout.state.name != "COMPLETED":
        said.append((rollout.message, Tone.PASSING))
    said += [(problem, Tone.PLAIN) for problem in service.problems]
    ports = f", ports {ports_text(record.spec.ports)}" if record.spec.ports else ""
    said.append((f"image {record.spec.task.container.image.reference}{ports}", Tone.DIM))
    return said


def _project(project: Project, objects: Objects) -> _Said:
    state, tone = slots_state(project.slots)
    said = [(f"{state}; {counted(project.services, 'service')}", tone)]
    for service in objects.services.values():
        if service.record.project == project.name:
            text, tone = service_state(service)
            if tone not in (Tone.GOOD, Tone.DIM):
                why = f": {service.problems[0]}" if service.problems else ""
                said.append((f"{service.record.spec.name} {text}{why}", tone))
    if project.ports:
        said.append((f"ports {ports_text(project.ports)}", Tone.DIM))
    return said


def _node(node: Node, now_s: float) -> _Said:
    record, info = node.record, node.info
    since = age(node.condition_since_unix_s, now_s)
    head = word(node.condition) + (f" for {since}" if since else "")
    if record.availability.name != "ACTIVE":
        head += f", {word(record.availability)}"
    said = [(head, node_tone(node)), (node.condition_reason, Tone.PLAIN)]
    said += [(f"{word(each.kind)}: {each.message}", Tone.PASSING) for each in node.faults]
    cpu, memory = reserved_texts(node.reserved, info.capacity if info else None)
    said.append((f"reserved: CPU {cpu}, memory {memory}", Tone.DIM))
    if info is not None:
        disk = node.usage.disk_bytes if node.usage else 0
        used = f", disk {bytes_text(disk)} used" if disk else ""
        said.append((f"{info.advertise_address}, Docker {info.engine_version}{used}", Tone.DIM))
    labels = ", ".join(f"{key}={value}" for key, value in record.labels)
    said.append((f"labels {labels}" if labels else "", Tone.DIM))
    return said


def _event(event: Event) -> _Said:
    by = f", by {event.by}" if event.by else ""
    fields = ", ".join(f"{key} {value}" for key, value in event.fields)
    return [
        (event.message, Tone.PLAIN),
        (f"{instant(event.unix_s)}{by}", Tone.DIM),
        (fields, Tone.DIM),
    ]


def _image(placed: PlacedImage, now_s: float) -> _Said:
    image = placed.image
    users = [*placed.services, *[counted(placed.containers, "container")] * bool(placed.containers)]
    use = f"used by {', '.join(users)}" if users else "no service or container uses it"
    built = age(image.created_unix_s, now_s)
    return [
        (use, Tone.PLAIN),
        (f"on {', '.join(placed.nodes)}", Tone.PLAIN),
        (f"{bytes_text(image.size_bytes)}, built {built} ago" if built else "", Tone.DIM),
        (image.image_id, Tone.DIM),
    ]


def _volume(placed: PlacedVolume, now_s: float) -> _Said:
    volume = placed.volume
    users = ", ".join(volume.users)
    made = age(volume.created_unix_s, now_s)
    return [
        (f"used by {users}" if users else "no container uses it", Tone.PLAIN),
        (f"on {placed.node}" + (f", made {made} ago" if made else ""), Tone.PLAIN),
        (f"Docker's name {volume.name}, driver {volume.driver}", Tone.DIM),
    ]


def values_of(entry: Entry) -> list[tuple[str, str]]:
    """Return all that is known of an object, name by name, for whoever copies one of them."""
    from dray.cli.views.lists import NodesView, ProjectsView
    from dray.cli.views.storage import ImagesView, VolumesView
    from dray.cli.views.tasks import TasksView
    from dray.views import StorageAnswer

    plain: dict[Any, Any]
    match entry.value:
        case Task() as task:
            plain = _first(TasksView([task], 0.0).plain())
            if task.observed is not None:
                plain["container"] = task.observed.container_id
                plain["image_digest"] = task.observed.image_digest
        case Node() as node:
            plain = _first(NodesView([node]).plain())
        case Service() as service:
            plain = _plain_service(service)
        case Job() as job:
            plain = dict(plain_job(job))
        case Project() as project:
            plain = _first(ProjectsView([project], 0.0).plain())
        case PlacedImage() as placed:
            storage = {placed.nodes[0]: StorageAnswer((placed.image,))}
            plain = _first(ImagesView(storage, 0.0).plain()) | {"node": ", ".join(placed.nodes)}
        case PlacedVolume() as volume:
            plain = _first(VolumesView([volume], 0.0).plain())
        case event:
            plain = {"subject": event.subject, "message": event.message}
            plain["time"] = instant(event.unix_s)
    return [(name, text) for name, text in _flat("", plain) if text]


def _plain_service(service: Service) -> dict[Any, Any]:
    record = service.record
    return {
        "project": record.project,
        "name": record.spec.name,
        "image": record.spec.task.container.image.reference,
        "revision": record.revision,
        "address": record.vip,
        "ports": ports_text(record.spec.ports),
        "changed": instant(record.created_unix_s),
        "by": record.by,
        "problems": "; ".join(service.problems),
    }


def _first(found: Any) -> dict[Any, Any]:
    return dict(found[0])


def _flat(prefix: str, value: Any) -> Sequence[tuple[str, str]]:
    """Return the leaves of plain values with the way to them."""
    if not isinstance(value, dict | list):
        return [(prefix, "" if value is None else str(value))]
    pairs = list(value.items() if isinstance(value, dict) else enumerate(value, start=1))
    return [leaf for key, each in pairs for leaf in _flat(f"{prefix} {key}".strip(), each)]
