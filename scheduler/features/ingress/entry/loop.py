"""Stores the decision on entry nodes, and sends each node its part; runs only on the leader."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial
from typing import Final

from dray.clock import sleep_in_step
from dray.daemon.failures import log_failure
from dray.daemon.tasks import wait_for_first
from dray.errors import DrayError
from dray.model import NodeCondition
from dray.scheduler.application.feature import LeadingDaemon
from dray.scheduler.commands.event_commit import commit_with_events
from dray.scheduler.features.ingress.entry.address_probe import AddressWatch
from dray.scheduler.features.ingress.entry.command import HolderCommand
from dray.scheduler.features.ingress.entry.core.candidates import assess_nodes
from dray.scheduler.features.ingress.entry.core.decision import EntryPlanner
from dray.scheduler.features.ingress.entry.core.floating import (
    awaits_handover,
    build_floating_configs,
)
from dray.scheduler.features.ingress.entry.core.public_addresses import judge_addresses, list_probes
from dray.scheduler.features.ingress.entry.core.status import list_entry_events
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.planning.round.withdrawals import list_visited_nodes
from dray.scheduler.state.core.entry import is_entry_configured, list_named_projects
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import ENTRY_DECISION_KEY, ENTRY_KEY
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Delete, Put
from dray.views import EntryConfig, EntryDecision, EntryNode

POLL_INTERVAL_S: Final = 0.5
GRACE_S: Final = 5.0  # for the requests that are under way
BALANCER_DELAY_S: Final = 15.0  # until a load balancer's checks have noticed a change


class EntryLoop:
    """Keeps the decision current during one term."""

    def __init__(
        self, daemon: LeadingDaemon, describe_dns_wait: Callable[[Collection[str]], str]
    ) -> None:
        self._describe_dns_wait = describe_dns_wait
        self._daemon = daemon
        self._environment = daemon.app.environment
        self._planner = EntryPlanner()
        self._addresses = AddressWatch(self._environment)
        self._command: HolderCommand | None = None

    async def run(self) -> None:
        """Run until cancelled; it polls only while something follows the decision."""
        environment, leadership = self._environment, self._daemon.leadership
        mirror, clock = environment.mirror, environment.clock
        await mirror.wait_revision(self._daemon.term.fence.revision)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._addresses.run(), name="public addresses")
            if command := self._daemon.settings.on_entry_change.strip():
                self._command = HolderCommand(command, mirror, clock, environment.log)
                group.create_task(self._command.run(), name="on_entry_change")
            while True:
                await sleep_in_step(clock, POLL_INTERVAL_S)
                leader = leadership.leader_state()
                with log_failure(environment.log, "entry nodes not updated", DrayError):
                    if leader is not None and leader.tasks is not None:  # it has planned
                        await self.step(leader.observed)
                    if not self._is_needed(mirror.snapshot) and not mirror.snapshot.entry_decision:
                        reported = leadership.wait_for_state_change(leader)
                        await wait_for_first(reported, mirror.wait_update())

    def _is_needed(self, snapshot: Snapshot) -> bool:
        is_unknown = ENTRY_KEY in snapshot.damaged
        return self._command is not None or is_unknown or is_entry_configured(snapshot)

    async def step(self, observed: ObservedState) -> None:
        """Decide once. Nodes learn only of a decision that is stored."""
        mirror = self._environment.mirror
        snapshot, decision = mirror.snapshot, None
        if self._is_needed(snapshot):
            decision = self._decide(observed)
        if decision == snapshot.entry_decision or await self._store(snapshot, decision):
            self._send_configs(replace(snapshot, entry_decision=decision), observed)

    def _decide(self, observed: ObservedState) -> EntryDecision:
        state, now_s = self._daemon.app.states.current(), self._environment.clock.monotonic_s()
        snapshot, candidates, command = state.snapshot, assess_nodes(state), self._command
        stored = snapshot.entry_decision or EntryDecision()
        balancer_s = BALANCER_DELAY_S if snapshot.entry and snapshot.entry.health_port else 0.0
        projects, grace_s = list_named_projects(snapshot), max(balancer_s, GRACE_S)
        decision = self._planner.decide(stored, candidates, projects, now_s, balancer_s)
        decision = judge_addresses(decision, list_probes(snapshot), self._addresses.failures)
        describe_wait = partial(self._describe_wait, decision, observed)
        return replace(
            self._planner.release(decision, candidates, describe_wait, grace_s, now_s),
            commanded_node_id=command.confirmed if command else None,
            command_error=command.error if command else "",
        )

    def _describe_wait(
        self, decision: EntryDecision, observed: ObservedState, leaving: EntryNode
    ) -> str:
        """Return what still sends clients to a withdrawn node; empty: nothing does."""
        # Nodes behind one router share a public address, which stays in the records.
        own = set(leaving.addresses).difference(*(other.addresses for other in decision.nodes))
        if wait := self._describe_dns_wait(own):
            return wait
        node = observed.nodes.get(leaving.node_id)
        if self._command and (wait := self._command.describe_wait(leaving.node_id)):
            return wait
        if node is not None and node.condition is NodeCondition.DOWN:
            return ""
        if node is None or node.condition is NodeCondition.UNKNOWN:
            return "it has not reported to the leader"
        if node.entry and node.entry.is_passing:
            return "its health URL still reports success"
        if awaits_handover(leaving.node_id, observed, [item.node_id for item in decision.nodes]):
            return "it still has a floating address"
        return ""

    async def _store(self, snapshot: Snapshot, decision: EntryDecision | None) -> bool:
        environment, key = self._environment, ENTRY_DECISION_KEY
        revision = await commit_with_events(
            environment.store,
            snapshot,
            self._daemon.term.fence,
            environment.clock.unix_s(),
            [Put(key, encode(decision)) if decision else Delete(key)],
            list(list_entry_events(snapshot, decision)) if decision else [],
        )
        if revision:
            await environment.mirror.wait_revision(revision)
        return bool(revision)

    def _send_configs(self, snapshot: Snapshot, observed: ObservedState) -> None:
        if ENTRY_KEY in snapshot.damaged:  # unreadable settings are not empty ones
            return
        entry_ids = {node.node_id for node in (snapshot.entry_decision or EntryDecision()).nodes}
        visited, floating = list_visited_nodes(snapshot), build_floating_configs(snapshot, observed)
        port = snapshot.entry.health_port if snapshot.entry else 0
        for key, node in observed.nodes.items():
            if node.entry is not None:  # otherwise its daemon is still starting
                config = EntryConfig(key in entry_ids, key in visited, port, floating.get(key))
                self._daemon.streams.send_entry_config(key, config)
