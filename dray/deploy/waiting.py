"""Waits for a project's services to converge or fail, by following a watch stream."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from dray.deploy.options import DEFAULT_TIMEOUT_S
from dray.deploy.rollout.progress import RolloutTracker, WaitOutcome
from dray.errors import DrayError, Unavailable
from dray.model import PORT_TIMEOUT_S
from dray.views import ChangeKind, ServiceChange, WatchKind
lazy from dray.utils.secret_text import hide_secrets

if TYPE_CHECKING:
    from dray.client import Client

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import RestartExplanation


# Nodes probe a busy port every second, and the user may just have freed it.
_RECHECK_DELAY_S: Final = 2.0

SERVICES_SHOWN_MAX: Final = 3  # they fit a terminal, and the first is usually the cause
LOG_TAIL_LINES: Final = 5
FETCH_TIMEOUT_S: Final = 5.0  # short: the user has already waited out the command's timeout


def select_awaited_revisions(changes: Iterable[ServiceChange]) -> dict[str, int]:
    """Return the revisions that a write has to converge to, by service."""
    return {
        change.service: change.revision
        for change in changes
        if change.kind not in (ChangeKind.REMOVED, ChangeKind.KEPT)
    }


async def wait_with_timeout(
    client: Client,
    project: str,
    progress: RolloutTracker,
    show: Callable[[list[str]], None],
    timeout_s: float,
) -> WaitOutcome:
    """Return the outcome, or `PENDING` after the timeout, which a canary's pauses extend.

    The default timeout also pauses while a task has yet to listen, which its node limits.
    """
    loop = asyncio.get_running_loop()
    deadline_at_s = loop.time() + timeout_s
    paused_at_s: float | None = None
    try:
        async with asyncio.timeout(timeout_s) as limit:

            def on_progress(lines: list[str]) -> None:
                nonlocal deadline_at_s, paused_at_s
                show(lines)
                is_paused = timeout_s == DEFAULT_TIMEOUT_S and progress.awaits_ports()
                if is_paused and paused_at_s is None:
                    paused_at_s = loop.time()
                elif not is_paused and paused_at_s is not None:
                    deadline_at_s, paused_at_s = deadline_at_s + loop.time() - paused_at_s, None
                extra_s = progress.total_canary_pause_s() + (PORT_TIMEOUT_S if is_paused else 0.0)
                limit.reschedule(deadline_at_s + extra_s)

            return await wait_for_outcome(client, project, progress, on_progress)
    except TimeoutError:
        return WaitOutcome.PENDING


async def wait_for_outcome(
    client: Client, project: str, progress: RolloutTracker, show: Callable[[list[str]], None]
) -> WaitOutcome:
    """Watch a project until the awaited services have converged or failed."""
    outcome = await _watch_until_outcome(client, project, progress, show)
    if outcome is not WaitOutcome.BLOCKED:
        return outcome
    await asyncio.sleep(_RECHECK_DELAY_S)
    return await _watch_until_outcome(client, project, progress, show)


async def _watch_until_outcome(
    client: Client, project: str, progress: RolloutTracker, show: Callable[[list[str]], None]
) -> WaitOutcome:
    # Tasks are far more numerous than services, so they are watched only when needed.
    for kinds in ([WatchKind.SERVICE], [WatchKind.SERVICE, WatchKind.TASK]):
        replies = client.watch(kinds, project, is_patient=True, with_environment=False)
        async with contextlib.aclosing(replies):
            async for reply in replies:
                if reply.is_reset:
                    progress.clear_state()
                show(progress.apply_changes(reply.changes, asyncio.get_running_loop().time()))
                if (outcome := progress.outcome()) is not WaitOutcome.PENDING:
                    return outcome
                if WatchKind.TASK not in kinds and progress.needs_task_states():
                    break
            else:
                break
    raise Unavailable("the cluster has stopped reporting on the project")


def list_failure_reasons(progress: RolloutTracker, outcome: WaitOutcome) -> list[str]:
    """Return what has kept the services from converging."""
    is_rollout = outcome in (WaitOutcome.ROLLED_BACK, WaitOutcome.PAUSED)
    return progress.rollout_failure_messages() if is_rollout else progress.problem_lines()


def describe_failure(
    outcome: WaitOutcome, service: str, timeout_s: float
) -> tuple[str, Mapping[str, str]]:
    """Return a message and next commands for an outcome other than success.

    Args:
        service: The first service that did not converge, `PROJECT/SERVICE`.

    Returns:
        A sentence, and commands with what each is for.
    """
    retry = {"dray up": "once the cause is fixed"}
    match outcome:
        case WaitOutcome.FAILED:
            text = f"{service} has failed and is not restarted"
            return (
                text,
                {**retry, f"dray restart {service}": "starts it again unchanged"},
            )
        case WaitOutcome.CRASH_LOOP:
            text = f"{service} is in a crash loop; the cluster keeps restarting it"
            return text, {f"dray explain {service}": "says why", **retry}
        case WaitOutcome.NOT_READY:
            text = f"{service} is unhealthy or has failed; the cluster keeps trying"
            return text, {f"dray explain {service}": "says why", **retry}
        case WaitOutcome.CRASHED:
            text = f"{service} has crashed after its update had completed, and is not rolled back"
            return text, {f"dray revert {service}": "rolls it back", **retry}
        case WaitOutcome.BLOCKED:
            text = f"{service} is blocked, and waiting does not help"
            return text, {f"dray explain {service}": "says why", **retry}
        case WaitOutcome.ROLLED_BACK:
            text = (
                f"rolled back: the new revision of {service} failed, and the previous one runs "
                "again"
            )
            return text, {**retry, f"dray history {service}": "lists both"}
        case WaitOutcome.PAUSED:
            text = f"the update of {service} has stopped after failures"
            return text, {**retry, f"dray revert {service}": "rolls it back"}
        case _:
            text = f"not done after {timeout_s:g} s; the cluster keeps trying"
            next_commands = {
                f"dray explain {service}": "says what is missing",
                f"dray logs {service}": "shows its output",
            }
            return text, next_commands


async def fetch_log_tails(client: Client, project: str, services: Sequence[str]) -> list[str]:
    """Return the last log lines of one task of each service, under its name.

    Args:
        services: Those that are not as they should be, the most important first.
    """
    fetches = (
        _fetch_service_tail(client, project, service) for service in services[:SERVICES_SHOWN_MAX]
    )
    try:
        async with asyncio.timeout(FETCH_TIMEOUT_S):
            return [line for lines in await asyncio.gather(*fetches) for line in lines]
    except TimeoutError:
        return []


async def _fetch_service_tail(client: Client, project: str, service: str) -> list[str]:
    try:
        reply = await client.explain_service(project, service, LOG_TAIL_LINES)
    except DrayError:
        return []  # the failure itself was reported; this is only extra
    return next(
        (_format_tail(restarting) for restarting in reply.restarting if restarting.log_lines), []
    )


def _format_tail(explanation: RestartExplanation) -> list[str]:
    slot = f"{explanation.slot.service}.{explanation.slot.slot}"
    texts = [entry.line.decode(errors="replace").rstrip("\r") for entry in explanation.log_lines]
    return [
        f"last output of {slot} on {explanation.node}:",
        *(f"    {hide_secrets(text)}" for text in texts),
    ]
