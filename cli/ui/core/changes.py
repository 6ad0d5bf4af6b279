"""What can be changed from the screen, and the words in which it asks first.

The words are made of what the cluster says that it would do (`dry_run`): whoever may not do it is
told so instead of being asked.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeAlias

from dray.cli.storage.core import shown_name
from dray.cli.ui.core.usage import service_key
from dray.cli.views.changes import change_lines
from dray.cli.views.storage import prune_lines
from dray.cli.views.text import bytes_text, counted, word
from dray.model import Availability, ServiceKey

if TYPE_CHECKING:
    from dray.cli.storage.core import PlacedVolume, Prune
    from dray.views import PlannedAction, Service, ServiceChange

__all__ = [
    "Change",
    "Question",
    "Remove",
    "RemoveImages",
    "RemoveVolumes",
    "Restart",
    "Revert",
    "RunJob",
    "Scale",
    "SetAvailability",
    "Start",
    "action_lines",
    "images_question",
    "node_question",
    "remove_question",
    "restart_question",
    "revert_question",
    "run_question",
    "scale_question",
    "start_question",
    "volumes_question",
]

ACTIONS_SHOWN_MAX = 8
NAMED_MAX = 3


@dataclass(frozen=True, slots=True)
class Scale:
    """Give services of one project another number of replicas."""

    project: str
    services: tuple[str, ...]
    replicas: int


@dataclass(frozen=True, slots=True)
class Restart:
    """Replace the tasks of services by new ones."""

    services: tuple[ServiceKey, ...]


@dataclass(frozen=True, slots=True)
class Revert:
    """Give a service the content of an older revision."""

    service: ServiceKey
    revision: int


@dataclass(frozen=True, slots=True)
class SetAvailability:
    """Drain, pause or activate nodes."""

    nodes: tuple[str, ...]
    wanted: Availability


@dataclass(frozen=True, slots=True)
class Start:
    """Give stopped services the replicas that they had before.

    Attributes:
        project: Their project.
        services: Their names.
        replicas: So many, service by service; empty: it has not been asked yet.
    """

    project: str
    services: tuple[str, ...]
    replicas: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class RunJob:
    """Run a job now."""

    service: ServiceKey


@dataclass(frozen=True, slots=True)
class Remove:
    """Remove services of a project, or all of it."""

    project: str
    services: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RemoveImages:
    """Remove images that nothing needs.

    Attributes:
        images: Only these, by the engines' ids; empty: all.
        prunes: What that is, node by node; empty: it has not been asked yet.
    """

    images: tuple[str, ...] = ()
    prunes: tuple[Prune, ...] = ()


@dataclass(frozen=True, slots=True)
class RemoveVolumes:
    """Remove volumes with their data."""

    volumes: tuple[PlacedVolume, ...]


Change: TypeAlias = (
    Scale
    | Restart
    | Revert
    | SetAvailability
    | Start
    | RunJob
    | Remove
    | RemoveImages
    | RemoveVolumes
)


@dataclass(frozen=True, slots=True)
class Question:
    """A change that is asked about, once.

    Attributes:
        change: What is done after a yes.
        title: What that is, in a few words.
        lines: What will happen.
        done: What is said afterwards.
    """

    change: Change
    title: str
    lines: tuple[str, ...]
    done: str


def action_lines(actions: Sequence[PlannedAction]) -> list[str]:
    """Return what the leader would do at once, a line a task."""
    lines = []
    for each in actions[:ACTIONS_SHOWN_MAX]:
        slot = f"{each.slot.project}/{each.slot.service}.{each.slot.slot}"
        match each.kind.name:
            case "CREATE":
                where = f"starts on {each.to_node}" if each.to_node else "waits for a node"
            case "MOVE":
                where = f"moves from {each.from_node} to {each.to_node or 'another node'}"
            case _:
                where = f"stops on {each.from_node}"
        lines.append(f"{slot} {where}")
    if len(actions) > ACTIONS_SHOWN_MAX:
        lines.append(f"and {len(actions) - ACTIONS_SHOWN_MAX} more")
    return lines


def _named(names: Sequence[str], noun: str) -> str:
    """Return names for a title, or how many there are: a long title would lose its end."""
    return ", ".join(names) if len(names) <= NAMED_MAX else counted(len(names), noun)


def scale_question(
    change: Scale, actions: Sequence[PlannedAction], services: Mapping[str, Service]
) -> Question:
    """Return the question before services are scaled; `services` are all that are known, by key."""
    keys = [service_key(change.project, name) for name in change.services]
    names = _named(keys, "service")
    replicas = counted(change.replicas, "replica")
    present = {services[key].record.spec.mode.replicas for key in keys if key in services}
    before = f"from {present.pop()} " if len(present) == 1 else ""
    own = [each for each in actions if service_key(each.slot.project, each.slot.service) in keys]
    lines = action_lines(own) or ["No task starts or stops."]
    return Question(
        change, f"Scale {names} {before}to {replicas}", tuple(lines), f"{names}: {replicas}"
    )


def restart_question(change: Restart, services: Mapping[str, Service]) -> Question:
    """Return the question before tasks are replaced; `services` are all that are known, by key."""
    names = [service_key(each.project, each.service) for each in change.services]
    lines = []
    for name in names[:ACTIONS_SHOWN_MAX]:
        if (service := services.get(name)) is None:
            continue
        count, at_once = service.desired, service.record.spec.update.parallelism
        how = f"{at_once} at a time" if 0 < at_once < count else "all at once"
        lines.append(f"{name}: {counted(count, 'task')}, replaced {how}")
    if len(names) > ACTIONS_SHOWN_MAX:
        lines.append(f"and {len(names) - ACTIONS_SHOWN_MAX} more")
    title = f"Restart {names[0] if len(names) == 1 else counted(len(names), 'service')}"
    return Question(change, title, tuple(lines), f"{title}: its new tasks are starting")


def revert_question(
    change: Revert, found: ServiceChange | None, *, is_proven: bool = True
) -> Question:
    """Return the question before a service is reverted; `found` is what would differ."""
    name = f"{change.service.project}/{change.service.service}"
    title = f"Revert {name} to revision {change.revision}"
    lines = ["What changes:"]
    if found is not None:
        lines += [line.strip() for line in change_lines(change.service.project, [found])[1:]]
        if any(each.replaces_tasks for each in found.changes):
            lines.append("Its tasks are replaced.")
    if len(lines) == 1:
        lines = ["It has this content already."]
    elif not is_proven:
        lines.insert(0, f"Warning: revision {change.revision} failed or never served.")
    return Question(change, title, tuple(lines), f"{name} has the content of {change.revision}")


def start_question(change: Start) -> Question:
    """Return the question before stopped services run again; `change` says with how many."""
    counts = [
        f"{service}: {counted(number, 'replica')}"
        for service, number in zip(change.services, change.replicas, strict=True)
    ]
    names = _named([service_key(change.project, name) for name in change.services], "service")
    return Question(change, f"Start {names}", tuple(counts[:ACTIONS_SHOWN_MAX]), f"{names} starts")


def run_question(change: RunJob) -> Question:
    """Return the question before a job runs."""
    name = f"{change.service.project}/{change.service.service}"
    return Question(
        change, f"Run {name} now", ("Its schedule stays as it is.",), f"{name} is running"
    )


def remove_question(change: Remove, services: Mapping[str, Service]) -> Question:
    """Return the question before services go; `services` are all that are known, by key."""
    own = [
        each
        for each in services.values()
        if each.record.project == change.project
        and (not change.services or each.record.spec.name in change.services)
    ]
    tasks = counted(sum(slot.count for each in own for slot in each.slots), "task")
    lines = [f"{counted(len(own), 'service')} with {tasks} {'go' if len(own) != 1 else 'goes'}."]
    lines.append("Volumes stay, with their data. The Compose file brings all of it back.")
    names = _named([service_key(change.project, name) for name in change.services], "service")
    what = names or f"project {change.project}"
    return Question(change, f"Remove {what}", tuple(lines), f"{what} is being removed")


def images_question(change: RemoveImages) -> Question:
    """Return the question before images are removed; `change` says which, node by node."""
    lines = [line.rstrip() for each in change.prunes for line in prune_lines(each)]
    if len(lines) > ACTIONS_SHOWN_MAX:
        lines = [*lines[: ACTIONS_SHOWN_MAX - 1], f"and {len(lines) - ACTIONS_SHOWN_MAX + 1} more"]
    size = sum(each.bytes_min for each in change.prunes)
    freed = f": at least {bytes_text(size)}" if size else ""
    names = {name for each in change.prunes for name in each.names}
    count = counted(len(names), "image") if names else "build caches"
    where = counted(len(change.prunes), "node")
    title = f"Remove {count} from {where}{freed}"
    return Question(change, title, tuple(lines), f"Removed {count} from {where}")


def volumes_question(change: RemoveVolumes) -> Question:
    """Return the question before volumes are removed."""
    lines = []
    for each in change.volumes[:ACTIONS_SHOWN_MAX]:
        size = each.volume.size_bytes
        known = f", {bytes_text(size)}" if size is not None else ""
        lines.append(f"{shown_name(each.volume)} on {each.node}{known}")
    if len(change.volumes) > ACTIONS_SHOWN_MAX:
        lines.append(f"and {len(change.volumes) - ACTIONS_SHOWN_MAX} more")
    lines.append("All their data is lost.")
    names = _named([shown_name(each.volume) for each in change.volumes], "volume")
    return Question(change, f"Remove {names}", tuple(lines), f"Removed {names}")


_MEANINGS = {
    Availability.DRAIN: ("Drain", "gets no new tasks, and its tasks move away"),
    Availability.PAUSE: ("Pause", "gets no new tasks; its tasks stay"),
    Availability.ACTIVE: ("Activate", "gets new tasks again"),
}


def node_question(
    change: SetAvailability, actions: Sequence[PlannedAction], stays: Sequence[str] = ()
) -> Question:
    """Return the question before nodes are drained, paused or activated.

    Args:
        change: What is wanted.
        actions: What the leader would do.
        stays: Of a drain: which tasks could not move, a sentence a node.
    """
    verb, meaning = _MEANINGS[change.wanted]
    names = _named(change.nodes, "node")
    lines = [f"{name} {meaning}." for name in change.nodes[:ACTIONS_SHOWN_MAX]]
    if len(change.nodes) > ACTIONS_SHOWN_MAX:
        lines.append(f"and {len(change.nodes) - ACTIONS_SHOWN_MAX} more")
    placed = [each for each in actions if each.from_node or each.to_node]
    lines += [*action_lines(placed), *stays]  # others have waited for a node before
    done = f"{names}: {word(change.wanted)}"
    return Question(change, f"{verb} {names}", tuple(lines), done)
