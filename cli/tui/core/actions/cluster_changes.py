"""Handles the TUI commands that change the cluster, directly or by running a dray command."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from dray.cli.core.storage_pruning import ClusterImage, NodeVolume
from dray.cli.dashboard.core.changes import (
    ClusterChange,
    RemoveImages,
    RemoveServices,
    RemoveVolumes,
    RestartServices,
    RevertService,
    RunJob,
    ScaleServices,
    SetAvailability,
    StartServices,
)
from dray.cli.dashboard.core.page_state import ListPage
from dray.cli.dashboard.core.usage import service_key
from dray.cli.tui.core.actions.selected_targets import selected_services
from dray.cli.tui.core.effects import Effect, PreviewChange, RunDrayCommand
from dray.model import Availability, ServiceKey
from dray.views import Project

if TYPE_CHECKING:
    from dray.cli.tui.core.state import SessionState


REPLICAS_MAX: Final = 1_000_000


def scale_selected_services(session: SessionState, text: str) -> Effect | None:
    """Ask for another number of replicas of the chosen services."""
    services = selected_services(session)
    if not text.isdecimal() or int(text) > REPLICAS_MAX:
        session.show_status(f"{text!r} is not a number of replicas", is_bad=True)
        return None
    if not services or len({service.project for service in services}) > 1:
        session.show_status("Mark services of one project only", is_bad=True)
        return None
    names = tuple(service.service for service in services)
    return PreviewChange(ScaleServices(services[0].project, names, int(text)))


def current_replicas_text(session: SessionState) -> str:
    """Return how many replicas the chosen service has."""
    services = selected_services(session)
    known = session.cluster.displayed.services
    matches = [known.get(service_key(service.project, service.service)) for service in services]
    numbers = {service.record.spec.mode.replicas for service in matches if service}
    return str(numbers.pop()) if len(numbers) == 1 else ""


def _make_services_handler(
    make: Callable[[str, tuple[str, ...]], ClusterChange],
) -> Callable[[SessionState, str], Effect | None]:
    """Return a handler that applies a change to the chosen services of one project."""

    def act(session: SessionState, _: str) -> Effect | None:
        services = selected_services(session)
        if not services or len({service.project for service in services}) > 1:
            session.show_status("Mark services of one project only", is_bad=True)
            return None
        return PreviewChange(
            make(services[0].project, tuple(service.service for service in services))
        )

    return act


stop_selected_services: Final = _make_services_handler(
    lambda project, services: ScaleServices(project, services, 0)
)
start_selected_services: Final = _make_services_handler(StartServices)


def restart_selected_services(session: SessionState, _: str) -> Effect | None:
    """Ask to replace the tasks of the chosen services."""
    services = selected_services(session)
    return PreviewChange(RestartServices(tuple(services))) if services else None


def revert_to_selected_revision(session: SessionState, _: str) -> Effect | None:
    """Ask to go back to the selected revision, or to the one whose changes are shown."""
    page, place = session.page, session.page.location
    selected = page.selected if isinstance(page, ListPage) else None
    revision = place.revision or (int(selected.key) if selected else 0)
    if not revision:
        return None
    return PreviewChange(RevertService(ServiceKey(place.project, place.service), revision))


def remove_selection(session: SessionState, _: str) -> Effect | None:
    """Remove what is chosen: a project, services, images or volumes."""
    page = session.page
    chosen = (
        [entry.value for entry in page.marked_or_selected] if isinstance(page, ListPage) else []
    )
    match chosen:
        case []:
            return None
        case [Project() as project]:
            return PreviewChange(RemoveServices(project.name))
        case [Project(), *_]:
            session.show_status("Select one project", is_bad=True)
            return None
        case [ClusterImage(), *_]:
            return PreviewChange(RemoveImages(tuple(placed.image.image_id for placed in chosen)))
        case [NodeVolume(), *_]:
            return PreviewChange(RemoveVolumes(tuple(chosen)))
        case _:
            return _make_services_handler(RemoveServices)(session, "")


def prune_unused_images(_session: SessionState, _: str) -> Effect:
    """Ask to remove all images that nothing needs."""
    return PreviewChange(RemoveImages())


def run_selected_job(session: SessionState, _: str) -> Effect | None:
    """Ask to run the selected job."""
    services = selected_services(session)
    if len(services) != 1:
        session.show_status("Select one job", is_bad=True)
        return None
    return PreviewChange(RunJob(services[0]))


def make_availability_handler(wanted: Availability) -> Callable[[SessionState, str], Effect | None]:
    """Return a handler that drains, pauses or activates the chosen nodes."""

    def act(session: SessionState, _: str) -> Effect | None:
        page = session.page
        chosen = page.marked_or_selected if isinstance(page, ListPage) else []
        return (
            PreviewChange(SetAvailability(tuple(entry.name for entry in chosen), wanted))
            if chosen
            else None
        )

    return act


def _make_volume_handler(
    words: Callable[[str, str], tuple[str, ...]],
) -> Callable[[SessionState, str], Effect | None]:
    """Return a handler that runs a `dray volume` action on the selected volume.

    Args:
        words: Builds the action and its arguments from the volume's name and the typed text.
    """

    def act(session: SessionState, text: str) -> Effect | None:
        page = session.page
        chosen = page.marked_or_selected if isinstance(page, ListPage) else []
        if len(chosen) != 1:
            session.show_status("Select one volume", is_bad=True)
            return None
        if not text:
            return None
        try:
            arguments = words(chosen[0].name, text)
        except ValueError as error:
            session.show_status(f"{text}: {error}", is_bad=True)
            return None
        return RunDrayCommand(("volume", *arguments, "--node", chosen[0].value.node))

    return act


move_volume: Final = _make_volume_handler(lambda name, node: ("move", name, node))
backup_volume: Final = _make_volume_handler(lambda name, file: ("backup", name, file))
restore_volume: Final = _make_volume_handler(lambda name, file: ("restore", file, name))
copy_volume_files: Final = _make_volume_handler(lambda _, text: ("cp", *shlex.split(text)))


def label_selected_node(session: SessionState, text: str) -> Effect | None:
    """Set or remove labels of the selected node."""
    page = session.page
    chosen = page.marked_or_selected if isinstance(page, ListPage) else []
    if len(chosen) != 1:
        session.show_status("Select one node", is_bad=True)
        return None
    return RunDrayCommand(("node", "label", chosen[0].name, *text.split())) if text else None


def default_backup_name(session: SessionState) -> str:
    """Return a name for a backup of the selected volume."""
    page = session.page
    selected = page.selected if isinstance(page, ListPage) else None
    return f"{selected.name.replace('/', '-')}.tar" if selected else ""


def default_copy_arguments(session: SessionState) -> str:
    """Return the default arguments for copying files out of the selected volume."""
    page = session.page
    selected = page.selected if isinstance(page, ListPage) else None
    return f"{selected.name}:/ ." if selected else ""


def run_dray_command(session: SessionState, text: str) -> Effect | None:
    """Run a command line of dray."""
    try:
        arguments = tuple(shlex.split(text))
    except ValueError as error:  # an unbalanced quotation mark
        session.show_status(f"{text}: {error}", is_bad=True)
        return None
    return RunDrayCommand(arguments) if arguments else None
