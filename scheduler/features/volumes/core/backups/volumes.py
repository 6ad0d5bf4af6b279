"""Finds the data that backup policies refer to, and the tasks that use it."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from dray.cluster.anonymous_volumes import make_anonymous_name, parse_anonymous_key
from dray.cluster.directories import is_directory_key, make_directory_volume_name
from dray.data.backups import find_source_problem
from dray.data.databases import find_database_mounts
from dray.data.kinds import find_bound_path
from dray.errors import FailedPrecondition, InvalidRequest, NotFound
from dray.model import (
    BackupPolicy,
    DependencyCondition,
    ServiceSpec,
    TaskAssignment,
    VolumeSpec,
    is_everywhere,
)
from dray.scheduler.features.volumes.core.inventory.unowned import locate_external
from dray.scheduler.planning.reconcile.data.anonymous_volumes import list_project_volumes
from dray.scheduler.planning.reconcile.data.member_sets import find_set
from dray.scheduler.planning.reconcile.data.protection import list_backup_policies
from dray.scheduler.planning.reconcile.data.users import (
    list_all_data_mounts,
    list_tasks,
    strip_slot_suffix,
)
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.templates.swarm import could_expand_to, has_placeholders

_NAMES_SHOWN_MAX: Final = 10


@dataclass(frozen=True, slots=True)
class PolicyVolume:
    """A volume or bind mount, with its backup policy.

    Attributes:
        key: Its project, and its name as pins have it.
        label: Its name in commands and tags: the Compose key, unless each replica has its own.
        policy: Its policy; one without a target stands for none.
        pin: Where its data is; None: it has none yet.
        bound_path: The directory that the volume's options bind; empty: it is no such volume.
    """

    key: VolumeKey
    label: str
    policy: BackupPolicy
    pin: VolumePin | None
    bound_path: str = ""

    @property
    def display_name(self) -> str:
        """Its name for users, such as "shop/pgdata"."""
        return f"{self.key.project}/{self.label}"

    @property
    def is_external(self) -> bool:
        """Whether its node has it without the project's labels."""
        return self.pin is not None and self.pin.is_external

    @property
    def name_on_node(self) -> str:
        """Docker's name of it, or its directory."""
        return strip_slot_suffix(self.key.volume)

    @property
    def source(self) -> str:
        """What a backup reads and a restore replaces: a Docker volume, or a directory."""
        return self.bound_path or self.name_on_node


@dataclass(frozen=True, slots=True)
class VolumeUser:
    """A task, with the volumes and paths that it mounts, writes to, and keeps a database in."""

    task: TaskAssignment
    spec: ServiceSpec
    names: frozenset[str]
    written_names: frozenset[str]
    database_names: frozenset[str]


def list_policy_volumes(snapshot: Snapshot, project: str = "") -> list[PolicyVolume]:
    """Return the volumes that have a policy, of one project or of all, in order."""
    policies = {
        name: in_force
        for name, record in snapshot.projects.items()
        if (record.spec.backups or snapshot.protection) and project in ("", name)
        if (in_force := list_backup_policies(snapshot, name))
    }
    pins: dict[str, list[VolumePin]] = {name: [] for name in policies}
    for pin in snapshot.volume_pins.values() if policies else ():
        if pin.project in pins:
            pins[pin.project].append(pin)
    volumes = (
        volume
        for name, in_force in policies.items()
        for policy in in_force
        for volume in _resolve_policy(snapshot, name, policy, pins[name])
    )
    return sorted(volumes, key=lambda volume: (volume.key.project, volume.label))


def _resolve_policy(
    snapshot: Snapshot, project: str, policy: BackupPolicy, pins: Iterable[VolumePin]
) -> Iterator[PolicyVolume]:
    volumes = list_project_volumes(snapshot, project)
    spec = next((item for item in volumes if item.key == policy.volume), None)
    name, path = spec.name if spec else policy.volume, _find_backed_up_path(spec)
    matches = [pin for pin in pins if could_expand_to(name, strip_slot_suffix(pin.volume))]
    for pin in matches:
        label = policy.volume if pin.volume == name else pin.volume
        is_directory = bool(path) or name.startswith("/")  # nodes do not report those
        has_data = not pin.is_removed and (pin.is_made or pin.is_external or is_directory)
        key = VolumeKey(project, pin.volume)
        yield PolicyVolume(key, label, policy, pin if has_data else None, path)
    if not matches:
        yield PolicyVolume(VolumeKey(project, name), policy.volume, policy, None, path)


