"""Drafts the writes that update or remove a node, and that rotate the gossip key."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from dray.cluster.crash_loops import is_looping
from dray.errors import FailedPrecondition, InvalidRequest
from dray.model import (
    GLOBAL_KINDS,
    AttemptState,
    Availability,
    GossipKey,
    Health,
    MountKind,
    NodeCondition,
    NodeRecord,
    SlotKey,
    StoreRevision,
    StringMap,
    Taint,
    string_map,
)
from dray.scheduler.access.core.node_logins import find_node_login
from dray.scheduler.commands.core.draft import Draft, WriteContext, check_revision
from dray.scheduler.features.cluster.core.node_data import check_drain_keeps_databases
from dray.scheduler.nodes.core.admission import is_label_protected, protect_labels
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.state.core.lookup import find_node, refuse_if_unreadable
from dray.scheduler.state.core.warnings import describe_condition
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import (
    CLUSTER_KEY,
    GOSSIP_KEYRING_KEY,
    drain_key,
    format_drained_slot,
    node_key,
    node_name_key,
    node_verdict_key,
    removed_node_key,
    subnet_key,
    user_key,
)
from dray.scheduler.store.core.records import KeyringRecord, NodeVerdict
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField, Delete, Operation, Put
from dray.views import RemoveNodeResponse, RotateGossipKeyResponse, UpdateNodeResponse

LABELS_MAX: Final = 256  # labels, and taints, of a node
LABEL_LENGTH_MAX: Final = 256  # characters of a label's key or value
GOSSIP_KEYS_MAX: Final = 8  # keys of gossip that nodes accept
DRAINED_SLOTS_MAX: Final = 2_000  # that a drain records
_GOSSIP_KEY_BYTES: Final = 32
_LABEL_KEY_PATTERN: Final = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._/-]*[A-Za-z0-9])?")


@dataclass(frozen=True, slots=True)
class NodeChange:
    """A requested change to a node; empty or None fields stay as they are."""

    labels: StringMap = ()
    labels_removed: tuple[str, ...] = ()
    taints: tuple[Taint, ...] = ()
    taints_removed: tuple[str, ...] = ()
    availability: Availability | None = None
    is_forced: bool = False


def update_node(
    snapshot: Snapshot,
    name: str,
    change: NodeChange,
    call: WriteContext,
    observed: ObservedState | None = None,
) -> Draft:
    """Change a node's registry entry; only the leader has `observed`.

    Raises:
        DrayError: It does not exist, has another revision, a label is malformed, or its drain
            would lose a database.
    """
    record = find_node(snapshot, name)
    refuse_if_unreadable(snapshot, node_id=record.node_id)
    unchanged = _compare_unchanged(snapshot, record, call)
    _validate_node_change(change)
    if change.availability is Availability.DRAIN and observed and not change.is_forced:
        check_drain_keeps_databases(snapshot, observed.nodes, record.node_id)
    labels = {**dict(record.labels), **dict(change.labels)}
    for key in change.labels_removed:
        labels.pop(key, None)
    replaced = {(taint.key, taint.effect) for taint in change.taints}
    taints = [
        taint
        for taint in record.taints
        if taint.key not in change.taints_removed and (taint.key, taint.effect) not in replaced
    ]
    taints += change.taints
    if max(len(labels), len(taints)) > LABELS_MAX:
        raise InvalidRequest(f"a node has at most {LABELS_MAX} labels and as many taints")
    after = dataclasses.replace(
        record,
        labels=string_map(labels),
        taints=tuple(sorted(taints, key=lambda taint: (taint.key, taint.effect.value))),
        availability=change.availability or record.availability,
    )
    reply = UpdateNodeResponse()  # the handler adds the node, which is more than its record
    draft = Draft((unchanged,), (), snapshot, reply)
    if after != record:
        after = dataclasses.replace(after, by=call.user)
        nodes = {**snapshot.nodes, record.node_id: after}
        writes: tuple[Operation, ...] = (Put(unchanged.key, encode(after)),)
        if after.availability is not record.availability:
            turn, is_drain = drain_key(record.node_id), after.availability is Availability.DRAIN
            slots = _list_sound_slots(
                snapshot, record, observed or ObservedState(), call.now_unix_s
            )
            writes += (Put(turn, encode(" ".join(slots))) if is_drain else Delete(turn),)
        draft = Draft((unchanged,), writes, dataclasses.replace(snapshot, nodes=nodes), reply)
    # Without users, a node could make this call itself, so protection would only be in the way.
    return _protect_changed_labels(draft, change) if call.user else draft


def _list_sound_slots(
    snapshot: Snapshot,
    node: NodeRecord,
    observed: ObservedState,
    now_unix_s: float,
) -> Iterator[str]:
    """Yield a node's slots, except those that fail already: they must not hold up its drain."""
    assignment = snapshot.assignments.get(node.node_id)
    for task in assignment.tasks[:DRAINED_SLOTS_MAX] if assignment else ():
        attempt = observed.attempts.get(task.task_id)
        is_failing = attempt is not None and (
            attempt.state in (AttemptState.FAILED, AttemptState.REJECTED)
            or attempt.health is Health.UNHEALTHY
            or is_looping(observed.wall_clock.with_dates(attempt), now_unix_s)
        )
        if not (task.stop or is_failing):
            yield format_drained_slot(task.slot)


