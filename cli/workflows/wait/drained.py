"""Predicts which tasks a drain would not move, and waits until the node may be switched off."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Final

from dray.cli.base.exit_status import ExitCode
from dray.errors import DrayError, PermissionDenied
from dray.model import Availability, SlotKey
from dray.views import CheckDrainResponse, PlannedActionKind, SlotState
from dray.views.text import describe_risk, join_truncated

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client


_RISKS_TIMEOUT_S: Final = 3.0
_POLL_INTERVAL_MIN_S: Final = 1.0
_POLL_INTERVAL_MAX_S: Final = 4.0
_HARMFUL_SEVERITIES: Final = ("outage", "data-loss")
_ACTIVE_STATES: Final = frozenset({SlotState.RUNNING, SlotState.STARTING, SlotState.UNHEALTHY})
_NAMES_SHOWN_MAX: Final = 3


async def describe_staying_tasks(client: Client, node: str) -> str:
    """Return which tasks a drain of a node that begins now would not move; empty: none.

    Call this before the drain: once tasks are moving, they cannot be told from those that stay.

    Args:
        node: The node's name or id.
    """
    from dray.client import Write

    existing = (await client.get_node(node)).node
    if existing is None or existing.record.availability is Availability.DRAIN:
        return ""
    plan = await client.update_node(
        node, Write(dry_run=True), availability=Availability.DRAIN, force=True
    )
    if plan.header.is_observed is False:
        return ""  # without a leader there is no plan
    moving = {action.slot for action in plan.actions if action.to_node}
    leaving = moving | {
        action.slot for action in plan.actions if action.kind is PlannedActionKind.STOP
    }
    tasks = (await client.list_tasks(node=node)).tasks
    staying = [
        task.slot for task in tasks if task.state in _ACTIVE_STATES and task.slot not in leaving
    ]
    for project in sorted({slot.project for slot in staying}):
        # An update has started their successors elsewhere, so a drain has nothing to add.
        try:
            others = (await client.list_tasks(project=project)).tasks
        except PermissionDenied:  # a node that leaves sees only its own tasks
            break
        succeeded = {
            task.slot
            for task in others
            if task.node_id != existing.record.node_id and task.state in _ACTIVE_STATES
        }
        staying = [slot for slot in staying if slot not in succeeded]
    return _describe_unmovable_tasks(staying) if staying else ""


def _describe_unmovable_tasks(slots: Collection[SlotKey]) -> str:
    services = list(dict.fromkeys(f"{slot.project}/{slot.service}" for slot in slots))
    count = "1 task stays" if len(slots) == 1 else f"{len(slots)} tasks stay"
    names = join_truncated(services, _NAMES_SHOWN_MAX)
    pronoun = "it" if len(slots) == 1 else "them"
    return (
        f"{count} until another node can take {pronoun} ({names}); "
        f"`dray explain {services[0]}` says why"
    )


async def list_shutdown_warnings(client: Client, nodes: Sequence[str]) -> list[str]:
    """Return what switching drained nodes off would take down, as far as the leader says soon."""
    try:
        async with asyncio.timeout(_RISKS_TIMEOUT_S):
            reply = await client.check_drain(nodes, is_quick=True)
    except DrayError, TimeoutError:  # the result says so
        return ["what a shutdown would take down is unknown: `dray cluster risks`"]
    # Without a quorum nothing would move, but the drain moves those tasks before the shutdown.
    risks = (risk for risk in reply.risks if not (risk.kind == "quorum" and risk.project))
    return [describe_risk(risk) for risk in risks if risk.severity in _HARMFUL_SEVERITIES]


async def wait_until_safe(
    client: Client, context: Context, nodes: Sequence[str], timeout_s: float
) -> ExitCode:
    """Wait until the leader allows or refuses the shutdown of drained nodes."""
    subject = f"node {', '.join(nodes)}"
    undo = f"it stays drained until `dray node activate {' '.join(nodes)}`"
    shown: Sequence[str] = ()
    loop = asyncio.get_running_loop()
    asked_at_s = loop.time()
    try:
        async with asyncio.timeout(timeout_s):
            while (reply := await _check_drain(client, nodes)).waits and reply.is_drained:
                for wait in reply.waits:
                    if wait not in shown:
                        context.warn(f"{subject}: waiting: {wait}")
                shown = reply.waits
                await asyncio.sleep(_choose_poll_interval_s(loop.time() - asked_at_s))
                asked_at_s = loop.time()
    except TimeoutError:
        reasons = "; ".join(shown) or "the leader has not confirmed it yet"
        context.warn(
            f"{subject} is not safe to switch off after {timeout_s:g} s: {reasons}; {undo}"
        )
        return ExitCode.TIMED_OUT
    for risk in reply.risks:
        if risk.severity in (*_HARMFUL_SEVERITIES, "degraded"):
            context.warn(describe_risk(risk))
        elif risk.severity == "assumption" and reply.is_safe:
            context.warn(f"assumed for {risk.effect} ({risk.fix})")
    if reply.is_safe:
        print(f"{subject}: safe to switch off", file=context.out)
        return ExitCode.CONVERGED
    state = undo if reply.is_drained else "it is no longer drained"
    context.warn(f"{subject} is not safe to switch off; {state}")
    return ExitCode.REFUSED


def _choose_poll_interval_s(check_duration_s: float) -> float:
    """Wait longer after a slow check, which competes on the leader with the drain itself."""
    return min(max(3 * check_duration_s, _POLL_INTERVAL_MIN_S), _POLL_INTERVAL_MAX_S)


async def _check_drain(client: Client, nodes: Sequence[str]) -> CheckDrainResponse:
    """Ask the leader; an election is one more thing to wait for."""
    try:
        return await client.check_drain(nodes)
    except DrayError as error:
        if not error.retryable:
            raise
        return CheckDrainResponse(is_drained=True, waits=(error.message,))
