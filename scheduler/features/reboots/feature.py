"""Serves the RPCs of rolling reboots, and runs the leader's loop for them."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial
from typing import Final

from dray.api.v1 import cluster_pb2
from dray.cluster.relay_messages import OpenRelay, RebootOrder
from dray.daemon.failures import log_failure
from dray.errors import DrayError, FailedPrecondition, NotFound, NotLeader
from dray.model import EventKind, EventLevel
from dray.names import NodeId
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.application.feature import Feature, Handlers, LeadingDaemon, Loops
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.core.long_operations import LongOperation, check_may_start
from dray.scheduler.commands.event_commit import commit_with_events
from dray.scheduler.features.cluster.core.node_data import check_drain_keeps_databases
from dray.scheduler.features.reboots.core import machine
from dray.scheduler.features.reboots.core.drafts import draft_step
from dray.scheduler.features.reboots.core.observations import build_facts, list_moved_with_data
from dray.scheduler.features.risks.core.effects import UNKNOWN
from dray.scheduler.features.risks.feature import TIMEOUT_S as PREDICTION_TIMEOUT_S
from dray.scheduler.features.risks.feature import RiskHandlers
from dray.scheduler.features.upgrades.core.facts import NodeFacts
from dray.scheduler.features.upgrades.feature import UpgradeService
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.state.core.lookup import find_node
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare
from dray.views import (
    CheckDrainResponse,
    GetRebootResponse,
    Reboot,
    RebootPhase,
    Risk,
    StartRebootResponse,
    UpdateRebootResponse,
)

POLL_INTERVAL_S: Final = 1.0
IDLE_POLL_INTERVAL_S: Final = 60.0
ORDER_TIMEOUT_S: Final = 25.0
OUTAGES_SHOWN_MAX: Final = 200
_PARALLEL_CHECKS_MAX: Final = 64


class RebootService(Handlers):
    """The rolling reboots of one scheduler."""

    @Rpc("StartReboot", Right.OPERATE, Routing.LEADER, forward_timeout_s=PREDICTION_TIMEOUT_S + 40)
    async def start_reboot(self, request: cluster_pb2.StartRebootRequest) -> HandlerResult:
        """Store a new reboot, or preview it."""
        context, facts = await self._observe()
        named = {find_node(context.snapshot, name).node_id for name in request.nodes}
        nodes = [node for node in facts.cluster.nodes if not named or node.node_id in named]
        for node in nodes:
            check_drain_keeps_databases(context.snapshot, context.observed.nodes, node.node_id)
        await self._check_hosts([node for node in nodes if node.node_id in facts.boot_ids])
        moved = await asyncio.to_thread(
            list_moved_with_data, context.snapshot, {node.node_id for node in nodes}
        )
        outages = machine.select_outages(await self._predict({node.name for node in nodes}), moved)
        paused = tuple(f"{key.project}/{key.service}" for key in sorted(moved))[:OUTAGES_SHOWN_MAX]

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            conditions = check_may_start(snapshot, LongOperation.REBOOT)
            reboot = machine.start_reboot(nodes, outages, facts, request.timeout_s, call)
            names = tuple(node.name for node in machine.order_nodes(nodes, facts))
            shown = tuple(outages[:OUTAGES_SHOWN_MAX])
            reply = StartRebootResponse(
                reboot=reboot, nodes=names, outages=shown, paused_services=paused
            )
            step = machine.replace_reboot(snapshot.reboot, reboot, facts)
            write = draft_step(snapshot, step, call)
            return replace(write, compares=(*write.compares, *conditions), reply=reply)

        return await self._writer.commit_or_dry_run(request, draft)

    @Rpc("UpdateReboot", Right.OPERATE)
    async def update_reboot(self, request: cluster_pb2.UpdateRebootRequest) -> HandlerResult:
        """Stop the latest reboot, or resume it."""

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            reboot = snapshot.reboot
            if reboot is None or reboot.phase is RebootPhase.DONE:
                raise NotFound("no reboot is unfinished", hint="`dray cluster reboot` starts one")
            step = machine.RebootStep(reboot)
            conditions: tuple[Compare, ...] = ()
            if request.stop and reboot.is_running:
                step = machine.stop_reboot(reboot, f"{call.user or 'a user'} has stopped it")
            elif not (request.stop or reboot.is_running):
                conditions = check_may_start(snapshot, LongOperation.REBOOT)
                generation = snapshot.cluster.generation
                step = machine.RebootStep(replace(reboot, failure="", generation=generation))
            reply = UpdateRebootResponse(reboot=step.reboot)
            write = draft_step(snapshot, step, call)
            return replace(write, compares=(*write.compares, *conditions), reply=reply)

        return await self._writer.commit_or_dry_run(request, draft)

    @Rpc("GetReboot", Right.INSPECT)
    async def get_reboot(self, _: cluster_pb2.GetRebootRequest) -> HandlerResult:
        """Return the latest reboot."""
        state = self._states.current()
        reboot, nodes = state.snapshot.reboot, state.snapshot.nodes
        pending = (nodes[n].name for n in (reboot.pending_node_ids if reboot else ()) if n in nodes)
        return HandlerResult(GetRebootResponse(reboot=reboot, pending=tuple(pending)), state)

    async def _observe(
        self, drain: CheckDrainResponse | None = None
    ) -> tuple[PlanningContext, machine.RebootFacts]:
        cluster = await self._app.get(UpgradeService).collect_facts(
            self._environment.mirror.snapshot
        )
        state = self._states.current()
        if state.leader_state is None:
            raise NotLeader("there is no leader", hint="try again in a moment")
        observed, ids = state.leader_state.observed, self._environment.ids
        context = PlanningContext(state.snapshot, observed, state.now_unix_s, ids, state.task_index)
        facts = await self._states.run_in_thread_if_large(
            state, lambda _: build_facts(context, cluster, drain)
        )
        return context, facts

    async def _predict(self, names: set[str]) -> list[Risk]:
        result = await self._app.get(RiskHandlers).list_risks(cluster_pb2.ListRisksRequest())
        outages = (risk for risk in result.reply.risks if risk.kind != "backup")
        risks = [risk for risk in outages if risk.if_lost in {"", *names}]
        if unknown := [risk for risk in risks if risk.severity == UNKNOWN]:
            raise FailedPrecondition(
                f"the outages cannot be predicted: {unknown[0].effect}", hint=unknown[0].fix
            )
        return risks

    async def _check_hosts(self, nodes: list[NodeFacts]) -> None:
        """Refuse before the first drain if any host could not reboot itself."""
        slots = asyncio.Semaphore(_PARALLEL_CHECKS_MAX)

        async def check(node: NodeFacts) -> str:
            async with slots:
                problem = await self._send_order(node.node_id, "")
            return problem and f"{node.name} cannot reboot itself: {problem}"

        if problems := list(filter(None, await asyncio.gather(*map(check, nodes)))):
            raise FailedPrecondition(
                problems[0], hint="name the other nodes, and reboot it by hand"
            )

    async def _send_order(self, node_id: NodeId, boot_id: str) -> str:
        """Return why a node has not confirmed the order; empty if it has."""
        request = OpenRelay(reboot_host=RebootOrder(boot_id))
        try:
            async with (
                asyncio.timeout(ORDER_TIMEOUT_S),
                self._environment.relays.open(node_id, request) as relay,
            ):
                async for _ in relay.output():
                    pass
        except DrayError as error:
            return error.message
        except TimeoutError:
            return "it does not respond"
        return ""

    async def lead(self, fence: Compare) -> None:
        """Advance reboots until cancelled."""
        clock, mirror = self._environment.clock, self._environment.mirror
        await mirror.wait_revision(fence.revision)
        progress, since_s = None, 0.0
        while True:
            seen, reboot = mirror.revision, None
            with log_failure(self._environment.log, "reboot not advanced", DrayError):
                reboot = mirror.snapshot.reboot
                current = reboot and replace(reboot, waiting="")
                if current != progress:
                    progress, since_s = current, clock.monotonic_s()
                if reboot and reboot.is_running:
                    await self._step(reboot, fence, clock.monotonic_s() - since_s)
            longest_s = POLL_INTERVAL_S if reboot and reboot.is_running else IDLE_POLL_INTERVAL_S
            await mirror.sleep_until_next_poll(seen, clock, POLL_INTERVAL_S, longest_s)

    async def _step(self, reboot: Reboot, fence: Compare, waited_s: float) -> None:
        environment, drain = self._environment, None
        node_id = next(iter(reboot.pending_node_ids), None)
        if reboot.phase is RebootPhase.DRAINING and node_id in environment.mirror.snapshot.nodes:
            request = cluster_pb2.CheckDrainRequest(nodes=[str(node_id)])
            drain = (await self._app.get(RiskHandlers).check_drain(request)).reply
        context, facts = await self._observe(drain)
        if context.snapshot.reboot != reboot:  # a user has stopped it meanwhile
            return
        step = machine.advance(reboot, facts, waited_s)
        if step.orders_reboot and node_id:
            # A host that obeys may go down before it responds, so only the timeout ends the wait.
            if problem := await self._send_order(node_id, reboot.boot_id):
                name = context.node_name(node_id)
                environment.log.warning("reboot not confirmed", node=name, error=problem)
        elif step.reboot != reboot:
            call = WriteContext(reboot.reboot_id, environment.clock.unix_s(), user=reboot.by)
            try:
                draft = draft_step(context.snapshot, step, call, context.observed)
            except FailedPrecondition as refusal:  # of the next node's drain
                step = machine.stop_reboot(reboot, refusal.message)
                draft = draft_step(context.snapshot, step, call)
            events = _list_events(context, reboot, step.reboot)
            keys = tuple(compare.key for compare in draft.compares)
            if revision := await commit_with_events(
                environment.store,
                context.snapshot,
                fence,
                call.now_unix_s,
                draft.operations,
                events,
                keys,
            ):
                await environment.mirror.wait_revision(revision)


def _list_events(context: PlanningContext, before: Reboot, after: Reboot) -> list[EventDraft]:
    level, text = EventLevel.INFO, ""
    if after.failure:
        level, text = EventLevel.WARNING, f"has stopped: {after.failure}"
    elif after.phase is RebootPhase.DONE:
        text = "has finished"
    elif after.phase is RebootPhase.REBOOTING and before.phase is not after.phase:
        text = f"reboots {context.node_name(after.pending_node_ids[0])}"
    message = f"the rolling reboot {text}"
    event = EventDraft(EventKind.CLUSTER, level, "reboot", message, message, by=after.by)
    return [event] if text else []


def _list_leader_loops(daemon: LeadingDaemon) -> Loops:
    return {"reboots": partial(daemon.app.get(RebootService).lead, daemon.term.fence)}


REBOOTS: Final = Feature(handlers=(RebootService,), leader_loops=_list_leader_loops)
