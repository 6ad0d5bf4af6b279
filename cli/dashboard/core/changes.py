"""Defines the changes that the TUI and the dashboard can make, and the prompt for each.

A prompt is built from the cluster's dry run, so a user who lacks permission gets the error instead
of a prompt.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeAlias

from dray.cli.core.storage_pruning import NodePrunePlan, NodeVolume, volume_display_name
from dray.cli.dashboard.core.usage import service_key
from dray.cli.views.changes import is_replacement
from dray.cli.views.problems import format_scope
from dray.cli.views.storage import prune_lines
from dray.cli.views.tables import keep_whole
from dray.model import Availability, ServiceKey
from dray.units import format_size
from dray.views.text import RESTART_PATH, enum_name, format_difference, pluralize

if TYPE_CHECKING:
    from dray.views import PlannedAction, Service, ServiceChange, Silence


ACTIONS_SHOWN_MAX = 8
TITLE_NAMES_MAX = 3


@dataclass(frozen=True, slots=True)
class ScaleServices:
    """Give services of one project another number of replicas."""

    project: str
    services: tuple[str, ...]
    replicas: int


@dataclass(frozen=True, slots=True)
class RestartServices:
    """Replace the tasks of services by new ones."""

    services: tuple[ServiceKey, ...]


@dataclass(frozen=True, slots=True)
class RevertService:
    """Give a service the content of an older revision."""

    service: ServiceKey
    revision: int


@dataclass(frozen=True, slots=True)
class PromoteService:
    """Promote the canary or blue-green update to a revision, if that is still the newest."""

    service: ServiceKey
    revision: int


@dataclass(frozen=True, slots=True)
class SetAvailability:
    """Drain, pause or activate nodes."""

    nodes: tuple[str, ...]
    availability: Availability


@dataclass(frozen=True, slots=True)
class StopService:
    """Scale a service to zero, so that `dray start` undoes it; this suspends a job's schedule."""

    service: ServiceKey


@dataclass(frozen=True, slots=True)
class StartServices:
    """Give stopped services the replicas that they had before.

    Attributes:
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
class RunSync:
    """Make a project's sync deploy the newest commit of its branch now."""

    project: str


@dataclass(frozen=True, slots=True)
class SetSilence:
    """Keep the problems of a scope out of alerts; a duration of 0 ends that."""

    scope: Silence
    duration_s: int


@dataclass(frozen=True, slots=True)
class RemoveServices:
    """Remove services of a project, or all of it."""

    project: str
    services: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RemoveImages:
    """Remove images that nothing needs.

    Attributes:
        image_ids: Only these, by the engines' ids; empty: all.
        prune_plans: What that is, node by node; empty: it has not been asked yet.
    """

    image_ids: tuple[str, ...] = ()
    prune_plans: tuple[NodePrunePlan, ...] = ()


@dataclass(frozen=True, slots=True)
class RemoveVolumes:
    """Remove volumes with their data."""

    volumes: tuple[NodeVolume, ...]


ClusterChange: TypeAlias = (
    ScaleServices
    | RestartServices
    | RevertService
    | PromoteService
    | SetAvailability
    | StopService
    | StartServices
    | RunJob
    | RunSync
    | SetSilence
    | RemoveServices
    | RemoveImages
    | RemoveVolumes
)


@dataclass(frozen=True, slots=True)
class Confirmation:
    """The confirmation prompt for a change.

    Attributes:
        change: The change to apply after a yes.
        title: A short description of it.
        detail_lines: What will happen.
        success_message: The message to show afterwards.
    """

    change: ClusterChange
    title: str
    detail_lines: tuple[str, ...]
    success_message: str


def describe_planned_actions(actions: Sequence[PlannedAction]) -> list[str]:
    """Return a line for each task action that the leader would take immediately."""
    lines = []
    for action in actions[:ACTIONS_SHOWN_MAX]:
        slot = f"{action.slot.project}/{action.slot.service}.{action.slot.slot}"
        match action.kind.name:
            case "CREATE":
                where = f"starts on {action.to_node}" if action.to_node else "waits for a node"
            case "MOVE" if is_replacement(action):
                where = f"on {action.from_node} is replaced"
            case "MOVE" if action.to_node:
                where = f"moves from {action.from_node} to {action.to_node}"
            case "MOVE":
                where = f"leaves {action.from_node} when another node can take it"
            case _:
                where = f"stops on {action.from_node}"
        lines.append(f"{slot} {where}")
    if len(actions) > ACTIONS_SHOWN_MAX:
        lines.append(f"and {len(actions) - ACTIONS_SHOWN_MAX} more")
    return lines


def _names_or_count(names: Sequence[str], noun: str) -> str:
    """Return names for a title, or how many there are: a long title would lose its end."""
    return ", ".join(names) if len(names) <= TITLE_NAMES_MAX else pluralize(len(names), noun)


