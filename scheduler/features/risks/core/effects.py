"""Describes a planned loss as risks, one for each thing that it affects."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from dray.cluster.memory import format_memory
from dray.images import is_sent
from dray.model import GLOBAL_KINDS, ServiceKey, SlotKey, VolumeLoss
from dray.restic.location import parse_location
from dray.scheduler.features.risks.core import fixes
from dray.scheduler.features.risks.core.losses import Baseline, Loss
from dray.scheduler.features.volumes.core.inventory.findings import ANONYMOUS_DATABASE_FIX
from dray.scheduler.features.volumes.core.inventory.layer_findings import suggest_volume
from dray.scheduler.features.volumes.core.leases import lacks_third_node
from dray.scheduler.features.volumes.core.promotion import format_seconds
from dray.scheduler.planning.reconcile import service_display_name
from dray.scheduler.planning.reconcile.data.copies import volume_display_name
from dray.scheduler.planning.reconcile.data.layer_databases import list_layer_databases
from dray.scheduler.planning.reconcile.data.member_sets import MemberSet, find_set
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.units import format_age
from dray.views import Risk
from dray.views.text import join_truncated

# The severities, worst first; `Risk` defines them.
OUTAGE: Final = "outage"
DATA_LOSS: Final = "data-loss"
UNKNOWN: Final = "unknown"
DEGRADED: Final = "degraded"
ASSUMPTION: Final = "assumption"
INTERRUPTION: Final = "interruption"
SEVERITIES: Final = (OUTAGE, DATA_LOSS, UNKNOWN, DEGRADED, ASSUMPTION, INTERRUPTION)
NAMES_SHOWN_MAX: Final = 3


def describe_loss(base: Baseline, loss: Loss) -> Iterator[Risk | None]:
    """Yield the risks of a loss, and None for each service without one."""
    if loss.no_leader:
        effect = f"{loss.no_leader}: nothing is rescheduled or deployed"
        yield Risk(loss.name, OUTAGE, "quorum", effect, fixes.suggest_managers(base, loss))
    for project in sorted(loss.rehearsal.failed_projects):
        effect = f"{project}: its failover cannot be planned"
        yield Risk(loss.name, UNKNOWN, "state", effect, "dray status", project)
    yield from _describe_missing_memory(base, loss)
    yield from _describe_layer_databases(base, loss)
    by_service: defaultdict[ServiceKey, list[SlotKey]] = defaultdict(list)
    for slot in loss.stopped:
        by_service[slot.service_key].append(slot)
    sets: dict[MemberSet, None] = {}
    used: set[str] = set()
    for key, slots in sorted(by_service.items()):
        slots.sort()
        pins = {s: [p for p in base.list_pins(s) if p.node_id in loss.nodes] for s in slots}
        used.update(pin.volume for of_slot in pins.values() for pin in of_slot)
        if (member_set := find_set(base.snapshot, key)) and not member_set.is_presumed:
            if any(slot in member_set.members for slot in slots):  # not only surplus replicas
                sets[member_set] = None
        else:
            yield _describe_service(base, loss, slots)
            yield _describe_lost_data(base, loss, pins)
    yield from (_describe_set(base, loss, member_set) for member_set in sets)
    for pin in (pin for node_id in sorted(loss.nodes) for pin in base.pins_by_node[node_id]):
        if pin.volume not in used:
            yield _describe_idle_volume(base, loss, pin)


def _describe_missing_memory(base: Baseline, loss: Loss) -> Iterator[Risk]:
    """Yield the services that restart on a node which lacks the memory that they have used."""
    placed, missing = loss.rehearsal.placed, loss.missing_memory
    slots: defaultdict[ServiceKey, list[SlotKey]] = defaultdict(list)
    for slot in sorted(slot for slot, node_id in placed.items() if node_id in missing):
        slots[slot.service_key].append(slot)
    fix = f"add a node or memory: at least {format_memory(sum(missing.values()))}"
    for key, at_risk in slots.items():
        node_id = placed[at_risk[0]]
        effect = (
            f"{service_display_name(key)} may be killed for memory: it restarts on "
            f"{base.context.node_name(node_id)}, which would lack {format_memory(missing[node_id])}"
        )
        severity = DEGRADED if len(at_risk) < len(base.serving[key]) else OUTAGE
        yield Risk(loss.name, severity, "capacity", effect, fix, key.project, (key.service,))


def _describe_layer_databases(base: Baseline, loss: Loss) -> Iterator[Risk]:
    """Yield the databases in containers. They are lost even if their node returns."""
    databases = {
        task.slot.service_key: database
        for node_id in sorted(loss.nodes)
        for task, database in list_layer_databases(
            base.snapshot, node_id, base.context.node_observation(node_id)
        )
    }
    for key, database in sorted(databases.items()):
        name, fix = service_display_name(key), suggest_volume(base.snapshot, key, database)
        effect = f"{name} loses its database at {database.path}, which is outside any volume"
        yield Risk(loss.name, DATA_LOSS, "volume", effect, fix, key.project, (key.service,))


def _describe_service(base: Baseline, loss: Loss, slots: Sequence[SlotKey]) -> Risk | None:
    key, numbers = slots[0].service_key, {slot.slot for slot in slots}
    mode = base.snapshot.services[key].spec.mode
    down = [slot for slot in slots if slot not in loss.restarted]
    keeps_serving = any(number not in numbers for number in base.serving[key])
    if keeps_serving and (not down or mode.kind in GLOBAL_KINDS):
        return None
    name = service_display_name(key)
    # Who gets the rest of the capacity that a preemption frees depends on timing.
    is_racing = loss.rehearsal.evicted and not base.snapshot.services[key].spec.dray.preempt
    needs_restart = not keeps_serving and len(down) < len(slots)
    if needs_restart and (loss.rehearsal.is_split or is_racing) and loss.crowded_out:
        severity, kind = OUTAGE, "capacity"
        effect = f"{name} may stay down: it competes for capacity, and not all tasks fit"
        fix = fixes.suggest_capacity(base, loss, loss.crowded_out)[1]
    elif not down:
        severity, kind = INTERRUPTION, "replicas"
        effect, fix = f"{name} is down until it has restarted elsewhere", "run more replicas"
        if base.list_pins(slots[0]) or base.snapshot.services[key].spec.dray.singleton:
            fix = "none: it can only run on one node at a time"
        elif mode.replicas > 1:
            fix = "keep a ready replica elsewhere"
    else:
        kind, cause, fix = _explain_down(base, loss, down[0])
        if keeps_serving or len(down) < len(slots):
            count = f"{len(down)} of {max(mode.replicas, len(slots))} replicas"
            severity, effect = DEGRADED, f"{name} lacks {count}: {cause}"
        else:
            severity, effect = OUTAGE, f"{name} is down until {loss.name} returns: {cause}"
        if kind == "state":
            severity, effect = UNKNOWN, f"{name} may stay down: {cause}"
        elif kind == "volume" and _will_fail_over(base, loss, down[0]):
            return None
        elif kind == "volume" and (presumed := find_set(base.snapshot, key)):
            names = presumed.format_members(presumed.members)
            fix += f"; or, if {names} replicate each other, x-dray: {{set: true}} on each"
    return Risk(loss.name, severity, kind, effect, fix, key.project, (key.service,))


def _will_fail_over(base: Baseline, loss: Loss, slot: SlotKey) -> bool:
    """Return whether a previewed service asks for a failover, and its replicas are yet to come."""
    spec = base.snapshot.services[slot.service_key].spec
    is_new = base.facts.is_preview and not loss.no_leader
    pins = base.list_pins(slot)
    return (
        is_new
        and (spec.dray.volume_loss_max_s > 0 or fixes.is_protected_by_default(base, pins, spec))
        and not all(pin.replication and pin.replication.leases for pin in pins)
    )


def _explain_down(base: Baseline, loss: Loss, slot: SlotKey) -> tuple[str, str, str]:
    """Return the kind of reason why a slot gets no running task, the reason, and the fix."""
    record, stored = base.get_target(slot.service_key), loss.rehearsal.snapshot.volume_pins
    if slot in loss.exposed and loss.crowded_out:
        fix = fixes.suggest_capacity(base, loss, loss.crowded_out)[1]
        return "capacity", "it may be preempted, and not all tasks fit", fix
    if record.spec.mode.kind in GLOBAL_KINDS:
        return "replicas", "it is ready on no other node", "let it run on another node"
    if record.spec.awaits_outcome:
        return "replicas", 'with `restart: "no"`, it is not repeated', 'remove `restart: "no"`'
    if slot in loss.without_image:
        image = record.spec.task.container.image.reference
        if base.facts.images[record.local_image_names[0]].unknown - loss.nodes:
            return "state", f"not all nodes said whether they have the image {image}", "try again"
        fix = "load the image on the other nodes, or deploy it from a registry"
        fix = "dray up --build" if is_sent(image) else fix
        return "image", f"the node that takes over cannot get the image {image}", fix
    if database := base.find_lost_database(slot, loss.nodes):
        place = "its container" if database.task_id else "an anonymous volume"
        cause = f"its database is in {place} at {database.path}, with no replica and no backup"
        return "volume", cause, ANONYMOUS_DATABASE_FIX
    pins = [pin for pin in base.list_pins(slot) if stored[_get_key(pin)].node_id in loss.nodes]
    is_released = record.spec.dray.volume_loss is VolumeLoss.ACCEPT
    if pins and not (is_released and slot in loss.rehearsal.refusals):
        cause, fix = _describe_copies(base, loss, pins), ""
        if obstacle := loss.obstacles.get(_get_key(pins[0])):
            cause += f"; it would not fail over: {obstacle}"
            fix = "remove that obstacle, until `dray volume ls` shows `failover`"
            if lacks_third_node(base.snapshot, pins[0].node_id):
                fix = "dray node add HOST; until then, fail over with dray volume failover"
        elif not record.spec.dray.volume_loss_max_s:
            fix = fixes.suggest_replication(base, pins, record.spec)
        if loss.no_leader:
            fix = "; then ".join(filter(None, (fixes.suggest_managers(base, loss), fix)))
        return "volume", cause, fix or "x-dray: {volume_loss: 1m} on all services that write to it"
    if share := base.find_share_in_use(slot):
        cause = f"its old container may still write to {share}"
        return "volume", cause, "x-dray: {volume_loss: accept} if two writers do no harm"
    if loss.no_leader:
        cause = "no leader renews its lease" if slot in loss.fenced else "no leader reschedules it"
        return "quorum", cause, fixes.suggest_managers(base, loss)
    if slot in loss.rehearsal.refusals:
        why, fix = fixes.suggest_capacity(base, loss, slot)
        preempted = "it is preempted, and " if slot in loss.rehearsal.evicted else ""
        return "capacity", f"{preempted}no node fits ({why})", fix
    name = service_display_name(slot.service_key)
    return "replicas", "no replacement would start now", f"dray explain {name}"


def _get_key(pin: VolumePin) -> VolumeKey:
    return VolumeKey(pin.project, pin.volume)


def _describe_copies(base: Baseline, loss: Loss, pins: Sequence[VolumePin]) -> str:
    """Return what is left of lost volumes: a replica, a backup or nothing."""
    texts = []
    for pin in pins:
        ages_s = base.facts.replica_ages_s.get(_get_key(pin), {})
        replicas = [(age_s, node) for node, age_s in ages_s.items() if node not in loss.nodes]
        status = base.snapshot.backup_statuses.get(_get_key(pin))
        if replicas:
            age_s, holder = min(replicas)
            left = f"a replica on {base.context.node_name(holder)}, {format_age(age_s)} old"
        elif status is not None and (at_s := status.backups.succeeded_unix_s):
            age = format_age(base.context.wall_unix_s - at_s)
            left = f"no replica, and its last backup is {age} old"
            if _is_repository_lost(base, loss, pin, status.url):
                left = "no replica and no backup that survives: the backup target is lost too"
        else:
            left = "no replica and no backup"
        name = volume_display_name(base.snapshot, pin).removeprefix(f"{pin.project}/")
        texts.append(f"{'path' if name[0] == '/' else 'volume'} {name} has {left}")
    return join_truncated(texts, NAMES_SHOWN_MAX)


def _is_repository_lost(base: Baseline, loss: Loss, pin: VolumePin, url: str) -> bool:
    """Return whether a volume's backups are on a lost node, and not on a network file system."""
    location = parse_location(url)
    node_id = base.snapshot.node_names.get(location.node) if location.node else pin.node_id
    if not location.path or node_id is None or node_id not in loss.nodes:
        return False
    return not base.context.network_file_systems.export_at_node_path(node_id, location.path)


