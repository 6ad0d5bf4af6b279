"""Shows the plan of a rolling reboot, starts it, and follows it through changes of the leader."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import math
from typing import Final

from dray.cli.base.context import Context
from dray.cli.terminal.confirm import require_confirmation
from dray.cli.terminal.status_line import StatusLine
from dray.cli.workflows.diagnostics.changed_files import list_reboot_warnings
from dray.client import Client, Write
from dray.clock import SystemClock
from dray.errors import DeadlineExceeded, FailedPrecondition, NotLeader, Unavailable
from dray.utils.polling import poll
from dray.views import GetRebootResponse, RebootPhase

POLL_INTERVAL_S: Final = 1.0
SILENCE_MIN_S: Final = 900.0  # without any response; a sole manager is away during its reboot


def confirm_and_start(args: argparse.Namespace, context: Context) -> bool:
    """Print the order and the outages, and start unless this is a dry run; return whether so."""
    plan = context.call(
        lambda client: client.start_reboot(
            args.nodes, Write(dry_run=True), timeout_s=args.step_timeout
        )
    )
    print(f"reboots one at a time: {', '.join(plan.nodes)}", file=context.out)
    for outage in plan.outages:
        print(f"while {outage.if_lost or 'a host'} reboots: {outage.effect}", file=context.out)
    if plan.paused_services:
        names = ", ".join(plan.paused_services)
        print(f"these restart when their data moves to a replica: {names}", file=context.out)
    elif not plan.outages:
        print("no service is expected to be down", file=context.out)
    context.out.flush()
    for warning in context.call(lambda client: list_reboot_warnings(client, plan.nodes)):
        context.warn(f"warning: {warning}")
    if args.dry_run:
        return False
    require_confirmation(args, context, "Reboot them?")
    context.call(lambda client: client.start_reboot(args.nodes, timeout_s=args.step_timeout))
    return True


async def follow_reboot(client: Client, context: Context) -> None:
    """Print the progress until the reboot ends.

    Raises:
        FailedPrecondition: It has stopped.
        Unavailable: No manager has responded for as long as a step may take.
    """
    try:
        with StatusLine(context.err) as line:
            response = await _wait_for_end(client, line)
    except asyncio.CancelledError:
        context.warn("the cluster continues; `dray cluster reboot --stop` stops it")
        raise
    assert response.reboot is not None
    if response.reboot.done:
        print(f"rebooted: {', '.join(response.reboot.done)}", file=context.out)
    if response.reboot.failure:
        drained = describe_drained_node(response)
        raise FailedPrecondition(
            f"the reboot has stopped: {response.reboot.failure}{drained}",
            hint="fix the cause, then run `dray cluster reboot --resume`",
        )


def describe_drained_node(response: GetRebootResponse) -> str:
    """Return a remark on the node that a stopped reboot leaves drained, if there is one."""
    names = response.pending[:1] if response.reboot and response.reboot.has_drained else ()
    return "".join(f"; {name} stays drained" for name in names)


async def _wait_for_end(client: Client, line: StatusLine) -> GetRebootResponse:
    responded_s, silence_max_s = 0.0, SILENCE_MIN_S
    async for waited_s in poll(SystemClock(), POLL_INTERVAL_S, math.inf):
        with contextlib.suppress(Unavailable, DeadlineExceeded, NotLeader):  # a manager reboots
            response = await client.get_reboot()
            if (reboot := response.reboot) is None:
                raise FailedPrecondition("the cluster has no record of the reboot any more")
            if reboot.failure or reboot.phase is RebootPhase.DONE:
                return response
            responded_s, silence_max_s = waited_s, max(SILENCE_MIN_S, reboot.timeout_s)
            if reboot.waiting:
                total = len(reboot.done) + len(response.pending)
                line.show(f"{len(reboot.done)} of {total} hosts done; {reboot.waiting}")
        if waited_s - responded_s > silence_max_s:
            break
    raise Unavailable(
        f"no manager has responded for {silence_max_s:g} s",
        hint="the reboot continues when they are back; `dray cluster reboot --resume` follows it",
    )
