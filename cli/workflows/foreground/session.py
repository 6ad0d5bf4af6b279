"""Follows a deployment until its containers exit or a signal arrives, and then stops it."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import signal
import threading
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from dray.cli.base.arguments import reports_as_compose
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.views.log_lines import LogLineFormatter
from dray.cli.workflows.foreground.abort_policy import AbortPolicy
from dray.cli.workflows.foreground.exit_mode_overrides import adapt_project
from dray.cli.workflows.foreground.output import LogPrinter
from dray.cli.workflows.services.stop import stop_services
from dray.cli.workflows.wait.exited import ExitPoller, fetch_tasks
from dray.cluster.exits import ContainerExit, has_ended
from dray.deploy.waiting import check_result, wait_for_result
from dray.errors import DeployTimedOut, FailedPrecondition
from dray.machine.systemd_state import is_shutting_down
from dray.model import JOB_KINDS
from dray.views import (
    ChangeKind,
    LogQuery,
    RolloutState,
    ServiceChange,
    SlotState,
    Task,
    WaitGoal,
    WaitOutcome,
    WaitQuery,
)

if TYPE_CHECKING:
    from dray.client import Client
    from dray.compose import Loaded

_STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)


class Foreground:
    """An attached `dray up`: call `prepare` and `adapt`, apply the project, then `follow`."""

    def __init__(
        self, client: Client, context: Context, args: argparse.Namespace, loaded: Loaded
    ) -> None:
        """Select the services; raises `FailedPrecondition` if a flag names another one."""
        self._client, self._context, self._args = client, context, args
        self._project = loaded.project.name
        attached, self._policy = _select_services(args, loaded)
        names = {spec.name: spec.task.container_name for spec in loaded.project.services}
        formatter = partial(
            LogLineFormatter,
            has_prefix=not args.no_log_prefix,
            has_time=args.timestamps,
            is_color=context.is_color and context.out.isatty(),
            container_names=names if reports_as_compose(args) else None,
        )
        self._logs = LogPrinter(client, context, LogQuery(self._project, attached), formatter)
        self._earlier: Sequence[Task] = ()
        self._exits: list[ContainerExit] = []
        self._changes: dict[str, ServiceChange] = {}

    async def prepare(self) -> None:
        """Note the output and exits so far."""
        await self._logs.skip_old_lines()
        self._earlier = await fetch_tasks(self._client, self._project)
        for task in self._earlier:
            if task.state is SlotState.UNKNOWN and task.slot.service in self._policy.monitored:
                raise FailedPrecondition(
                    f"cannot tell whether {task.slot.service} has exited already: {task.reason}",
                    hint="see `dray status`; nothing was changed",
                )

    def adapt(self, loaded: Loaded) -> Loaded:
        """Return the project to apply."""
        running = {t.slot.service for t in self._earlier if not (t.is_replaced or has_ended(t))}
        project = adapt_project(loaded.project, loaded.config, self._policy, running)
        return replace(loaded, project=project)

    async def follow(self, changes: Sequence[ServiceChange]) -> int:
        """Print the logs until the end, and return the command's exit code."""
        policy, warn = self._policy, self._context.warn
        others = (ChangeKind.REMOVED, ChangeKind.KEPT)
        self._changes = {c.service: c for c in changes if c.kind not in others}
        revisions = {name: change.revision for name, change in self._changes.items()}
        poller = ExitPoller(self._client, self._project, revisions, self._earlier)
        async with self._logs.follow():
            with _catch_signals() as interrupted:
                warn("following the logs; Ctrl-C stops the services")
                await self._wait_for_end(poller, interrupted)
        awaited = [dependency for _, dependency in poller.list_awaited_healthy()]
        status = policy.choose_exit_code(self._exits, awaited)
        if interrupted.is_set():
            # systemd ends a unit's `up` for this host only, but a stop would reach all nodes.
            if await asyncio.to_thread(is_shutting_down):
                warn("the services are left running, because only this host shuts down")
                return ExitCode.CONVERGED
            warn("stopping the services; another Ctrl-C stops waiting for that")
            status = ExitCode.INTERRUPTED
        elif cause := policy.find_cause(self._exits):
            warn(f"stopping the services, because {cause}")
        else:
            if never_ran := self._list_never_ran(poller):
                warn(f"{min(never_ran)} did not run; see `dray ps -a -p {self._project}`")
            elif reports_as_compose(self._args) and not policy.code_from:
                return ExitCode.CONVERGED  # the exits have been printed
            elif status and not policy.code_from:
                warn(f"a container has failed, which counts as exit code {status:d}")
            return status
        if policy.code_from not in ("", *(ended.slot.service for ended in self._exits)):
            warn(f"{policy.code_from} has not finished, which counts as exit code {status:d}")
        async with self._logs.follow():
            stop_status = await self._stop_services(poller)
        if not status:
            poller.check_updates()
        return status or stop_status

    def _list_never_ran(self, poller: ExitPoller) -> frozenset[str]:
        """Return the monitored services of which no exit was seen."""
        names = self._policy.monitored - {ended.slot.service for ended in self._exits}
        if reports_as_compose(self._args) and not self._policy.code_from:
            # A unit's `stop` or `down` may come before a poll has seen the container.
            names &= {n for n, item in poller.services.items() if not item.record.spec.is_stopped}
        return names

    async def _wait_for_end(self, poller: ExitPoller, interrupted: asyncio.Event) -> None:
        clock, monitored = self._client.clock, self._policy.monitored
        deadline_s, unstarted = clock.monotonic_s() + self._args.timeout, set(monitored)
        while True:
            exits = await poller.poll()
            await self._check_not_replaced(poller)
            self._exits += exits
            for ended in exits:
                is_exempt = self._policy.on_exit and not self._policy.find_cause([ended])
                self._context.warn(f"{ended}; the others go on" if is_exempt else str(ended))
            if interrupted.is_set() or self._policy.find_cause(exits):
                return
            poller.check_updates()
            poller.check_startable()
            if not poller.list_active(monitored):
                return
            unstarted &= poller.list_unstarted()
            if unstarted and clock.monotonic_s() > deadline_s:
                target = f"{self._project}/{min(unstarted)}"
                raise DeployTimedOut(
                    f"{target} has not started after {self._args.timeout:g} s",
                    hint=f"see `dray explain {target}`, or raise --wait-timeout",
                )

    async def _check_not_replaced(self, poller: ExitPoller) -> None:
        """Raise `DeployFailed` if an exit of another release could decide the exit status."""
        if not (self._policy.on_exit or self._policy.on_failure):
            return
        for name, service in poller.services.items():
            change, revision = self._changes[name], service.record.revision
            if revision > change.revision and not service.record.spec.is_stopped:
                query = WaitQuery(self._project, (change,), goal=WaitGoal.STORED)
                result = await wait_for_result(self._client, query)
                if result.outcome is WaitOutcome.REPLACED:
                    check_result(self._project, result)
                self._changes[name] = replace(change, revision=revision)

    async def _stop_services(self, poller: ExitPoller) -> int:
        """Stop the named services, or all. Exited containers stay, for `ps -a` and `cp`."""
        active, names = poller.list_active(poller.services), []
        for name, service in poller.services.items():
            rollout = service.rollout
            may_roll_back = rollout is not None and rollout.state is not RolloutState.COMPLETED
            is_named = not self._args.services or name in self._args.services
            if is_named and (name in active or may_roll_back):
                names.append(name)
        if not names:
            return ExitCode.CONVERGED
        quiet = Context(self._context.settings, self._context.err, self._context.err)
        return await stop_services(self._args, quiet, self._project, names)