def scale_confirmation(
    change: ScaleServices, actions: Sequence[PlannedAction], services: Mapping[str, Service]
) -> Confirmation:
    """Return the confirmation for scaling; `services` are all known ones, by key."""
    keys = [service_key(change.project, name) for name in change.services]
    names = _names_or_count(keys, "service")
    replicas = pluralize(change.replicas, "replica")
    present = {services[key].record.spec.mode.replicas for key in keys if key in services}
    before = f"from {present.pop()} " if len(present) == 1 else ""
    relevant = [
        action
        for action in actions
        if service_key(action.slot.project, action.slot.service) in keys
    ]
    lines = describe_planned_actions(relevant) or ["No task starts or stops."]
    return Confirmation(
        change, f"Scale {names} {before}to {replicas}", tuple(lines), f"{names}: {replicas}"
    )


def restart_confirmation(change: RestartServices, services: Mapping[str, Service]) -> Confirmation:
    """Return the confirmation for a restart; `services` are all known ones, by key."""
    names = [service_key(service.project, service.service) for service in change.services]
    lines = []
    for name in names[:ACTIONS_SHOWN_MAX]:
        if (service := services.get(name)) is None:
            continue
        count, at_once = service.desired, service.record.spec.update.parallelism
        how = f"{at_once} at a time" if 0 < at_once < count else "all at once"
        verb = "restarted" if service.record.spec.keeps_containers else "replaced"
        lines.append(f"{name}: {pluralize(count, 'task')}, {verb} {how}")
    if len(names) > ACTIONS_SHOWN_MAX:
        lines.append(f"and {len(names) - ACTIONS_SHOWN_MAX} more")
    title = f"Restart {names[0] if len(names) == 1 else pluralize(len(names), 'service')}"
    return Confirmation(change, title, tuple(lines), f"{title}: its tasks restart")


def revert_confirmation(
    change: RevertService, found: ServiceChange | None, *, is_proven: bool = True
) -> Confirmation:
    """Return the confirmation for reverting a service; `found` has the differences."""
    name = f"{change.service.project}/{change.service.service}"
    title = f"Revert {name} to revision {change.revision}"
    lines = ["What changes:"]
    if found is not None:
        lines += [
            keep_whole(format_difference(item), format_difference(item, is_whole=True))
            for item in found.changes
            if item.path != RESTART_PATH
        ]
        if any(change.replaces_tasks for change in found.changes):
            lines.append("Its tasks are replaced.")
    if len(lines) == 1:
        lines = ["It has this content already."]
    elif not is_proven:
        lines.insert(0, f"Warning: revision {change.revision} failed or never served.")
    return Confirmation(change, title, tuple(lines), f"{name} has the content of {change.revision}")


def promote_confirmation(change: PromoteService) -> Confirmation:
    """Return the confirmation for promoting a canary or blue-green update."""
    name = f"{change.service.project}/{change.service.service}"
    return Confirmation(
        change,
        f"Promote revision {change.revision} of {name}",
        ("The remaining steps are skipped, and the new revision gets all traffic.",),
        f"{name} switches to revision {change.revision}",
    )


def stop_confirmation(
    change: StopService, actions: Sequence[PlannedAction], services: Mapping[str, Service]
) -> Confirmation:
    """Return the confirmation for stopping a service; `services` are all known ones, by key."""
    name = service_key(change.service.project, change.service.service)
    lines = describe_planned_actions(
        [action for action in actions if action.slot.service_key == change.service]
    )
    if name in services and services[name].record.spec.dray.schedule:
        lines.append("Its schedule is suspended. A run in progress continues.")
    elif name in services and not services[name].record.spec.keeps_containers:
        lines.append("It starts again in new containers; only files in volumes are kept.")
    return Confirmation(change, f"Stop {name}", tuple(lines), f"{name} stops")


def start_confirmation(change: StartServices) -> Confirmation:
    """Return the confirmation for starting stopped services."""
    counts = [
        f"{service}: {pluralize(number, 'replica')}"
        for service, number in zip(change.services, change.replicas, strict=True)
    ]
    names = _names_or_count(
        [service_key(change.project, name) for name in change.services], "service"
    )
    return Confirmation(
        change, f"Start {names}", tuple(counts[:ACTIONS_SHOWN_MAX]), f"{names} starts"
    )


def run_job_confirmation(change: RunJob) -> Confirmation:
    """Return the confirmation for running a job."""
    name = f"{change.service.project}/{change.service.service}"
    return Confirmation(
        change, f"Run {name} now", ("Its schedule stays as it is.",), f"{name} is running"
    )


