"""Decides which directories of servers are retired or live, and reports their problems."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from dray.cluster.problem_kinds import ProblemKind
from dray.model import Availability, LocalDirectory, NodeCondition, NodeRecord, VolumeSpec
from dray.names import NodeId
from dray.scheduler.features.volumes.core.lost_writes import find_return_problems
from dray.scheduler.planning.reconcile.data.copies import NodeObservations
from dray.scheduler.state.core.symptoms import Symptom, suggest
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.views import DirectoryAction, DirectoryCommand, HostPathReport, NextAction, Problem


def list_commands(
    snapshot: Snapshot, nodes: NodeObservations
) -> Iterator[tuple[NodeId, DirectoryCommand]]:
    """Yield what ready nodes must do so that their paths agree with the pins."""
    for node_id, report, pin in _list_reports(snapshot, nodes):
        action = _choose_action(nodes, node_id, report, pin)
        if action is not None and nodes[node_id].condition is NodeCondition.READY:
            volume = VolumeSpec(report.key, report.volume, local=LocalDirectory())
            yield node_id, DirectoryCommand(action, report.project, "", volume, report.path)
    # An earlier release stored the path only in the pin. The node learns it from the question.
    for pin in snapshot.volume_pins.values():
        if pin.host_path and _is_unknown_to_node(nodes, pin):
            project = snapshot.projects.get(pin.project)
            for volume in project.spec.volumes if project else ():
                if volume.name == pin.volume and volume.local is not None:
                    action, path = DirectoryAction.LOCATE, pin.host_path
                    yield pin.node_id, DirectoryCommand(action, pin.project, "", volume, path)


def is_path_kept_live(nodes: NodeObservations, pin: VolumePin) -> bool:
    """Return whether a volume's node keeps the data visible at the server's path."""
    node = nodes.get(pin.node_id)
    return node is not None and any(report.volume == pin.volume for report in node.host_paths)


def list_host_path_symptoms(snapshot: Snapshot, nodes: NodeObservations) -> Iterator[Symptom]:
    """Yield the paths that do not show their volume's current data, or have another problem.

    A project's retired paths on one node count as one problem, which one command ends. After a
    failover, that is the problem of the lost writes.
    """
    first_keys = find_return_problems(snapshot)
    for node_id, report, pin in _list_reports(snapshot, nodes):
        if pin is None or (node := snapshot.nodes.get(node_id)) is None:
            continue
        text = report.problem
        if pin.node_id != node_id and not report.is_retired:
            text = "is out of date, because its data is now on another node"
            text += f". It {report.problem}" if report.problem else ""
        elif text and report.is_retired and (kept := _list_diverged(nodes, node_id, report)):
            text += f". Writes that did not reach the other node are in volume {', '.join(kept)}"
        if not text:
            continue
        subject, message = f"{pin.project}/{report.key}", f"{report.path} on {node.name} {text}"
        state = "is retired" if report.is_retired else "differs from the volume"
        headline = f"volume {subject}: its path on {node.name} {state}"
        topic = f"host path on {node.name}"
        step, first = f"dray volume ls -p {pin.project}", None
        actions: tuple[NextAction, ...] = ()
        if pin.node_id != node_id:
            first = first_keys.setdefault((pin.project, node.name), (topic, subject))
            actions = _list_return_actions(pin.project, node)
            step = actions[0].command
        problem = Problem(ProblemKind.VOLUME, subject, pin.project, "", "", message, step)
        problem = replace(problem, headline=headline, cause=message, actions=actions)
        yield Symptom(topic, 0.0, problem, shown_below=None if first == (topic, subject) else first)


def _list_return_actions(project: str, node: NodeRecord) -> tuple[NextAction, ...]:
    move = suggest(f"dray volume move {project} {node.name}", "bring the project back")
    if node.availability is Availability.ACTIVE:
        return (move,)
    return (suggest(f"dray node activate {node.name}", f"when it is ready; then `{move.command}`"),)


def list_return_notes(snapshot: Snapshot, node: NodeRecord) -> list[str]:
    """Return the command for each project whose data has left a node's directories."""
    pins = snapshot.volume_pins.values()
    projects = {p.project for p in pins if p.left_node_id == node.node_id and not p.is_removed}
    return [
        f"{project} has its directories on {node.name}, but its data is elsewhere; to bring it "
        f"back: dray volume move {project} {node.name}"
        for project in sorted(projects & snapshot.projects.keys())
    ]


def list_frozen_mirror_symptoms(snapshot: Snapshot) -> Iterator[Symptom]:
    """Yield the read-only directories whose server has left the cluster."""
    frozen = {
        (record.project, directory.key): directory
        for record in snapshot.services.values()
        for mount in record.spec.task.container.mounts
        if (directory := mount.server_directory) and directory.node not in snapshot.node_names
    }
    for (project, key), directory in frozen.items():
        subject, step = f"{project}/{key}", f"dray up --overwrite {key}"
        message = (
            f"{directory.path} is on {directory.node}, which has left the cluster, so containers "
            "keep its last files. Copy the directory into a checkout, and deploy it from there"
        )
        problem = Problem(ProblemKind.VOLUME, subject, project, "", "", message, step)
        headline = f"directory {subject} is no longer updated"
        yield Symptom("mirror", 0.0, replace(problem, headline=headline, cause=message))


def _list_diverged(nodes: NodeObservations, node_id: NodeId, report: HostPathReport) -> list[str]:
    """Return the volumes in which a node has kept what was written after the last snapshot."""
    names = (f"{project}/{key}" for project, key in nodes[node_id].volume_keys.values())
    return sorted(n for n in names if n.startswith(f"{report.project}/{report.key}.diverged"))


def _list_reports(
    snapshot: Snapshot, nodes: NodeObservations
) -> Iterator[tuple[NodeId, HostPathReport, VolumePin | None]]:
    """Yield each reported path, with the pin of its volume unless that was deleted."""
    for node_id, node in nodes.items():
        for report in node.host_paths:
            pin = snapshot.volume_pins.get(VolumeKey(report.project, report.volume))
            yield node_id, report, None if pin is None or pin.is_removed else pin


def _choose_action(
    nodes: NodeObservations, node_id: NodeId, report: HostPathReport, pin: VolumePin | None
) -> DirectoryAction | None:
    if pin is None:
        has_copies = any(report.volume in node.volumes for node in nodes.values())
        return None if has_copies else DirectoryAction.RELEASE
    if pin.node_id != node_id:
        return None if report.is_retired else DirectoryAction.RETIRE
    if report.is_removed:  # a pin without the path is that of a new volume with the same name
        return None if pin.host_path else DirectoryAction.RELEASE
    has_returned = report.is_retired and report.volume in nodes[node_id].volumes
    return DirectoryAction.RESUME if has_returned else None


def _is_unknown_to_node(nodes: NodeObservations, pin: VolumePin) -> bool:
    node = nodes.get(pin.node_id)
    if node is None or node.condition is not NodeCondition.READY:
        return False
    return pin.volume in node.volumes and not pin.is_removed and not is_path_kept_live(nodes, pin)