def _find_backed_up_path(spec: VolumeSpec | None) -> str:
    path = find_bound_path(spec)
    return path if spec and path and find_source_problem(spec.key, spec) is None else ""


def find_policy_volume(snapshot: Snapshot, project: str, volume: str) -> PolicyVolume:
    """Return a volume by its Compose key, Docker name or path, whether it has a policy or not.

    One that the project does not know gets the name that Compose would give it, and no pin.
    """
    for known in list_policy_volumes(snapshot, project):
        if volume in (known.label, known.key.volume):
            return known
    specs = {spec.key: spec for spec in list_project_volumes(snapshot, project)}
    names = {key: spec.name for key, spec in specs.items()}
    if volume in names:
        name, label = names[volume], volume
    elif owner := parse_anonymous_key(volume):
        name, label = make_anonymous_name(project, owner.service, owner.slot, volume), volume
    elif volume.startswith(("/", f"{project}_")) or volume in names.values():
        name, label = volume, next((key for key in names if names[key] == volume), volume)
    elif is_directory_key(volume):
        name, label = make_directory_volume_name(project, volume, is_file=True), volume
        if VolumeKey(project, name) not in snapshot.volume_pins:
            name = make_directory_volume_name(project, volume)
    else:
        name, label = f"{project}_{volume}", volume
    pin = snapshot.volume_pins.get(VolumeKey(project, name))
    pin = None if pin is None or pin.is_removed else pin
    path = _find_backed_up_path(specs.get(label))
    return PolicyVolume(VolumeKey(project, name), label, BackupPolicy(label, ""), pin, path)


def refuse_if_per_replica(snapshot: Snapshot, volume: PolicyVolume) -> None:
    """Raise `InvalidRequest` if a name stands for the volumes of several replicas."""
    project, template = volume.key.project, volume.name_on_node
    if has_placeholders(template):
        names = sorted(
            f"{project}/{key.volume}"
            for key in snapshot.volume_pins
            if key.project == project and could_expand_to(template, key.volume)
        )
        raise InvalidRequest(
            f"each replica has its own {volume.display_name}",
            hint=f"name one of: {', '.join(names[:_NAMES_SHOWN_MAX])}"
            if names
            else f"name one as `dray volume list-backups {project}` lists it",
        )


def require_pin(volume: PolicyVolume) -> VolumePin:
    """Return the pin of a volume whose data is on one node.

    Raises:
        DrayError: It has no data, or not on a node.
    """
    if volume.pin is None and parse_anonymous_key(volume.label):
        raise NotFound(
            f"{volume.display_name} has no data that dray keeps",
            hint="an anonymous volume is not kept if it is empty, holds only caches or logs, or "
            "belongs to one of several replicas; give it a name in the Compose file",
        )
    if volume.pin is None:
        raise NotFound(
            f"{volume.display_name} has no data on any node", hint="see `dray volume ls`"
        )
    if volume.pin.export:
        raise FailedPrecondition(
            f"{volume.display_name} is on the network file system {volume.pin.export}",
            hint="back it up and restore it on its server",
        )
    return volume.pin


def group_with(snapshot: Snapshot, volume: PolicyVolume) -> list[PolicyVolume]:
    """Return the volumes that are saved at the same moment as one, beginning with it.

    These have its node and its schedule. They share a task with it, as a database's data and its
    log may, or they are saved from snapshots as it is, which adds almost nothing to the pause.
    """
    pin = require_pin(volume)
    candidates = [
        other
        for other in list_policy_volumes(snapshot, volume.key.project)
        if other.key != volume.key
        and other.pin is not None
        and (other.pin.node_id, other.pin.export) == (pin.node_id, "")
        and _timing_of(other.policy) == _timing_of(volume.policy)
    ]
    group = _list_sharing(snapshot, volume, candidates)
    for other in candidates if all(map(_needs_only_snapshot, group)) else ():
        if other not in group:
            sharing = _list_sharing(snapshot, other, candidates)
            group += sharing if all(map(_needs_only_snapshot, sharing)) else ()
    return group


def _list_sharing(
    snapshot: Snapshot, volume: PolicyVolume, candidates: Sequence[PolicyVolume]
) -> list[PolicyVolume]:
    group = [volume]
    for member in group if candidates else ():  # it grows
        names = {name for user in _describe_users(snapshot, member) for name in user.names}
        group += [
            other for other in candidates if other.name_on_node in names and other not in group
        ]
    return group


