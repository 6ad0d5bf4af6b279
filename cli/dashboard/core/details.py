"""Builds the TUI's details pane for the selected row: state, reasons and resource usage."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from dray.cli.core.storage_pruning import ClusterImage, NodeVolume
from dray.cli.dashboard.core.list_pages import (
    ListRow,
    node_tone,
    summarize_project_state,
    summarize_service_state,
    task_tone,
)
from dray.cli.dashboard.core.page_locations import PageKind
from dray.cli.dashboard.core.styled_text import Line, Span, Tone, wrap_words
from dray.cli.dashboard.core.usage import UsageSamples, sparkline
from dray.cli.views.diagnosis import (
    complete_problem,
    describe_change,
    describe_headline,
    list_actions,
)
from dray.cli.views.jobs import job_lines, job_to_json
from dray.cli.views.problems import problem_to_json
from dray.cli.views.tables import get_whole
from dray.cli.views.tasks import TasksView
from dray.cli.views.text import (
    describe_fault,
    format_age,
    format_condition,
    format_reserved_cpu_and_memory,
    format_timestamp,
    list_faults,
    task_state_label,
)
from dray.model import Event
from dray.units import format_size
from dray.views import Job, Node, Problem, Project, Service, SlotState, StorageAnswer, Task
from dray.views.text import enum_name, format_action, format_ports, pluralize

if TYPE_CHECKING:
    from dray.cli.dashboard.core.cluster_state import ClusterObjects


GRAPH_WIDTH_MAX = 60  # columns: five minutes
_LABEL_WIDTH = 8
_VALUE_WIDTH = 10


def details_title(entry: ListRow, kind: PageKind) -> str:
    """Return the heading of an entry's details."""
    match kind:
        case PageKind.TASKS | PageKind.USE:
            slot = entry.value.slot
            return f"{slot.project}/{slot.service}.{slot.slot}"
        case PageKind.EVENTS | PageKind.PROBLEMS:
            return str(entry.value.subject)
        case _:
            return entry.key if "/" in entry.key else entry.name


def detail_lines(
    entry: ListRow,
    kind: PageKind,
    objects: ClusterObjects,
    history: UsageSamples,
    titles: Sequence[str],
    *,
    width: int,
    now_s: float,
) -> list[Line]:
    """Return the details of an entry as lines of at most `width` columns.

    Args:
        objects: What the cluster has.
        history: What was used lately.
        now_s: The wall clock.
    """
    value: Any = entry.value
    match kind:
        case PageKind.TASKS | PageKind.USE:
            texts = _describe_task(value, now_s)
        case PageKind.SERVICES:
            texts = _describe_service(value, entry.failure, now_s)
        case PageKind.JOBS:
            texts = [(line, Tone.PLAIN) for line in job_lines(value)]
        case PageKind.PROJECTS:
            texts = _describe_project(value, entry.failure, objects)
        case PageKind.NODES:
            texts = describe_node(value, now_s)
        case PageKind.EVENTS:
            texts = _describe_event(value)
        case PageKind.PROBLEMS:
            texts = _describe_problem(value, now_s)
        case PageKind.IMAGES:
            texts = _describe_image(value, now_s)
        case PageKind.VOLUMES:
            texts = _describe_volume(value, now_s)
        case PageKind.ROUTES:
            named = list(zip(titles, map(get_whole, value), strict=True))[1:]
            texts = [
                (f"{title.lower()} {text}" if text else "", Tone.PLAIN) for title, text in named
            ]
        case _:
            _, before, after, tasks = map(get_whole, value)  # of a diff
            texts = [(f"before: {before or '(not set)'}", Tone.PLAIN)]
            texts += [(f"after: {after or '(not set)'}", Tone.PLAIN), (f"tasks {tasks}", Tone.DIM)]
    lines = [
        Line((Span(part, tone),))
        for text, tone in texts
        if text
        for part in wrap_words(text, width)
    ]
    if entry.usage is not None:
        lines[1:1] = _usage_sparkline_lines(entry, history, width)
    return lines


