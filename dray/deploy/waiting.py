"""Follows a wait of the manager to its result, and turns a failure into an exception."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

from dray.errors import DeployFailed, DeployRolledBack, DeployTimedOut
from dray.views import ChangeKind, ServiceChange, WaitOutcome, WaitQuery, WaitResponse, WaitResult
from dray.views.waits import DEFAULT_WAIT_S

if TYPE_CHECKING:
    from dray.client import Client

_ERROR_BY_OUTCOME: Final = {
    WaitOutcome.ROLLED_BACK: DeployRolledBack,
    WaitOutcome.TIMED_OUT: DeployTimedOut,
    WaitOutcome.UNCONFIRMED: DeployTimedOut,
}


def select_timeout_s(timeout_s: float) -> float | None:
    """Return a query's timeout; the default one gives a slow server the time to listen."""
    return None if timeout_s == DEFAULT_WAIT_S else timeout_s


def name_services(names: Iterable[str], kind: ChangeKind) -> tuple[ServiceChange, ...]:
    """Return the changes of a query that waits for services at whatever revision they have."""
    return tuple(ServiceChange(name, kind) for name in names)


async def wait_for_result(
    client: Client, query: WaitQuery, show: Callable[[WaitResponse], None] = lambda _: None
) -> WaitResult:
    """Return the result of a wait, and pass each of its responses to `show`."""
    async with contextlib.aclosing(client.wait(query)) as responses:
        async for response in responses:
            show(response)
    assert response.result is not None
    return response.result


def find_error_type(result: WaitResult) -> type[DeployFailed] | None:
    """Return the kind of a result's failure, which also decides the exit status."""
    if result.outcome is WaitOutcome.CONVERGED:
        return None
    return _ERROR_BY_OUTCOME.get(result.outcome, DeployFailed)


def check_result(project: str, result: WaitResult) -> None:
    """Raise the failure of a result, with the last output and what runs now as notes."""
    if error_type := find_error_type(result):
        error = error_type(
            "; ".join((result.message, *result.reasons)),
            hint="; ".join(f"`{action.command}` {action.purpose}" for action in result.actions),
            context={"project": project} | ({"service": result.service} if result.service else {}),
        )
        for line in (*result.log_tail, *result.releases):
            error.add_note(line)
        raise error
