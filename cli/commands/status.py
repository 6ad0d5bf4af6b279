"""Show whether all is well: the problems with their causes and next commands, then key facts."""

from __future__ import annotations

import argparse
import contextlib
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from dray.cli.base.arguments import add_format_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.workflows.diagnostics.problems import UNKNOWN_PROBLEMS, fetch_problems
from dray.cluster.ports import STORE_PORT
from dray.cluster.problem_kinds import ProblemKind
from dray.errors import DeadlineExceeded, DrayError, Unavailable

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import Diagnosis, GetStatusResponse, Problem


EXAMPLES = {
    "dray status": "see whether all is well, and what to do if not",
    "dray status --check": "exit with 1 if a problem has lasted; a new one does not count yet",
}

_RISKS_TIMEOUT_S: Final = 1.0
_RECOVER_HINT: Final = (
    "if they are lost for good, run `dray cluster recover-quorum` on one manager that is left"
)
_NO_SCHEDULER_HINT: Final = f"if most managers are down, start them; {_RECOVER_HINT}"
_NO_SCHEDULER_VERDICT: Final = "Unknown: no manager responds. Containers do not need one to run."
_NO_QUORUM_MESSAGE: Final = (
    "etcd has no quorum, so nothing can change; containers do not need it to run. Start the "
    "members that are down"
)
# For when the exit status of `--check` seems to contradict the verdict.
_NEW_PROBLEM_NOTE: Final = (
    "--check exits with 0 for now: no problem has lasted long enough for an alert"
)
_RECENT_PROBLEM_NOTE: Final = (
    "--check exits with 1 for now: the alert of an earlier problem has not ended yet"
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "--check",
        action="store_true",
        help="exit with 1 if a problem has lasted long enough for an alert, even a silenced one; "
        "a newer problem is shown, but the exit status is 0",
    )
    parser.add_argument(
        "--history", action="store_true", help="list only problems, also those of the last 7 days"
    )
    parser.add_argument(
        "-v",
        "--verbose",
        action="store_true",
        help="cut nothing short, and add every etcd member and the scheduler's own figures",
    )
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Show the status; the exit status says whether there is a leader with quorum."""
    import asyncio

    from dray.cli.views.problems import ProblemsView
    from dray.cli.views.status_and_explain import StatusView
    from dray.cli.workflows.diagnostics.output import print_lines
    from dray.cluster.quorum_loss import is_quorum_lost
    from dray.views import Verdict

    problems: tuple[Problem, ...] | None = None
    risks = ""

    async def fetch(client: Client) -> GetStatusResponse:
        nonlocal problems, risks
        status, problems = await asyncio.gather(
            client.get_status(with_diagnosis=True),
            _try_fetch_problems(client, with_ended=args.history),
        )
        if context.is_table and not args.history:
            risks = await _summarize_risks(client, status)
        return status

    try:
        reply = context.call(fetch)
    except (Unavailable, DeadlineExceeded) as error:
        if context.settings.context is not None:  # a scheduler does not start without quorum
            error.hint = "; ".join(filter(None, (error.hint, _NO_SCHEDULER_HINT)))
            if context.is_table and context.out.isatty():
                print_lines(context, lambda _: [_NO_SCHEDULER_VERDICT], Verdict.UNKNOWN)
            elif context.is_table:  # scripts take any output for a response
                print(_NO_SCHEDULER_VERDICT, file=context.err)
        raise
    if is_lost := is_quorum_lost(reply.etcd):  # nobody can record that the leader's lease expired
        reply = replace(reply, leader=None)
    now_s, listed = context.unix_s(), problems or ()
    diagnosis = _complete_diagnosis(reply)
    view = StatusView(reply, now_s, listed, risks, diagnosis, args.verbose)
    if args.history or not context.is_table:
        context.print_result(ProblemsView(listed, now_s) if args.history else view)
    else:
        print_lines(context, view.lines, diagnosis.verdict)
    if is_lost and (args.history or not context.is_table):  # otherwise the diagnosis says so
        is_managed = all(server.endpoint.endswith(f":{STORE_PORT}") for server in reply.etcd)
        context.warn(_NO_QUORUM_MESSAGE + (f"; {_RECOVER_HINT}" if is_managed else ""))
    if problems is None and (args.check or args.history):
        context.warn(UNKNOWN_PROBLEMS)
        return ExitCode.REFUSED
    has_failed = args.check and any(not problem.ended_unix_s for problem in listed)
    if reply.leader is None:
        return ExitCode.REFUSED
    if args.check and has_failed != bool(diagnosis.problems):
        context.warn(_RECENT_PROBLEM_NOTE if has_failed else _NEW_PROBLEM_NOTE)
    return ExitCode.REFUSED if has_failed else ExitCode.CONVERGED


async def _summarize_risks(client: Client, status: GetStatusResponse) -> str:
    import asyncio

    from dray.cli.views.risks import summarize_risks
    from dray.cluster.quorum_loss import is_quorum_lost

    if status.header.is_observed and not is_quorum_lost(status.etcd):
        # The summary says that risks are unknown.
        with contextlib.suppress(DrayError, TimeoutError):
            async with asyncio.timeout(_RISKS_TIMEOUT_S):
                return summarize_risks(await client.list_risks(is_quick=True))
    return summarize_risks(None)


async def _try_fetch_problems(client: Client, *, with_ended: bool) -> tuple[Problem, ...] | None:
    """Return the problems; None: they are unknown, and the status is shown without them."""
    try:
        return await fetch_problems(client, with_ended=with_ended)
    except Unavailable, DeadlineExceeded:  # the caller says that they are unknown
        return None


def _complete_diagnosis(status: GetStatusResponse) -> Diagnosis:
    """Return the diagnosis, with a loss of quorum that the scheduler's last poll had not seen."""
    from dray.cluster.quorum_loss import describe_lost_quorum, is_quorum_lost
    from dray.views import Diagnosis, Verdict

    assert status.diagnosis is not None, "it was asked for"
    if not is_quorum_lost(status.etcd):
        return status.diagnosis
    others = (item for item in status.diagnosis.problems if item.kind != ProblemKind.QUORUM)
    return Diagnosis(Verdict.FAILING, (describe_lost_quorum(status.etcd), *others))