def run_sync_confirmation(change: RunSync) -> Confirmation:
    """Return the confirmation for running a sync."""
    lines = (
        "The newest commit of its branch is built and deployed, unless it runs already.",
        "A failed build is retried; a commit that was rolled back is not.",
    )
    return Confirmation(change, f"Deploy {change.project} now", lines, "the sync is running")


def silence_confirmation(change: SetSilence) -> Confirmation:
    """Return the confirmation for starting or ending a silence."""
    scope = format_scope(change.scope)
    if not change.duration_s:
        lines = ("Alerts are sent again, unless another silence covers them.",)
        return Confirmation(change, f"Unsilence {scope}", lines, f"{scope}: no longer silenced")
    what = f"any problem of {scope}" if change.scope.project or change.scope.node else "anything"
    lines = (f"No alert is sent about {what}, including new problems. They are still listed.",)
    return Confirmation(change, f"Silence {scope}", lines, f"{scope}: silenced")


def remove_services_confirmation(
    change: RemoveServices, services: Mapping[str, Service]
) -> Confirmation:
    """Return the confirmation for removing services; `services` are all known ones, by key."""
    removed = [
        service
        for service in services.values()
        if service.record.project == change.project
        and (not change.services or service.record.spec.name in change.services)
    ]
    tasks = pluralize(sum(slot.count for service in removed for slot in service.slots), "task")
    verb = "is removed" if len(removed) == 1 else "are removed"
    lines = [f"{pluralize(len(removed), 'service')} with {tasks} {verb}."]
    lines.append("Volumes stay, with their data. The Compose file brings all of it back.")
    names = _names_or_count(
        [service_key(change.project, name) for name in change.services], "service"
    )
    what = names or f"project {change.project}"
    return Confirmation(change, f"Remove {what}", tuple(lines), f"{what} is being removed")


def remove_images_confirmation(change: RemoveImages) -> Confirmation:
    """Return the confirmation for removing images."""
    lines = [line.rstrip() for prune in change.prune_plans for line in prune_lines(prune)]
    if len(lines) > ACTIONS_SHOWN_MAX:
        lines = [*lines[: ACTIONS_SHOWN_MAX - 1], f"and {len(lines) - ACTIONS_SHOWN_MAX + 1} more"]
    size = sum(prune.freed_bytes_min for prune in change.prune_plans)
    freed = f": at least {format_size(size)}" if size else ""
    names = {name for prune in change.prune_plans for name in prune.image_references}
    count = pluralize(len(names), "image") if names else "build caches"
    where = pluralize(len(change.prune_plans), "node")
    title = f"Remove {count} from {where}{freed}"
    return Confirmation(change, title, tuple(lines), f"Removed {count} from {where}")


def remove_volumes_confirmation(change: RemoveVolumes) -> Confirmation:
    """Return the confirmation for removing volumes."""
    lines = []
    for volume in change.volumes[:ACTIONS_SHOWN_MAX]:
        size = volume.volume.size_bytes
        size_text = f", {format_size(size)}" if size is not None else ""
        lines.append(f"{volume_display_name(volume.volume)} on {volume.node}{size_text}")
    if len(change.volumes) > ACTIONS_SHOWN_MAX:
        lines.append(f"and {len(change.volumes) - ACTIONS_SHOWN_MAX} more")
    lines.append("All their data is lost.")
    names = _names_or_count(
        [volume_display_name(volume.volume) for volume in change.volumes], "volume"
    )
    return Confirmation(change, f"Remove {names}", tuple(lines), f"Removed {names}")


_VERB_AND_EFFECT_BY_AVAILABILITY = {
    Availability.DRAIN: ("Drain", "gets no new tasks, and its tasks move away"),
    Availability.PAUSE: ("Pause", "gets no new tasks; its tasks stay"),
    Availability.ACTIVE: ("Activate", "gets new tasks again"),
}


def availability_confirmation(
    change: SetAvailability, actions: Sequence[PlannedAction], stays: Sequence[str] = ()
) -> Confirmation:
    """Return the confirmation for draining, pausing or activating nodes.

    Args:
        stays: Of a drain: which tasks could not move, and what the others would lose.
    """
    verb, meaning = _VERB_AND_EFFECT_BY_AVAILABILITY[change.availability]
    names = _names_or_count(change.nodes, "node")
    lines = [f"{name} {meaning}." for name in change.nodes[:ACTIONS_SHOWN_MAX]]
    if len(change.nodes) > ACTIONS_SHOWN_MAX:
        lines.append(f"and {len(change.nodes) - ACTIONS_SHOWN_MAX} more")
    placed = [action for action in actions if action.from_node or action.to_node]
    lines += [*describe_planned_actions(placed), *stays]  # others have waited for a node before
    done = f"{names}: {enum_name(change.availability)}"
    return Confirmation(change, f"{verb} {names}", tuple(lines), done)
