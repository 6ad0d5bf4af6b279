"""Finds what is wrong with volumes: their backups, replicas, operations and writers."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Final

from dray.cluster.problem_kinds import ProblemKind
from dray.compose.project.extensions.schedule import expand_shorthand
from dray.errors import DrayError
from dray.model import ONLY_BY_HAND
from dray.names import NodeId
from dray.scheduler.features.volumes.core.backups.damage import describe_damage, has_damage
from dray.scheduler.features.volumes.core.backups.history import date_failure, is_overdue
from dray.scheduler.features.volumes.core.backups.status import (
    describe_protected_volumes,
    find_status,
)
from dray.scheduler.features.volumes.core.backups.volumes import PolicyVolume, list_policy_volumes
from dray.scheduler.features.volumes.core.leases import lacks_third_node
from dray.scheduler.features.volumes.core.operations import Kind, Step, describe, name_kind
from dray.scheduler.planning.jobs.schedule import Schedule
from dray.scheduler.planning.reconcile.data.anonymous_volumes import list_project_volumes
from dray.scheduler.planning.reconcile.data.copies import pinned_node_name, volume_display_name
from dray.scheduler.planning.reconcile.data.database_servers import list_server_conflicts
from dray.scheduler.planning.reconcile.data.places import explain_foreign_pool, is_pooled
from dray.scheduler.planning.reconcile.data.protection import (
    has_own_copies,
    resolve_defaults,
    with_default_copies,
)
from dray.scheduler.planning.reconcile.data.users import list_services, list_tasks
from dray.scheduler.planning.replication.groups import list_groups
from dray.scheduler.state.core.ingress.status import format_time
from dray.scheduler.state.core.symptoms import ProblemKey, Symptom, suggest
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.views import Problem

BACKUP_GRACE_S: Final = 120.0  # the first retry comes after a minute

WAIT_GRACE_S: Final = 30.0
HOLD_GRACE_S: Final = 1_800.0  # a large restore may take longer, but its services are down
RUN_GRACE_S: Final = 86_400.0
_COMMAND_BY_TOPIC: Final = {"backup": "backup", "verification": "verify"}  # they take a project
_PURPOSE_BY_COMMAND: Final = {
    "backup": "try again, once the cause is fixed",
    "verify": "try again, once the cause is fixed",
    "list-backups": "compare the sizes of its backups",
}


def list_backup_symptoms(snapshot: Snapshot, now_unix_s: float) -> Iterator[Symptom]:
    """Yield the backups, verifications and expiries that fail or are overdue."""
    for target in snapshot.backup_targets.values():
        history = date_failure(target.cluster_backups)
        last_unix_s = max(target.created_unix_s, history.succeeded_unix_s)
        delay = _describe_delay(target.spec.cluster_schedule, "", last_unix_s, now_unix_s)
        for topic, text, cause in (
            ("cluster backup", "the cluster's backup failed", history.problem or delay),
            ("damage", "it is damaged", describe_damage(target)),
            ("image backup", "images were not saved", date_failure(target.image_backups).problem),
            ("expiry", "old backups were not removed", date_failure(target.expiries).problem),
        ):
            if cause:
                subject, step = f"backup target {target.name}", "dray backup-target ls"
                problem = Problem(
                    ProblemKind.BACKUP, subject, message=f"{text}: {cause}", next_step=step
                )
                problem = replace(problem, headline=f"{subject}: {text}", cause=cause)
                yield Symptom(topic, BACKUP_GRACE_S, problem)
    for symptoms in _group_by_project(_list_volume_backup_symptoms(snapshot, now_unix_s)):
        first, *others = symptoms
        if others and first.topic in _COMMAND_BY_TOPIC:
            command = _COMMAND_BY_TOPIC[first.topic]
            step = f"dray volume {command} {first.problem.project}"
            actions = (suggest(step, _PURPOSE_BY_COMMAND[command]),)
            first = replace(first, problem=replace(first.problem, next_step=step, actions=actions))
            others = [replace(other, shown_below=first.key) for other in others]
        yield from (first, *others)


def _group_by_project(symptoms: Iterable[Symptom]) -> Iterable[list[Symptom]]:
    """Return the symptoms of each project that have the same topic, and need the same nodes."""
    groups: dict[tuple[object, ...], list[Symptom]] = {}
    for item in symptoms:
        groups.setdefault((item.problem.project, item.topic, item.needed_nodes), []).append(item)
    return groups.values()


def _list_volume_backup_symptoms(snapshot: Snapshot, now_unix_s: float) -> Iterator[Symptom]:
    volumes = {volume.display_name: volume for volume in list_policy_volumes(snapshot)}
    for view in describe_protected_volumes(snapshot, "", {}):
        name = f"{view.project}/{view.volume}"
        volume = volumes.get(name)
        delay = _explain_missing_backup(snapshot, volume, now_unix_s) if volume else ""
        nodes = (pinned_node_name(snapshot, volume.pin),) if volume and volume.pin else ()
        for topic, text, cause, command in (
            (
                "backup",
                "it is not backed up",
                view.backups.problem or delay,
                "backup",
            ),
            ("damage", "its backup is damaged", view.verifications.problem, "backup")
            if volume and has_damage(find_status(snapshot, volume))
            else (
                "verification",
                "its backup is not verified",
                view.verifications.problem,
                "verify",
            ),
            (
                "backup size",
                "it may have lost data",
                view.warning * view.is_suspect,
                "list-backups",
            ),
        ):
            if cause:
                step = f"dray volume {command} {name}"
                problem = Problem(
                    ProblemKind.BACKUP, name, view.project, "", "", f"{text}: {cause}", step
                )
                problem = replace(
                    problem,
                    headline=f"volume {name}: {text}",
                    cause=cause,
                    count=view.backups.failures if topic == "backup" else 0,
                    actions=(suggest(step, _PURPOSE_BY_COMMAND[command]),),
                )
                needed = nodes if topic == "backup" else ()
                yield Symptom(topic, BACKUP_GRACE_S, problem, needed_nodes=needed)


def _explain_missing_backup(snapshot: Snapshot, volume: PolicyVolume, now_unix_s: float) -> str:
    """Return why a schedule produces nothing although no backup has failed; empty: it works."""
    policy = volume.policy
    if (status := find_status(snapshot, volume)) is not None:
        last_unix_s = max(status.since_unix_s, status.backups.succeeded_unix_s)
        return _describe_delay(policy.schedule, policy.timezone, last_unix_s, now_unix_s)
    is_scheduled = policy.schedule not in ("", ONLY_BY_HAND)
    if is_scheduled and volume.pin is None and list_tasks(snapshot, volume.key):
        return "a task mounts it, but no node has reported it as this project's volume"
    return ""


def _describe_delay(schedule: str, timezone: str, last_unix_s: float, now_unix_s: float) -> str:
    """Return since when a backup is overdue although none has failed, as when one hangs."""
    if schedule in ("", ONLY_BY_HAND):
        return ""
    try:
        times = Schedule.parse(expand_shorthand(schedule), timezone)
    except DrayError:  # this manager lacks the time zone, so its backups follow UTC
        return timezone and _describe_delay(schedule, "", last_unix_s, now_unix_s)
    if is_overdue(times, last_unix_s, now_unix_s):
        return f"no backup has finished since {format_time(last_unix_s)}"
    return ""


def list_replication_symptoms(snapshot: Snapshot) -> Iterator[Symptom]:
    """Yield the volumes that are less protected than they should be; that has lasted already."""
    first_keys: dict[tuple[str, str], ProblemKey] = {}  # one cause is one problem of a project
    for pin in snapshot.volume_pins.values():
        if pin.replication and pin.replication.problem and _is_replication_wanted(snapshot, pin):
            name, step = volume_display_name(snapshot, pin), f"dray volume ls -p {pin.project}"
            problem = Problem(
                ProblemKind.REPLICATION, name, pin.project, "", "", pin.replication.problem, step
            )
            # A failover also needs its witnesses, and the managers' quorum.
            witnesses = (node for lease in pin.replication.leases for node in lease.witnesses)
            managers = (node.node_id for node in snapshot.nodes.values() if node.is_manager)
            node_ids = (pin.node_id, *pin.replication.holders, *witnesses, *managers)
            nodes = tuple(snapshot.nodes[node].name for node in node_ids if node in snapshot.nodes)
            nodes += tuple(copy.node_name for copy in pin.stale_copies)  # it has failed over
            symptom = Symptom("replication", 0.0, problem, needed_nodes=nodes)
            first = first_keys.setdefault((pin.project, pin.replication.problem), symptom.key)
            yield symptom if first == symptom.key else replace(symptom, shown_below=first)
    yield from _list_third_node_warnings(snapshot)
    yield from _list_inherited_pool_symptoms(snapshot)


def _list_inherited_pool_symptoms(snapshot: Snapshot) -> Iterator[Symptom]:
    """Yield the volumes that lost the replicas of the defaults when their project was renamed."""
    for project, record in snapshot.projects.items() if snapshot.protection else ():
        if (resolve_defaults(snapshot, project).copies or 1) == 1:
            continue
        for spec in record.spec.volumes:
            key = VolumeKey(project, spec.name)
            if spec.external or has_own_copies(spec) or not list_services(snapshot, key):
                continue
            pin = snapshot.volume_pins.get(key)
            if not (pin and is_pooled(pin)) and (cause := explain_foreign_pool(snapshot, key)):
                name, step = f"{project}/{spec.key}", f"dray volume ls -p {project}"
                cause += ", or accept one copy with `x-dray: {copies: 1}`"
                yield Symptom(
                    "replication",
                    0.0,
                    Problem(ProblemKind.REPLICATION, name, project, "", "", cause, step),
                )


def _list_third_node_warnings(snapshot: Snapshot) -> Iterator[Symptom]:
    """Yield one warning for each project whose `volume_loss` has no effect on two nodes."""
    if not any(lacks_third_node(snapshot, node_id) for node_id in snapshot.nodes):
        return
    action = suggest("dray node add HOST", "a small host that runs nothing is enough")
    groups = (group for group in list_groups(snapshot) if group.loss_max_s and group.holders)
    for project in sorted({group.key.project for group in groups}):
        headline = f"the data of {project} does not fail over automatically without a third node"
        problem = Problem(
            ProblemKind.REPLICATION,
            project,
            project,
            message=headline,
            next_step=action.command,
            headline=headline,
            actions=(action,),
        )
        yield Symptom("no third node", math.inf, problem, is_warning=True)


def _is_replication_wanted(snapshot: Snapshot, pin: VolumePin) -> bool:
    """Return False for a plain volume whose problem is left from a default that has ended."""
    record = snapshot.projects.get(pin.project)
    if record is None or (pin.replication and pin.replication.is_pooled):
        return record is not None
    specs = (
        spec for spec in list_project_volumes(snapshot, pin.project) if spec.name == pin.volume
    )
    return all(with_default_copies(snapshot, pin.project, spec).copies > 1 for spec in specs)


def list_server_symptoms(snapshot: Snapshot) -> Iterator[Symptom]:
    """Yield a symptom for each service that runs a second server on a volume."""
    conflicts = list_server_conflicts(snapshot, snapshot.services.values(), with_autoscaling=False)
    for conflict, count in sorted(conflicts.items()):
        key = conflict.second
        first, second = (f"{item.project}/{item.service}" for item in (conflict.first, key))
        if first == second:
            who, step = f"its {count} replicas", f"dray scale {second}=1"
        else:
            who, step = f"it and {first}", f"dray stop {second}, or dray stop {first}"
        message = f"{who} are database servers on the same files in {conflict.name}: "
        message += "they can corrupt them"
        problem = Problem(ProblemKind.DATABASE, second, key.project, key.service, "", message, step)
        yield Symptom("database", 0.0, problem)


def list_restored_symptoms(snapshot: Snapshot) -> Iterator[Symptom]:
    """Yield a warning for each project whose services are still stopped after a restore."""
    projects = set()
    for key, pin in snapshot.volume_pins.items():
        operation = pin.operation
        if operation and operation.kind == Kind.RESTORE and not (operation.step or operation.error):
            services = [snapshot.services[service] for service in list_services(snapshot, key)]
            if any(record.spec.is_stopped for record in services):
                projects.add(pin.project)
    for project in sorted(projects):
        start = suggest(f"dray start -p {project}", "start them on that data")
        headline = f"{project} has stopped services whose data was restored"
        problem = Problem(ProblemKind.VOLUME, project, project, "", "", headline, start.command)
        problem = replace(problem, headline=headline, actions=(start,))
        yield Symptom("restored", math.inf, problem, is_warning=True)


def list_operation_symptoms(
    snapshot: Snapshot, arrivals: Mapping[tuple[NodeId, str], str] | None = None
) -> Iterator[Symptom]:
    """Yield the running operations; one becomes a problem sooner if it waits or holds a volume."""
    for pin in snapshot.volume_pins.values():
        operation = pin.running_operation
        # One that has not failed over is a problem of its replication.
        if operation is None or operation.kind == Kind.FAILOVER:
            continue
        name, text = volume_display_name(snapshot, pin), describe(operation)
        target = snapshot.nodes.get(operation.node_id) if operation.node_id else None
        if target and arrivals and operation.step in (Step.PULL_IMAGES, Step.CHECK_TARGET):
            arrival = arrivals.get((target.node_id, pin.project))
            text = f"{name_kind(operation)}: {target.name} {arrival}" if arrival else text
        step, topic = f"dray volume cancel {name}", f"operation {operation.operation_id}"
        if operation.problem:
            message, grace_s, topic = (
                f"its operation is stuck: {text}",
                WAIT_GRACE_S,
                f"stuck {topic}",
            )
        else:
            message = f"its operation takes long: {text}"
            grace_s = HOLD_GRACE_S if operation.is_holding else RUN_GRACE_S
        problem = Problem(ProblemKind.VOLUME, name, pin.project, "", "", message, step)
        yield Symptom(
            topic,
            grace_s,
            problem,
            activity=f"volume {name}: {text}",
            needed_nodes=(pinned_node_name(snapshot, pin),),
        )