def _protect_changed_labels(draft: Draft, change: NodeChange) -> Draft:
    """Protect the keys that a user sets or removes, so that no node can give them to itself."""
    snapshot = draft.snapshot_after
    keys = [
        key
        for key in (*dict(change.labels), *change.labels_removed)
        if is_label_key(key) and not is_label_protected(snapshot.cluster, key)
    ]
    if not keys:
        return draft
    cluster = protect_labels(snapshot.cluster, keys)
    unchanged = Compare(CLUSTER_KEY, CompareField.MOD_REVISION, snapshot.mod_revisions[CLUSTER_KEY])
    return dataclasses.replace(
        draft,
        compares=(*draft.compares, unchanged),
        operations=(*draft.operations, Put(CLUSTER_KEY, encode(cluster))),
        snapshot_after=dataclasses.replace(snapshot, cluster=cluster),
    )


def is_label_key(key: str) -> bool:
    """Return whether a text is a valid key of a label or taint."""
    return len(key) <= LABEL_LENGTH_MAX and _LABEL_KEY_PATTERN.fullmatch(key) is not None


def _ends_with_its_node(snapshot: Snapshot, slot: SlotKey) -> bool:
    """Return whether a task is a global one without volumes, such as an ingress proxy."""
    service = snapshot.services.get(slot.service_key)
    return (
        service is not None
        and service.spec.mode.kind in GLOBAL_KINDS
        and all(mount.kind is not MountKind.VOLUME for mount in service.spec.task.container.mounts)
    )


def remove_node(
    snapshot: Snapshot,
    name: str,
    condition: NodeCondition,
    call: WriteContext,
    *,
    force: bool,
    random_bytes: Callable[[int], bytes] | None = None,
) -> Draft:
    """Remove a node permanently, and rotate the gossip key that it knows.

    Its assignment stays: only the leader deletes one, after placing its slots elsewhere. The
    removal is recorded, so that a singleton's next task waits until the last one cannot be running.

    Args:
        name: The node's name or id.
        condition: Its condition according to the leader; UNKNOWN without a leader.
        force: Proceed even if it is not down, or still has tasks.
        random_bytes: Generates the new key; None: the key stays. Only a cluster with a CA rotates
            it, since elsewhere a removed node could simply fetch the new one.

    Raises:
        FailedPrecondition: It may be alive or has tasks, without `force`.
    """
    record = find_node(snapshot, name)
    unchanged = _compare_unchanged(snapshot, record, call)
    if not force and condition is not NodeCondition.DOWN:
        will_be_down = condition in (NodeCondition.AGENT_DOWN, NodeCondition.STALLED)
        raise FailedPrecondition(
            f"cannot remove a node that is not down: {describe_condition(record.name, condition)}",
            hint="it counts as down 30 s after its daemon has stopped, or 2 minutes after its "
            "host began to reboot: retry then"
            if will_be_down
            else "stop its daemon first, or use --force: the data of its volumes is then lost",
        )
    assignment = snapshot.assignments.get(record.node_id)
    slots = {task.slot for task in assignment.tasks if not task.stop} if assignment else set()
    slots = {slot for slot in slots if not _ends_with_its_node(snapshot, slot)}
    if not force and slots:
        raise FailedPrecondition(
            f"node {record.name} still has {len(slots)} tasks",
            hint="drain it first, or use --force",
        )
    verdict = snapshot.node_verdicts.get(record.node_id)
    if verdict is None or condition is not NodeCondition.DOWN:
        verdict = NodeVerdict(record.node_id)  # the leader counts from when it sees this
    verdict = dataclasses.replace(verdict, by=call.user)
    operations: list[Operation] = [
        Delete(unchanged.key),
        Delete(drain_key(record.node_id)),
        Put(node_verdict_key(record.node_id), encode(verdict)),
        Put(removed_node_key(record.node_id), record.node_id.encode()),
    ]
    if snapshot.node_names.get(record.name) == record.node_id:
        operations.append(Delete(node_name_key(record.name)))
    subnets = (number for number, owner in snapshot.subnets.items() if owner == record.node_id)
    operations += (Delete(subnet_key(number)) for number in subnets)
    if login := find_node_login(snapshot, record.node_id):
        operations.append(Delete(user_key(login.name)))
    nodes = {key: node for key, node in snapshot.nodes.items() if key != record.node_id}
    verdicts = {**snapshot.node_verdicts, record.node_id: verdict}
    after = dataclasses.replace(snapshot, nodes=nodes, node_verdicts=verdicts)
    reply = RemoveNodeResponse(moved=tuple(sorted(slots)), is_data_checked=True)
    if random_bytes is None or snapshot.authority is None or not snapshot.keyring:
        return Draft((unchanged,), tuple(operations), after, reply)
    key = rotate_gossip_key(after, random_bytes)
    return Draft(
        (unchanged, *key.compares), (*operations, *key.operations), key.snapshot_after, reply
    )