def _needs_only_snapshot(volume: PolicyVolume) -> bool:
    """Return False also for a volume with hooks, whose failure must not prevent other backups."""
    policy, state = volume.policy, volume.pin.replication if volume.pin else None
    has_hooks = policy.before is not None or policy.after is not None
    return state is not None and state.is_pooled and policy.is_consistent and not has_hooks


def list_saved_together(snapshot: Snapshot, volume: PolicyVolume) -> list[VolumeKey]:
    """Return the volumes that one backup of a volume claims."""
    locate_external(snapshot, volume.key)
    if volume.pin is None:
        require_pin(volume)
    group = group_with(snapshot, volume) if volume.pin and not volume.pin.export else [volume]
    return [member.key for member in group]


def _timing_of(policy: BackupPolicy) -> tuple[object, ...]:
    return (policy.target, policy.schedule, policy.timezone, policy.is_consistent)


def find_service_task(snapshot: Snapshot, volume: PolicyVolume, purpose: str) -> VolumeUser:
    """Return the task that runs a volume's hooks, or on which its verification is modelled.

    Raises:
        FailedPrecondition: There is none on the volume's node.
    """
    name, service = volume.name_on_node, volume.policy.service
    # The tenant policy has checked exactly these services, at their newest revision.
    records = services_of(snapshot, volume.key.project).values()
    runners = {spec.name for spec in volume.policy.select_runners(item.spec for item in records)}
    if volume.pin and (owner := parse_anonymous_key(volume.pin.anonymous_key)):
        runners = {owner.service}  # no file can give it hooks
    users = [
        user
        for user in _describe_users(snapshot, volume)
        if not user.task.stop and user.task.slot.service in runners
    ]
    if not users:
        who = f"{volume.key.project}/{service}" if service else "no service that mounts it"
        raise FailedPrecondition(
            f"{purpose} of {volume.display_name} needs a running service, but {who} "
            f"{'is not running' if service else 'is running'}",
            hint="start it with `dray start`",
        )
    return min(
        users,
        key=lambda user: (
            name not in user.written_names,
            user.spec.task.container.healthcheck is None,
            user.task.slot,
        ),
    )


def find_trial_task(snapshot: Snapshot, volume: PolicyVolume) -> VolumeUser | None:
    """Return the task that a verification may start on a backup; None: none runs on that data.

    A database's other volumes, such as that of its dumps, are no data to start it on.
    """
    try:
        user = find_service_task(snapshot, volume, "the verification")
    except FailedPrecondition:
        return None
    return user if volume.name_on_node in (user.database_names or user.names) else None


def needs_other_services(snapshot: Snapshot, user: VolumeUser) -> bool:
    """Return whether a task may fail to start alone, however sound its data is."""
    conditions = {dependency.condition for dependency in user.spec.depends_on}
    is_member = find_set(snapshot, user.task.slot.service_key) is not None
    return is_member or bool(conditions - {DependencyCondition.COMPLETED})


def _describe_users(snapshot: Snapshot, volume: PolicyVolume) -> Sequence[VolumeUser]:
    """Return the tasks of a volume's project that mount it on its node."""
    users = []
    for _, task in list_tasks(snapshot, volume.key, require_pin(volume).node_id):
        record = snapshot.service_revision(task.slot.service_key, task.service_revision)
        if task.slot.project != volume.key.project or record is None:
            continue
        container = record.spec.task.container
        mounts = list_all_data_mounts(snapshot, record)
        mounts = [item for item in mounts if item.owner_slot in (0, task.slot.slot)]
        names = {item.mount: item.expand(task.slot.slot) for item in mounts}
        written = frozenset(name for mount, name in names.items() if not mount.read_only)
        databases = frozenset(
            names[item] for item in find_database_mounts(container) if item in names
        )
        users.append(VolumeUser(task, record.spec, frozenset(names.values()), written, databases))
    return users


def describe_unrestored_mounts(user: VolumeUser, restored: Collection[str]) -> str:
    """Return what a verification leaves empty, as an addition to its result; empty: nothing.

    Raises:
        FailedPrecondition: A database would create new data, and be healthy without the backup.
    """
    if missing := sorted(user.database_names.difference(restored)):
        raise FailedPrecondition(
            f"the health check of {user.spec.name} would prove nothing: its database is in "
            f"{missing[0]}, which this backup does not contain",
            hint="give both volumes the same target and schedule; test a dump by loading it",
        )
    others = user.written_names.difference(restored) if user.database_names else ()
    empty = sorted(name for name in others if not is_everywhere(name))
    return f", with nothing in {', '.join(empty)}" if empty else ""
