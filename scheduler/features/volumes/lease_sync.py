"""Keeps the nodes' write leases and standing grants as the store has them, and revokes leases."""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Final

from dray.cluster.replication import (
    REVOCATION_SILENCE_S,
    LeaseAssignment,
    LeaseState,
    ReplicaAction,
    ReplicaCommand,
    StandingGrant,
)
from dray.daemon.failures import log_failure
from dray.errors import DrayError
from dray.names import NodeId
from dray.scheduler.features.volumes.core.grants import build_standing_grants
from dray.scheduler.features.volumes.core.leases import (
    WitnessReports,
    build_assignments,
    with_acquired,
)
from dray.scheduler.features.volumes.term import Change, Term
from dray.scheduler.planning.replication.groups import VolumeGroup
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.planning.replication.remains import with_remains
from dray.utils.backoff import Backoff

POLL_INTERVAL_S: Final = (
    15.0  # of a node with leases; a blocked port shows in its witnesses' reports
)
ACQUIRE_POLL_INTERVAL_S: Final = 1.0
RETRY_INTERVAL_S: Final = 2.0
UNREACHABLE_TTL_S: Final = 300.0  # while other witnesses respond; without any, all are asked
REFUSAL_BACKOFF: Final = Backoff(5.0, UNREACHABLE_TTL_S)  # of a node that cannot be a witness
_COMMAND_TIMEOUT_S: Final = 5.0