def rotate_gossip_key(snapshot: Snapshot, random_bytes: Callable[[int], bytes]) -> Draft:
    """Add a new primary gossip key in front of the existing ones.

    Schedulers send nodes the whole keyring, so a node can decrypt messages under either key. The
    leader deletes the older keys when every node has the new one (`nodes/gossip_key_retirement`).
    Until then the oldest, which all nodes have, is kept; if there are too many, the second oldest
    is dropped.

    Raises:
        FailedPrecondition: The cluster has no keys.
    """
    if not snapshot.keyring:
        raise FailedPrecondition("the cluster has no gossip key", hint="run `dray init`")
    key = GossipKey(_next_key_id(snapshot.keyring), random_bytes(_GOSSIP_KEY_BYTES), primary=True)
    older = [dataclasses.replace(old_key, primary=False) for old_key in snapshot.keyring]
    if len(older) == GOSSIP_KEYS_MAX:
        del older[-2]
    keyring = (key, *older)
    revision = snapshot.mod_revisions.get(GOSSIP_KEYRING_KEY, StoreRevision(0))
    ids = tuple(entry.key_id for entry in keyring)
    return Draft(
        (Compare(GOSSIP_KEYRING_KEY, CompareField.MOD_REVISION, revision),),
        (Put(GOSSIP_KEYRING_KEY, encode(KeyringRecord(keyring))),),
        dataclasses.replace(snapshot, keyring=keyring),
        RotateGossipKeyResponse(key_id=key.key_id, key_ids=ids),
    )


def _next_key_id(keyring: Sequence[GossipKey]) -> int:
    """Return a number, 0 to 255, that no key has: the one after the primary key's."""
    taken = {key.key_id for key in keyring}
    number = next((key.key_id for key in keyring if key.primary), keyring[0].key_id)
    while number in taken:
        number = (number + 1) % 256
    return number


def _compare_unchanged(snapshot: Snapshot, record: NodeRecord, call: WriteContext) -> Compare:
    """Return the comparison that holds while nobody else writes a node.

    Raises:
        RevisionConflict: It has another revision than `call.if_revision`.
    """
    key = node_key(record.node_id)
    revision = snapshot.mod_revisions.get(key, StoreRevision(0))
    check_revision(f"node {record.name}", call.if_revision, revision)
    return Compare(key, CompareField.MOD_REVISION, revision)


def _validate_node_change(change: NodeChange) -> None:
    for key, value in change.labels:
        if not is_label_key(key):
            raise InvalidRequest(
                f"{key[:100]!r} is not a valid label name",
                hint="letters, digits, and '._/-' between them",
                context={"field": "labels"},
            )
        if len(value) > LABEL_LENGTH_MAX:
            raise InvalidRequest(
                f"label {key} has {len(value)} characters; the limit is {LABEL_LENGTH_MAX}"
            )
    for taint in change.taints:
        if not is_label_key(taint.key):
            raise InvalidRequest(f"{taint.key[:100]!r} is not a valid taint name")
