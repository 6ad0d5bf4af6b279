"""Runs the steps of `dray leave`, which removes this host from its cluster.

    check ─▶ drain, remove the node ─▶ leave etcd ─▶ stop daemons ─▶ clean up ─▶ remove files

Every step is idempotent, so the command can be retried after any failure. Files are removed last,
because they record what is left to do.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from dray.errors import DeadlineExceeded, DrayError, FailedPrecondition

__all__ = [
    "CleanupResult",
    "LeaveActions",
    "LeaveOptions",
    "NodeRegistration",
    "StoreMembership",
    "check",
    "leave",
]

POLL_INTERVAL_S: Final = 1.0
SERVICES_SHOWN_MAX: Final = 3
_DAEMON_STOP_ORDER: Final = ("docker-api", "node", "scheduler", "etcd")
_FORCE_HINT: Final = "--force leaves anyway"


class NodeRegistration(Protocol):
    """The operations on this host's node in the cluster's registry."""

    async def stays(self) -> str:
        """Describe the tasks that cannot be rescheduled; empty if all can."""

    async def drain(self) -> None:
        """Drain the node, so that its tasks are rescheduled."""

    async def services(self) -> Sequence[str]:
        """Return the services that still have tasks here, one for each task."""

    async def remove(self) -> None:
        """Remove the node from the cluster; it may be removed already."""


class StoreMembership(Protocol):
    """This manager's membership in the cluster's etcd."""

    async def obstacle(self) -> str:
        """Return why the cluster would lose quorum without this member; empty if it would not."""

    async def leave(self) -> None:
        """Remove the local etcd member; it may be removed already."""


class CleanupResult(Protocol):
    """The result of `dray.node.cleanup`."""

    @property
    def containers(self) -> int:
        """How many containers were removed."""

    @property
    def volumes(self) -> Sequence[str]:
        """Names of the cluster's volumes that are still there."""

    @property
    def volumes_removed(self) -> int:
        """How many volumes were removed."""


@dataclass(frozen=True, slots=True)
class LeaveActions:
    """The operations that `leave` performs on the host and its cluster.

    Attributes:
        registry: None if the cluster is unreachable or the host has no node.
        store: None if the host runs no etcd member.
        stop: Stops and disables a daemon, which may not exist.
        clean_up: Removes containers and their network.
        restore_engine_settings: Restores Docker's settings; returns why it could not, or "".
        remove_files: Removes settings, certificates and data; blocks.
        say: Prints progress.
    """

    registry: NodeRegistration | None
    store: StoreMembership | None
    stop: Callable[[str], Awaitable[None]]
    clean_up: Callable[[], Awaitable[CleanupResult]]
    restore_engine_settings: Callable[[], Awaitable[str]]
    remove_files: Callable[[], None]
    say: Callable[[str], None]


@dataclass(frozen=True, slots=True)
class LeaveOptions:
    """The options of `dray leave`.

    Attributes:
        is_forced: Leave without checks or waiting, even if tasks or the cluster lose something.
        timeout_s: How long to wait for tasks to move away.
    """

    is_forced: bool = False
    timeout_s: float = 300.0


async def check(actions: LeaveActions) -> None:
    """Check that the tasks and the cluster can do without this host.

    Raises:
        FailedPrecondition: They cannot.
        DrayError: The cluster does not respond any more.
    """
    reason = "" if actions.store is None else await actions.store.obstacle()
    if not reason and actions.registry is not None:
        reason = await actions.registry.stays()
    if reason:
        raise FailedPrecondition(reason, hint=_FORCE_HINT)


async def leave(actions: LeaveActions, options: LeaveOptions) -> CleanupResult:
    """Remove this host from its cluster, and return the result of the clean-up.

    Raises:
        FailedPrecondition: Tasks or the cluster cannot do without it. Nothing has changed.
        DeadlineExceeded: Tasks are still here; the node stays drained.
        DrayError: A step failed; the command can be retried.
    """
    if not options.is_forced:
        await check(actions)
    if actions.registry is not None:
        if not options.is_forced:
            await actions.registry.drain()
            await _wait_until_drained(actions.registry, options.timeout_s, actions.say)
        await actions.registry.remove()
    if actions.store is not None:
        await _leave_etcd(actions.store, actions.say, is_forced=options.is_forced)
    for name in _DAEMON_STOP_ORDER:
        await actions.stop(name)
    actions.say("stopping containers, with their hooks and grace periods")
    result = await actions.clean_up()
    if reason := await actions.restore_engine_settings():
        actions.say(reason)
    await asyncio.to_thread(actions.remove_files)
    return result


async def _leave_etcd(
    store: StoreMembership, report: Callable[[str], None], *, is_forced: bool
) -> None:
    try:
        await store.leave()
    except DrayError as error:
        if not is_forced:
            raise
        report(f"etcd still counts this host as a member: {error.message}")


async def _wait_until_drained(
    registry: NodeRegistration, timeout_s: float, report: Callable[[str], None]
) -> None:
    """Wait until no task is left, reporting each change.

    Raises:
        DeadlineExceeded: Some are still there.
    """
    last_text = ""
    try:
        async with asyncio.timeout(timeout_s):
            while services := await registry.services():
                text = _describe_tasks(services)
                if text != last_text:
                    report(f"waiting for {text} to move away")
                    last_text = text
                await asyncio.sleep(POLL_INTERVAL_S)
    except asyncio.CancelledError:
        report("the node stays drained: run the command again, or undo it: `dray node activate`")
        raise
    except TimeoutError:
        raise DeadlineExceeded(
            f"after {timeout_s:g} s the node still has {last_text or 'tasks'}; it stays drained",
            hint=(
                "`dray explain SERVICE` says why; run the command again to keep waiting; "
                f"{_FORCE_HINT}"
            ),
        ) from None


def _describe_tasks(services: Sequence[str]) -> str:
    """Return how many tasks there are, and whose: "2 tasks (shop/db, shop/web)"."""
    names = sorted(set(services))
    more = f" and {len(names) - SERVICES_SHOWN_MAX} more" if len(names) > SERVICES_SHOWN_MAX else ""
    count = "1 task" if len(services) == 1 else f"{len(services)} tasks"
    return f"{count} ({', '.join(names[:SERVICES_SHOWN_MAX])}{more})"