def _usage_sparkline_lines(entry: ListRow, history: UsageSamples, width: int) -> list[Line]:
    """Return the entry's recent usage graphs: CPU, and below it memory."""
    assert entry.usage is not None
    info = getattr(entry.value, "info", None)  # for a node, a full bar is its capacity
    capacities = (info.capacity.cpu_millis, info.capacity.memory_bytes) if info else (0, 0)
    now = (f"{entry.usage[0] / 10:.1f} %", format_size(entry.usage[1]))
    columns = min(GRAPH_WIDTH_MAX, width - _LABEL_WIDTH - _VALUE_WIDTH)
    lines = []
    for label, text, values, capacity in zip(
        ("CPU", "memory"), now, history.cpu_and_memory_samples(entry.key), capacities, strict=True
    ):
        bars = sparkline(values, columns, capacity)
        lines.append(
            Line(
                (
                    Span(f"{label:<{_LABEL_WIDTH}}", Tone.DIM),
                    Span(f"{text:<{_VALUE_WIDTH}}"),
                    Span(bars, Tone.DIM),
                )
            )
        )
    return lines


_StyledLines = list[tuple[str, Tone]]


def _describe_task(task: Task, now_s: float) -> _StyledLines:
    observed = task.observed
    head = task_state_label(task)
    if observed is not None and not task.is_crash_looping:
        since = format_age(observed.since_unix_s, now_s)
        head += f" for {since}" if since else ""
    if task.node_name:
        head += f" on {task.node_name}"
    elif task.state is SlotState.PENDING:
        head += ", on no node yet"
    if observed is not None and observed.attempt > 1:
        head += f", attempt {observed.attempt}"
    if observed is not None and observed.exit_code is not None and "exit code" not in task.reason:
        head += f", exit code {observed.exit_code}"
    tone = task_tone(task)
    facts = [f"image {task.image}" if task.image else ""]
    revision = task.runs_revision or task.service_revision
    facts.append(f"revision {revision}" if revision else "")
    facts.append(f"address {observed.address}" if observed and observed.address else "")
    facts.append(f"ports {format_ports(task.ports)}" if task.ports else "")
    return [
        (head, tone),
        (task.reason, Tone.PLAIN),
        (", ".join(filter(None, facts)), Tone.DIM),
    ]


def _describe_service(service: Service, failure: str, now_s: float) -> _StyledLines:
    record, rollout = service.record, service.rollout
    state, tone = summarize_service_state(service, failure)
    by = f" by {record.by}" if record.by else ""
    since = format_age(record.created_unix_s, now_s)
    changed = f", changed {since} ago{by}" if since else ""
    texts = [(f"{state}; revision {record.revision}{changed}", tone)]
    if rollout is not None and rollout.message and rollout.state.name != "COMPLETED":
        texts.append((rollout.message, Tone.WARNING))
    texts += [(problem, Tone.PLAIN) for problem in service.problems]
    ports = f", ports {format_ports(record.spec.ports)}" if record.spec.ports else ""
    texts.append((f"image {record.spec.task.container.image.reference}{ports}", Tone.DIM))
    return texts


def _describe_project(project: Project, failure: str, objects: ClusterObjects) -> _StyledLines:
    state, tone = summarize_project_state(project, failure)
    texts = [(f"{state}; {pluralize(project.services, 'service')}", tone)]
    for service in objects.services.values():
        if service.record.project == project.name:
            text, tone = summarize_service_state(service)
            if tone not in (Tone.GOOD, Tone.DIM):
                reason = f": {service.problems[0]}" if service.problems else ""
                texts.append((f"{service.record.spec.name} {text}{reason}", tone))
    if project.ports:
        texts.append((f"ports {format_ports(project.ports)}", Tone.DIM))
    return texts


def describe_node(node: Node, now_s: float) -> _StyledLines:
    """Return a node's condition, then its faults and facts; some lines may be empty."""
    record, info = node.record, node.info
    since = format_age(node.condition_since_unix_s, now_s)
    head = format_condition(node.condition) + (f" for {since}" if since else "")
    if record.availability.name != "ACTIVE":
        head += f", {enum_name(record.availability)}"
    texts = [(head, node_tone(node)), (node.condition_reason, Tone.PLAIN)]
    texts += [
        (f"{describe_fault(name)}: {message}", Tone.WARNING)
        for name, message in list_faults(node).items()
    ]
    cpu, memory = format_reserved_cpu_and_memory(node.reserved, info.capacity if info else None)
    texts.append((f"reserved: CPU {cpu}, memory {memory}", Tone.DIM))
    if info is not None:
        disk = node.usage.disk_bytes if node.usage else 0
        used = f", disk {format_size(disk)} used" if disk else ""
        texts.append((f"{info.advertise_address}, Docker {info.engine_version}{used}", Tone.DIM))
    labels = ", ".join(f"{key}={value}" for key, value in record.labels)
    texts.append((f"labels {labels}" if labels else "", Tone.DIM))
    return texts