@dataclass(slots=True)
class _NodeLeases:
    """What a node was last told: its boot number, leases and standing grants."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    sent: tuple[int, LeaseAssignment, tuple[StandingGrant, ...]] | None = None
    due_at_s: float = 0.0
    error: str = ""
    refusals: int = 0  # of assignments that make it a witness, in a row


class LeaseSync:
    """The leases of all nodes, during one term."""

    def __init__(self, term: Term) -> None:
        """Start without knowing what any node has."""
        self._term = term
        self._nodes: defaultdict[NodeId, _NodeLeases] = defaultdict(_NodeLeases)
        self._assignments: dict[NodeId, LeaseAssignment] = {}
        self._assignments_inputs: tuple[object, int] = (None, 0)
        self._grants: dict[NodeId, tuple[StandingGrant, ...]] = {}
        self._grants_inputs: tuple[object, object] = (None, None)
        self._unreachable_until_s: dict[tuple[NodeId, NodeId], float] = {}

    def error_of(self, node_id: NodeId) -> str:
        """Return why a node did not accept its leases; empty: it did."""
        return self._nodes[node_id].error

    def list_unreachable(self, node_id: NodeId) -> list[NodeId]:
        """Return the nodes that a node's renewals did not reach, or that cannot be witnesses."""
        now_s = self._term.clock.monotonic_s()
        return [
            witness
            for (writer, witness), until_s in self._unreachable_until_s.items()
            if writer in (node_id, witness) and now_s < until_s
        ]

    def list_refusing(self, node_ids: Collection[NodeId]) -> list[NodeId]:
        """Return those of these nodes that have lately refused their leases."""
        banned = self._unreachable_until_s
        return [node for node in node_ids if self.error_of(node) or (node, node) in banned]

    def list_due_nodes(
        self, view: ReplicationView, node_ids: Collection[NodeId]
    ) -> Iterator[NodeId]:
        """Yield those of the nodes that `sync` should be called for."""
        assignments, now_s = self._build_assignments(view), self._term.clock.monotonic_s()
        outdated = {node for group in self._list_outdated(view) for node in _list_nodes(group)}
        grants = self._build_grants(view)
        for node_id in self._nodes.keys() - view.snapshot.nodes.keys():
            del self._nodes[node_id]
        unreachable = self._unreachable_until_s.items()
        self._unreachable_until_s = {pair: at_s for pair, at_s in unreachable if now_s < at_s}
        for node_id in node_ids:
            state, wanted = self._nodes[node_id], assignments.get(node_id, LeaseAssignment())
            if (
                node_id in outdated
                or state.sent != (view.boot_number_of(node_id), wanted, grants.get(node_id, ()))
                or (now_s >= state.due_at_s and (state.error or wanted.held or wanted.witnessed))
            ):
                yield node_id

    async def sync(self, node_id: NodeId) -> None:
        """Send a node its leases, and store which of them it enforces, and what they miss."""
        term = self._term
        for group in self._list_outdated(term.view()):
            if node_id in _list_nodes(group):
                with log_failure(term.environment.log, "lease state not stored", DrayError):
                    await term.commit(group, _record_remains)
        revision = term.view().snapshot.revision
        states = await self._assign(node_id, ())
        view = term.view()
        acquired = {lease_id for lease_id, state in states.items() if state.is_acquired}
        term.first_leases.note_report(node_id, acquired, revision)
        for group in term.list_groups(view.snapshot):
            if group.node_id != node_id:
                self._note_silence(view, group, node_id, states)
            elif any(
                with_acquired(v.state.leases, acquired) != v.state.leases for v in group.volumes
            ):
                for lease in group.volumes[0].state.leases:
                    for witness in lease.witnesses if lease.lease_id in acquired else ():
                        self._unreachable_until_s.pop((node_id, witness), None)
                await term.update(
                    group,
                    lambda v: replace(v.state, leases=with_acquired(v.state.leases, acquired)),
                )

    async def ask_witnesses(self, group: VolumeGroup, *, revoke: bool) -> WitnessReports:
        """Return the reports of a group's witnesses; with `revoke`, after asking for that."""
        leases = [lease for volume in group.volumes for lease in volume.state.leases]
        to_revoke = tuple(lease.lease_id for lease in leases if revoke)
        witnesses = sorted({node_id for lease in leases for node_id in lease.witnesses})
        reports: dict[NodeId, dict[str, LeaseState]] = {}

        async def ask(node_id: NodeId) -> None:
            with contextlib.suppress(DrayError):  # a node without a report confirms nothing
                reports[node_id] = await self._assign(node_id, to_revoke)

        await asyncio.gather(*map(ask, filter(self._term.view().is_connected, witnesses)))
        return reports

    def _list_outdated(self, view: ReplicationView) -> list[VolumeGroup]:
        """Return the groups whose stored state lacks what is known of their node's remains."""
        return [
            group
            for group in self._term.list_groups(view.snapshot)
            if any(with_remains(view, group, v.state) != v.state for v in group.volumes)
        ]

    async def _assign(self, node_id: NodeId, to_revoke: tuple[str, ...]) -> dict[str, LeaseState]:
        term, state = self._term, self._nodes[node_id]
        async with state.lock:
            view = term.view()
            wanted = self._build_assignments(view).get(node_id, LeaseAssignment())
            grants = self._build_grants(view).get(node_id, ())
            state.sent = (view.boot_number_of(node_id), wanted, grants)
            assignment = replace(
                wanted,
                epoch=term.epoch_number,
                revision=view.snapshot.revision,
                to_revoke=to_revoke,
            )
            command = ReplicaCommand(
                ReplicaAction.ASSIGN_LEASES, leases=assignment, standing_grants=grants
            )
            try:
                report = await term.execute(node_id, command, _COMMAND_TIMEOUT_S)
            except DrayError as error:
                now_s, has_leases = term.clock.monotonic_s(), wanted.held or wanted.witnessed
                delay_s = RETRY_INTERVAL_S if has_leases or error.retryable else UNREACHABLE_TTL_S
                state.error, state.due_at_s = str(error), now_s + delay_s
                if wanted.witnessed and not error.retryable:
                    state.refusals += 1
                    until_s = now_s + REFUSAL_BACKOFF.step_s(state.refusals)
                    self._unreachable_until_s[node_id, node_id] = until_s
                raise
        state.refusals = 0 if wanted.witnessed else state.refusals
        is_acquiring = any(not held.leases[-1].is_acquired for held in wanted.held)
        delay_s = ACQUIRE_POLL_INTERVAL_S if is_acquiring else POLL_INTERVAL_S
        state.error, state.due_at_s = "", term.clock.monotonic_s() + delay_s
        return {item.lease_id: item for item in report.leases}

    def _note_silence(
        self,
        view: ReplicationView,
        group: VolumeGroup,
        witness: NodeId,
        states: dict[str, LeaseState],
    ) -> None:
        """Avoid a witness that has not heard from a node which has been connected all the time."""
        writer = group.node_id
        if (
            not view.is_connected(writer)
            or view.seconds_in_condition(writer) < REVOCATION_SILENCE_S
        ):
            return
        for lease in group.volumes[0].state.leases[-1:]:
            state = states.get(lease.lease_id)
            if state and not lease.is_revoked and state.silent_s >= REVOCATION_SILENCE_S:
                until_s = self._term.clock.monotonic_s() + UNREACHABLE_TTL_S
                self._unreachable_until_s[writer, witness] = until_s

    def _build_assignments(self, view: ReplicationView) -> dict[NodeId, LeaseAssignment]:
        snapshot, first = view.snapshot, self._term.first_leases
        pins, version = self._assignments_inputs
        if snapshot.volume_pins is not pins or first.version != version:
            self._assignments_inputs = snapshot.volume_pins, first.version
            self._assignments = build_assignments(snapshot, first.list_pins(snapshot))
        return self._assignments

    @cached_property
    def _term_key(self) -> bytes:
        """The key of the standing grants in a cluster without a CA."""
        return self._term.environment.random_bytes(32)

    def _build_grants(self, view: ReplicationView) -> dict[NodeId, tuple[StandingGrant, ...]]:
        groups, nodes = self._term.list_groups(view.snapshot), view.snapshot.nodes
        if groups is not self._grants_inputs[0] or nodes is not self._grants_inputs[1]:
            issuer = self._term.environment.certificates
            key = issuer.derive_key("standing grants") if issuer else self._term_key
            self._grants_inputs = (groups, nodes)
            self._grants = build_standing_grants(view.snapshot, groups, key)
        return self._grants


def _list_nodes(group: VolumeGroup) -> set[NodeId]:
    """Return a group's node, and its witnesses, which stand in for it while it is down."""
    leases = (lease for volume in group.volumes for lease in volume.state.leases)
    return {group.node_id, *(node_id for lease in leases for node_id in lease.witnesses)}


def _record_remains(view: ReplicationView, group: VolumeGroup) -> Change:
    return [v.with_state(with_remains(view, group, v.state)) for v in group.volumes], ()