def _select_services(
    args: argparse.Namespace, loaded: Loaded
) -> tuple[tuple[str, ...], AbortPolicy]:
    """Return the services whose logs are shown, and the policy for exits."""
    specs = [s for s in loaded.project.services if not s.dray.schedule and not s.mode.is_off]
    names = {spec.name for spec in specs}
    code_from = [args.exit_code_from] if args.exit_code_from else []
    if unknown := {*args.attach, *code_from} - names:
        raise FailedPrecondition(
            f"this command does not start a service {min(unknown)!r}",
            hint=f"it starts: {', '.join(sorted(names)) or 'none'}",
        )
    config: Any = loaded.config["services"]
    shown = names if args.attach_dependencies else args.services or names
    attached = set(args.attach) or {n for n in shown if config.get(n, {}).get("attach", True)}
    attached -= set(args.no_attach)
    jobs = {spec.name for spec in specs if spec.mode.kind in JOB_KINDS}
    awaited = [other for spec in specs for other in spec.depends_on if other.service in jobs]
    on_failure = args.abort_on_container_failure
    return tuple(sorted(attached)), AbortPolicy(
        frozenset((*(args.services or attached or names), *code_from)) & names,
        frozenset(job.service for job in awaited),
        frozenset(job.service for job in awaited if job.required),
        args.exit_code_from or "",
        on_exit=args.abort_on_container_exit or (bool(code_from) and not on_failure),
        on_failure=on_failure,
    )


@contextlib.contextmanager
def _catch_signals() -> Iterator[asyncio.Event]:
    """Yield an event that the first SIGINT or SIGTERM sets; the next one has its usual effect."""
    loop, event = asyncio.get_running_loop(), asyncio.Event()
    is_main = threading.current_thread() is threading.main_thread()
    handlers = {number: signal.getsignal(number) for number in _STOP_SIGNALS if is_main}

    def restore_handlers() -> None:
        for number, handler in handlers.items():
            signal.signal(number, handler)

    def handle_signal(*_: object) -> None:
        restore_handlers()
        loop.call_soon_threadsafe(event.set)

    for number in handlers:
        signal.signal(number, handle_signal)
    try:
        yield event
    finally:
        restore_handlers()
