"""Show the state of the cluster: leader, etcd, nodes, tasks and the last planning round."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Final

from dray.cli.command_line.arguments import add_format_flag
from dray.cli.context import Context
from dray.cli.exit_status import ExitCode

if TYPE_CHECKING:
    from dray.views import GetStatusResponse

__all__ = ["add_arguments", "run"]

_RECOVER_HINT: Final = (
    "if they are lost for good, run `dray recover-quorum` on one manager that is left"
)
_NO_SCHEDULER_HINT: Final = f"if most managers are down, start them; {_RECOVER_HINT}"
_NO_QUORUM_MESSAGE: Final = (
    "etcd has no quorum, so nothing can change; containers keep running. Start the members that "
    "are down"
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    add_format_flag(parser)


def run(_args: argparse.Namespace, context: Context) -> ExitCode:
    """Show the status; the exit status says whether there is a leader with quorum."""
    from dataclasses import replace

    from dray.cli.connection import call_cluster
    from dray.cli.views.details import StatusView
    from dray.clock import SystemClock
    from dray.cluster.ports import STORE_PORT
    from dray.errors import DeadlineExceeded, Unavailable

    try:
        reply = call_cluster(context, lambda client: client.get_status())
    except (Unavailable, DeadlineExceeded) as error:
        if context.settings.context is not None:  # a scheduler does not start without quorum
            error.hint = "; ".join(filter(None, (error.hint, _NO_SCHEDULER_HINT)))
        raise
    if is_lost := _has_lost_quorum(reply):  # nobody can record that the leader's lease expired
        reply = replace(reply, leader=None)
    context.print_result(StatusView(reply, SystemClock().unix_s()))
    if is_lost:
        is_managed = all(server.endpoint.endswith(f":{STORE_PORT}") for server in reply.etcd)
        context.warn(_NO_QUORUM_MESSAGE + (f"; {_RECOVER_HINT}" if is_managed else ""))
    return ExitCode.CONVERGED if reply.leader is not None else ExitCode.REFUSED


def _has_lost_quorum(reply: GetStatusResponse) -> bool:
    """Return whether no etcd member has a leader."""
    return bool(reply.etcd) and not any(
        server.is_healthy or server.is_leader for server in reply.etcd
    )
