"""Tells the user of `dray import compose` about the node's login, asks for it, and awaits it."""

from __future__ import annotations

import argparse
import sys
from typing import TYPE_CHECKING, Final

from dray.cli.terminal.confirm import ask_yes_no
from dray.clock import SystemClock
from dray.errors import DeadlineExceeded, FailedPrecondition, UsageError
from dray.utils.polling import poll

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client
    from dray.views import LoginPlan

POLL_INTERVAL_S: Final = 0.25
FETCH_TIMEOUT_S: Final = 30.0
_WITHOUT_LOGIN: Final = (
    "every command but `exec`, `logs` and `ps` of a local container needs a `dray login` there"
)


def describe_plan(login: LoginPlan | None, project: str, node: str) -> str:
    """Return the line of the import's plan."""
    if login is None:
        return f"warning: the scripts on {node} get no login for {project}: {_WITHOUT_LOGIN}"
    return (
        f"note: on {node}, {login.holders} will have the login {login.user} for {project}, "
        "so that scripts keep working; --no-login omits it"
    )


def require_consent(
    args: argparse.Namespace, context: Context, login: LoginPlan | None, node: str
) -> None:
    """Ask before a worker gets a login. `--yes` is no answer, since either one can do harm.

    Raises:
        UsageError: Nobody can be asked.
        FailedPrecondition: The user declined.
    """
    if login is None or not login.needs_consent:
        return
    fact = (
        f"{node} is a worker. With the login, {login.holders} there can run privileged "
        "containers on every node"
    )
    hint = f"add --login, or else --no-login: then {_WITHOUT_LOGIN}"
    if args.yes or not sys.stdin.isatty():
        raise UsageError(f"{fact}; nothing was changed", hint=hint)
    if not ask_yes_no(context, f"{fact}. Leave it?"):
        raise FailedPrecondition("nothing was changed", hint=f"with --no-login, {_WITHOUT_LOGIN}")


async def report_login(client: Client, context: Context, project: str) -> None:
    """Wait until the node of an imported project has its login, and say whether it has one.

    Raises:
        DeadlineExceeded: The node has not fetched it.
    """
    async for _ in poll(SystemClock(), POLL_INTERVAL_S, FETCH_TIMEOUT_S):
        reply = await client.get_takeover(project)
        node, login = reply.takeover.node if reply.takeover else "its node", reply.login
        if login is None:
            context.warn(
                f"the scripts on {node} have no login for {project}; "
                f"`dray import compose {project} --login` leaves one"
            )
            return
        if login.certified_unix_s:
            context.warn(f"the users of Docker's socket on {node} have the login {login.name}")
            return
    raise DeadlineExceeded(
        f"{project} is imported, but {node} has not fetched the login for its scripts yet",
        hint="`dray status` shows why; the node needs this version of dray",
    )
