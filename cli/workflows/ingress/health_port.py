"""Sets the port of the nodes' health URL, and waits until they have opened it."""

from __future__ import annotations

from typing import Final

from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.client import Client
from dray.clock import SystemClock
from dray.utils.polling import poll

_POLL_INTERVAL_S: Final = 0.5
_TIMEOUT_S: Final = 20.0


async def set_health_port(client: Client, context: Context, port: int) -> ExitCode:
    """Store the port, or remove the URL with 0."""
    await client.update_entry(health_port=port)
    if not port:
        print("the nodes are closing their health URL", file=context.out)
        return ExitCode.CONVERGED
    problems: list[str] = []
    async for _ in poll(SystemClock(), _POLL_INTERVAL_S, _TIMEOUT_S):
        reply = await client.get_ingress()
        lacking = (node for node in reply.entry_nodes if node.health_problem)
        problems = [f"{node.node} has no health URL: {node.health_problem}" for node in lacking]
        if not (reply.header.is_observed and reply.entry_nodes and reply.health_port == port):
            problems = ["the leader has not confirmed the health URL"]
        if not problems:
            print(f"let your load balancer check http://NODE:{port}/", file=context.out)
            return ExitCode.CONVERGED
    for problem in problems:
        context.warn(problem)
    context.warn("the port stays set; see `dray ingress status`")
    return ExitCode.TIMED_OUT