def _describe_lost_data(
    base: Baseline, loss: Loss, pins_by_slot: Mapping[SlotKey, Sequence[VolumePin]]
) -> Risk | None:
    """Return the data that a service restarts without."""
    for slot, pins in pins_by_slot.items():
        if slot not in loss.restarted:
            continue
        severity, name = DATA_LOSS, service_display_name(slot.service_key)
        paths = [path for node, path in base.anonymous_data.get(slot, ()) if node in loss.nodes]
        if emptied := [pin for pin in pins if _get_key(pin) not in loss.failovers]:
            effect = f"{name} restarts empty: {_describe_copies(base, loss, emptied)}"
            fix = fixes.suggest_replication(
                base, emptied, base.snapshot.services[slot.service_key].spec
            )
        elif paths:
            effect = f"{name} restarts without the data of its anonymous volume at {min(paths)}"
            fix = "mount a replicated volume there, or a tmpfs if the data may be lost"
        elif pins:
            seconds = format_seconds(max(loss.failovers[_get_key(pin)] for pin in pins))
            effect = f"{name} fails over to a replica, and loses up to {seconds} of writes"
            severity, fix = INTERRUPTION, "a shorter x-dray.every on its volumes loses less"
        else:
            continue
        return Risk(loss.name, severity, "volume", effect, fix, slot.project, (slot.service,))
    return None