def _describe_event(event: Event) -> _StyledLines:
    by = f", by {event.by}" if event.by else ""
    fields = ", ".join(f"{key} {value}" for key, value in event.fields)
    return [
        (event.message, Tone.PLAIN),
        (f"{format_timestamp(event.unix_s)}{by}", Tone.DIM),
        (fields, Tone.DIM),
    ]


def _describe_problem(problem: Problem, now_s: float) -> _StyledLines:
    problem = complete_problem(problem)
    steps = map(format_action, list_actions(problem))
    change = describe_change(problem.change, now_s) if problem.change else ""
    return [
        (describe_headline(problem, now_s), Tone.BAD),
        (problem.cause, Tone.PLAIN),
        (problem.caused_by and f"follows from: {problem.caused_by}", Tone.STRONG),
        *(
            (f"{'or' if index else 'next'}: {step}", Tone.STRONG)
            for index, step in enumerate(steps)
        ),
        (change and f"changed: {change}", Tone.DIM),
    ]


def _describe_image(placed: ClusterImage, now_s: float) -> _StyledLines:
    image = placed.image
    users = [
        *placed.services,
        *[pluralize(placed.containers, "container")] * bool(placed.containers),
    ]
    use = f"used by {', '.join(users)}" if users else "no service or container uses it"
    built = format_age(image.created_unix_s, now_s)
    return [
        (use, Tone.PLAIN),
        (f"on {', '.join(placed.nodes)}", Tone.PLAIN),
        (f"{format_size(image.size_bytes)}, built {built} ago" if built else "", Tone.DIM),
        (image.image_id, Tone.DIM),
    ]


def _describe_volume(placed: NodeVolume, now_s: float) -> _StyledLines:
    volume = placed.volume
    users = ", ".join(volume.users)
    age = format_age(volume.created_unix_s, now_s)
    return [
        (f"used by {users}" if users else "no container uses it", Tone.PLAIN),
        (f"on {placed.node}" + (f", created {age} ago" if age else ""), Tone.PLAIN),
        (f"Docker's name {volume.name}, driver {volume.driver}", Tone.DIM),
    ]


def copyable_values(entry: ListRow) -> list[tuple[str, str]]:
    """Return an object's fields as name and value pairs, for the copy page."""
    from dray.cli.views.lists import NodesView, ProjectsView
    from dray.cli.views.storage import ImagesView, VolumesView

    fields: dict[Any, Any]
    match entry.value:
        case Task() as task:
            fields = _first_row(TasksView([task], 0.0).to_json())
            if task.observed is not None:
                fields["container"] = task.observed.container_id
                fields["image_digest"] = task.observed.image_digest
        case Node() as node:
            fields = _first_row(NodesView([node]).to_json())
        case Service() as service:
            fields = _service_to_json(service)
        case Job() as job:
            fields = dict(job_to_json(job))
        case Project() as project:
            fields = _first_row(ProjectsView([project], 0.0).to_json())
        case ClusterImage() as placed:
            storage = {placed.nodes[0]: StorageAnswer((placed.image,))}
            fields = _first_row(ImagesView(storage, 0.0).to_json()) | {
                "node": ", ".join(placed.nodes)
            }
        case NodeVolume() as volume:
            fields = _first_row(VolumesView([volume], 0.0).to_json())
        case Problem() as problem:
            fields = problem_to_json(problem)
        case event:
            fields = {"subject": event.subject, "message": event.message}
            fields["time"] = format_timestamp(event.unix_s)
    return [(name, text) for name, text in _flatten_fields("", fields) if text]


def _service_to_json(service: Service) -> dict[Any, Any]:
    record = service.record
    return {
        "project": record.project,
        "name": record.spec.name,
        "image": record.spec.task.container.image.reference,
        "revision": record.revision,
        "address": record.vip,
        "ports": format_ports(record.spec.ports),
        "changed": format_timestamp(record.created_unix_s),
        "by": record.by,
        "problems": "; ".join(service.problems),
    }


def _first_row(rows: Any) -> dict[Any, Any]:
    return dict(rows[0])


def _flatten_fields(prefix: str, value: Any) -> Sequence[tuple[str, str]]:
    """Flatten nested values into (path, value) pairs."""
    if not isinstance(value, dict | list):
        return [(prefix, "" if value is None else str(value))]
    pairs = list(value.items() if isinstance(value, dict) else enumerate(value, start=1))
    return [
        leaf for key, item in pairs for leaf in _flatten_fields(f"{prefix} {key}".strip(), item)
    ]
