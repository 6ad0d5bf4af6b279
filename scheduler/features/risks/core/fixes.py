"""Suggests the change that removes a risk."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.cluster.directories import is_directory_key
from dray.data.replication import find_replication_obstacle
from dray.model import ServiceSpec, SlotKey, VolumeSpec
from dray.scheduler.features.risks.core.losses import Baseline, Loss
from dray.scheduler.planning.placement import RefusalReason
from dray.scheduler.planning.reconcile.data.anonymous_volumes import list_project_volumes
from dray.scheduler.planning.reconcile.data.member_sets import MemberSet
from dray.scheduler.planning.reconcile.data.places import is_shared_place
from dray.scheduler.planning.reconcile.data.protection import (
    explain_tenant,
    get_own_defaults,
    resolve_defaults,
    with_default_copies,
)
from dray.scheduler.planning.reconcile.members import suggest_separation
from dray.scheduler.store.core.records import VolumePin
from dray.units import format_bytes, format_cpus
from dray.views.text import pluralize

_ONE_AT_A_TIME: Final = "take one node down at a time"


def _is_zone(loss: Loss) -> bool:
    return loss.name.startswith("zone ")


def suggest_managers(base: Baseline, loss: Loss) -> str:
    """Return what keeps a leader after a loss."""
    managers = base.facts.managers
    if len(managers.etcd) < managers.etcd_size:
        return "start the managers that are down: dray status"
    if None in managers.etcd:
        return "run schedulers and etcd on more hosts"
    if managers.etcd_size < 3:
        return f"dray node add --manager {' '.join(['HOST'] * (3 - managers.etcd_size))}"
    if len(loss.nodes) > 1:
        return "spread the managers over three zones" if _is_zone(loss) else _ONE_AT_A_TIME
    return "start the schedulers of the other managers"


def find_volume_spec(base: Baseline, pin: VolumePin) -> VolumeSpec | None:
    """Return a volume's declaration; None: it is a path, or one of many with one declaration."""
    volumes = list_project_volumes(base.snapshot, pin.project)
    return next((volume for volume in volumes if volume.name == pin.volume), None)


def is_protected_by_default(
    base: Baseline, pins: Sequence[VolumePin], service: ServiceSpec | None
) -> bool:
    """Return whether the defaults ask for replicas of some volumes, and for a failover."""
    for pin in pins:
        spec = find_volume_spec(base, pin)
        if spec is None or with_default_copies(base.snapshot, pin.project, spec).copies == 1:
            return False
    if service is None or not pins:
        return bool(pins)
    has_loss = bool(resolve_defaults(base.snapshot, pins[0].project).volume_loss_max_s)
    return has_loss and not service.dray.has_explicit_wait


def suggest_replication(
    base: Baseline, pins: Sequence[VolumePin], service: ServiceSpec | None
) -> str:
    """Return what lets a service's data outlive its node, and the service fail over."""
    project, unreplicated = pins[0].project, []
    if service is not None and is_protected_by_default(base, pins, service):
        return f"dray cluster protect -p {project} shows why the defaults do not protect it yet"
    follows_defaults = service is None or not service.dray.has_explicit_wait
    for pin in pins:
        if pin.volume.startswith("/"):
            path = pin.volume.partition("//")[0]
            return f"replace the bind mount {path} with a config or a replicated volume"
        if is_shared_place(base.snapshot, pin):
            return f"replace the shared directory {pin.host_path} with a replicated named volume"
        spec = find_volume_spec(base, pin)
        if spec is None or find_replication_obstacle(spec):
            return "dray cannot replicate this volume; run three members that replicate each other"
        if with_default_copies(base.snapshot, project, spec).copies == 1:
            unreplicated.append(spec.key)
            follows_defaults &= not spec.has_explicit_single_copy
    steps = [f"x-dray: {{copies: 2}} on volume {', '.join(unreplicated)}"] if unreplicated else []
    steps += [f"x-dray: {{volume_loss: 1m}} on {service.name}"] if service else []
    keys = ", and ".join(steps)
    if not keys or not follows_defaults:
        return keys
    own = get_own_defaults(base.snapshot, project)
    is_named = own.project or explain_tenant(base.snapshot, project, None)
    flags = [f"-p {project}"] if is_named else []
    flags += ["--copies 2"] if unreplicated else []
    flags += ["--volume-loss 1m"] if service else []
    command = f"dray cluster protect {' '.join(flags)}"
    if any(map(parse_anonymous_key, unreplicated)):
        return f"{command}; or x-dray: {{volume_loss: accept}} if its files may be lost"
    # A local directory has no entry under `volumes:` to put a key on.
    return command if any(map(is_directory_key, unreplicated)) else f"{command}; or {keys}"


def suggest_capacity(base: Baseline, loss: Loss, slot: SlotKey) -> tuple[str, str]:
    """Return why a slot fits nowhere, and a node that fits it and all that compete with it."""
    rehearsal, spec = loss.rehearsal, base.get_target(slot.service_key).spec
    reasons = [count.reason for count in rehearsal.refusals[slot].refusals]
    why = ", ".join(reason.value for reason in reasons if reason is not RefusalReason.NOT_READY)
    why = why or "no other node is ready"
    cpu_millis, memory_bytes = loss.shortfall
    sizes = [f"{format_cpus(cpu_millis)} CPUs"] if cpu_millis else []
    sizes += [f"{format_bytes(memory_bytes)} of memory"] if memory_bytes else []
    count = 1
    if per_node := 1 if RefusalReason.PORT in reasons else spec.placement.replicas_per_node_max:
        count = -(-len(rehearsal.refusals[slot].slots) // per_node)
    fix = f"add {'a node' if count == 1 else pluralize(count, 'node')}"
    fix += " in another zone" if _is_zone(loss) else ""
    fix += f" with {' and '.join(sizes)} free" if sizes else ""
    if spec.placement.constraints:
        fix = f"loosen its placement constraints, or {fix} that meets them"
    if {RefusalReason.DRAINED, RefusalReason.PAUSED}.intersection(reasons):
        fix += ", or activate one"
    return why, fix


def suggest_spreading(base: Baseline, loss: Loss, member_set: MemberSet) -> str:
    """Return the next step towards a set that keeps its majority."""
    members = member_set.members
    lost = [member for member in members if member in loss.stopped]
    if len(members) == 2 and len(lost) == 1:
        return "add a third member, with automatic failover"
    if 2 * len(lost) < len(members):
        down = next(m for m in members if m not in lost and not base.is_serving_without(m, set()))
        verb = "start" if base.snapshot.services[down.service_key].spec.is_stopped else "explain"
        return f"start the members that are down: dray {verb} {down.project}/{down.service}"
    if len(loss.nodes) > 1:
        fix = "spread the members over three zones: dray volume move VOLUME NODE"
        return fix if _is_zone(loss) else _ONE_AT_A_TIME
    for separation in suggest_separation(base.context, member_set):
        if separation.node_id in loss.nodes and separation.command:
            return separation.command
    return "add a node that can run a member, and move one there"