def _describe_idle_volume(base: Baseline, loss: Loss, pin: VolumePin) -> Risk | None:
    """Return the risk of a volume that only jobs or stopped services use."""
    spec = fixes.find_volume_spec(base, pin)
    if spec is None or not pin.is_made or pin.is_removed:
        return None
    if base.facts.replica_ages_s.get(_get_key(pin), {}).keys() - loss.nodes:
        return None
    effect = f"{pin.project}: the idle {_describe_copies(base, loss, [pin])}"
    fix = (
        fixes.suggest_replication(base, [pin], None) or "dray volume ls shows why it has no replica"
    )
    return Risk(loss.name, DEGRADED, "volume", effect, fix, pin.project)


def _describe_set(base: Baseline, loss: Loss, member_set: MemberSet) -> Risk:
    members, project = member_set.members, member_set.project
    lost = [member for member in members if member in loss.stopped]
    down = [m for m in members if m not in lost and not base.is_serving_without(m, loss.nodes)]
    left = len(members) - len(lost) - len(down)
    services = tuple(key.service for key in member_set.services)
    if 2 * left > len(members):
        effect = (
            f"{project}: the {len(members)} {member_set.name} members replicate each other and "
            "fail over by themselves; dray cannot know that"
        )
        fix = "if they do not: x-dray: {set: false}"
        return Risk("", ASSUMPTION, "set", effect, fix, project, services)
    verb = "is" if len(lost) == 1 else "are"
    effect = f"{project}: {len(lost)} of {len(members)} {member_set.name} members {verb} lost"
    effect += f", with {member_set.format_members(down)} down already" if down else ""
    effect += ": no majority is left" if left else ""
    returning = sum(
        member in loss.restarted
        and all(_get_key(pin) in loss.failovers for pin in base.list_pins(member))
        for member in lost
    )
    severity = OUTAGE
    if 2 * (left + returning) > len(members):
        severity, effect = INTERRUPTION, f"{effect} until they have restarted elsewhere"
    fix = fixes.suggest_spreading(base, loss, member_set)
    if not (loss.exposed.isdisjoint(lost) and loss.rehearsal.evicted.isdisjoint(lost)):
        fix = "raise their x-dray.priority, so that no member is preempted"
    elif down or len(members) == 2:
        fix += "; if they need no majority: x-dray: {set: false}"
    return Risk(loss.name, severity, "set", effect, fix, project, services)
