"""Waits until a project is as it was asked to be, by following a watch.

`Progress` is pure: changes in, a verdict and lines for the person out.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import enum
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dray.cli.exit_status import ExitCode
from dray.cli.settings import OutputFormat
from dray.cli.views.changes import ChangesView, brief_lines, change_lines
from dray.cli.views.text import ports_text, requests_text, slots_text
from dray.cli.wait.crashes import Crashes
from dray.errors import Unavailable
from dray.model import JOB_KINDS, DependencyCondition, PublishedPort
from dray.views import (
    ChangeKind,
    ObjectChange,
    Rollout,
    RolloutState,
    Service,
    SlotState,
    WatchKind,
)

if TYPE_CHECKING:
    from dray.cli.context import Context
    from dray.client import Client

__all__ = ["Outcome", "Progress", "Standing", "finish", "has_ended", "until_ended"]

PORTS_SHOWN_MAX: Final = 5  # of one service in its line
PROBLEMS_SHOWN_MAX: Final = 3  # of one service when the wait is over


class Outcome(enum.Enum):
    """What became of what was asked for."""

    PENDING = 1
    CONVERGED = 2
    ROLLED_BACK = 3
    PAUSED = 4
    """A rollout stopped after failures and waits for an operator."""
    FAILED = 5
    """A job has ended with a failure, and is not run again."""
    CRASH_LOOP = 6
    """A service has kept crashing for as long as it is waited for."""


_ENDED: Final = {
    RolloutState.ROLLED_BACK: Outcome.ROLLED_BACK,
    RolloutState.ROLLING_BACK: Outcome.PENDING,
    RolloutState.PAUSED: Outcome.PAUSED,
}


@dataclass(frozen=True, slots=True)
class Standing:
    """How one service stands.

    Attributes:
        service: Its name.
        done: Slots that are as asked for, at most `desired`.
        desired: Slots asked for.
        text: The slots by state, or what is published of a service that is as asked for.
        watched_until_unix_s: Only time is missing: when it is over. 0: more than that, or nothing.
        problems: What keeps it from going on, the most frequent first.
        outcome: What became of it.
    """

    service: str
    done: int
    desired: int
    text: str
    problems: tuple[str, ...]
    outcome: Outcome
    watched_until_unix_s: float = 0.0


# What changes while a service stands as before: the port that a connection was tried from, as each
# try has another one, how much of an image has come, and whether a crashing container runs now.
_PASSING: Final = re.compile(r":\d+->|: (\d+ of )?\d+ MB$|it keeps crashing: ")
_AWAITED_JOB: Final = re.compile(r"waits for (\S+) to complete")  # as the planner words it
_COMPLETED: Final = DependencyCondition.COMPLETED
_DONE: Final = frozenset({SlotState.RUNNING, SlotState.COMPLETED})


class Progress:
    """What is known of the services that are waited for."""

    def __init__(self, wanted: Mapping[str, int], *, is_promotion: bool = False) -> None:
        """Wait for these services, by name, to converge at these revisions or newer ones.

        What goes on by hand alone counts as converged, unless that was just done (`is_promotion`).
        """
        self._requested = dict(wanted)
        self._wanted = dict(wanted)  # with the failed jobs that those wait for
        self._is_promotion = is_promotion
        self._services: dict[str, Service] = {}
        self._told: dict[str, str] = {}
        self._crashes = Crashes()

    def fold(self, changes: Iterable[ObjectChange], now_s: float = 0.0) -> list[str]:
        """Take changes, seen at a monotonic time; return a line for each service that changed."""
        lines: list[str] = []
        for change in changes:
            service = change.service
            if service is None:
                continue
            name = service.record.spec.name
            self._services[name] = service
            if name not in self._requested:
                continue
            self._crashes.see(service, now_s)
            line = _line(service)
            alike = _PASSING.sub("", line)
            if self._told.get(name) != alike:
                self._told[name] = alike
                lines.append(line)
        self._wanted = {**self._find_failed_jobs(), **self._requested}
        return lines

    def _find_failed_jobs(self) -> dict[str, int]:
        """Return the revisions of failed jobs, such as migrations, that hold up the request."""
        failed = {
            name: service.record.revision
            for name, service in self._services.items()
            if service.failed and name not in self._requested
            if self._is_job(name) and has_ended(service)
        }
        awaited = {
            job
            for name, revision in (self._requested.items() if failed else ())
            if name in self._services
            for job in _awaited_jobs(self._services[name], revision)
        }
        return {name: failed[name] for name in awaited & failed.keys()}

    def forget(self) -> None:
        """Forget all: it is told again."""
        self._services.clear()

    def outcome(self) -> Outcome:
        """Return what became of it; the worst of what has ended counts."""
        by_name = {name: self._outcome_of(name, number) for name, number in self._wanted.items()}
        failed = {name for name, each in by_name.items() if each is Outcome.FAILED}
        given_up = (Outcome.ROLLED_BACK, Outcome.PAUSED)
        blocking = {name for name, each in by_name.items() if each in given_up}
        blocking |= {name for name in failed if self._is_job(name)}
        hopeless = self._waits_for(failed, blocking)
        found = [
            outcome
            for name, outcome in by_name.items()
            if outcome is not Outcome.PENDING or name not in hopeless
        ]
        for outcome in (Outcome.ROLLED_BACK, Outcome.PAUSED, Outcome.FAILED, Outcome.CRASH_LOOP):
            if outcome in found and Outcome.PENDING not in found:
                return outcome
        return Outcome.PENDING if Outcome.PENDING in found else Outcome.CONVERGED

    def _is_job(self, name: str) -> bool:
        return self._services[name].record.spec.mode.kind in JOB_KINDS

    def _waits_for(self, failed: set[str], blocking: set[str]) -> set[str]:
        """Return the services that wait, directly or not, for something that will not happen.

        Args:
            failed: Services that will not complete.
            blocking: Failed jobs and updates, which meet no condition at all.
        """
        found: set[str] = set()
        while True:
            more = {
                name
                for name, service in self._services.items()
                if name not in found
                for each in service.record.spec.depends_on
                if (each.service in failed and each.condition is _COMPLETED)
                or (each.service in blocking and each.required)
                or each.service in found
            }
            if not more:
                return found
            found |= more

    def _outcome_of(self, name: str, revision: int) -> Outcome:
        service = self._services.get(name)
        if service is None:
            return Outcome.PENDING
        record, rollout = service.record, service.rollout
        if record.spec.mode.is_off and record.revision >= revision:
            # How an update before has ended says nothing of a service that is stopped.
            return Outcome.CONVERGED if service.is_converged else Outcome.PENDING
        if rollout is not None and rollout.to_revision >= revision and rollout.state in _ENDED:
            # Nothing may be left to take back while the earlier revision has yet to come up.
            is_back = rollout.state is not RolloutState.ROLLED_BACK or _done(service) == _all(
                service
            )
            return _ENDED[rollout.state] if is_back else Outcome.PENDING
        if record.revision < revision:
            return Outcome.PENDING
        is_own = rollout is not None and rollout.to_revision >= revision
        if service.is_converged or (is_own and self._is_by_hand(service)):
            return Outcome.CONVERGED
        if self._crashes.is_hopeless(name) and _update_of(service) is None:
            return Outcome.CRASH_LOOP  # an update has its own failure action
        return Outcome.FAILED if has_ended(service) else Outcome.PENDING

    def _is_by_hand(self, service: Service) -> bool:
        """Return whether a blue-green update has come as far as it goes by itself, for now.

        With all traffic on the new revision the old one only stays for a while.
        """
        canary = service.rollout.canary if service.rollout is not None else None
        policy = service.record.spec.dray.canary
        if canary is None:
            return False
        if policy is not None and 100 in policy.steps:  # a step of a canary, which may still fail
            return False
        return (canary.is_held and not self._is_promotion) or canary.percent == 100

    def pauses_s(self) -> float:
        """Return how long canary updates wait between their steps, all in all, seconds."""
        found = [
            canary.pause_s * len(canary.steps)
            for name, service in self._services.items()
            if name in self._wanted
            if service.rollout is not None and service.rollout.canary is not None
            if (canary := service.record.spec.dray.canary) is not None
        ]
        return max(found, default=0.0)

    def standings(self) -> list[Standing]:
        """Return how each service stands, by name."""
        return [
            self._standing(name, revision, self._services.get(name))
            for name, revision in sorted(self._wanted.items())
        ]

    def _standing(self, name: str, revision: int, service: Service | None) -> Standing:
        if service is None:
            return Standing(name, 0, 0, "waits", (), Outcome.PENDING)
        rollout = _update_of(service)
        looping = sum(count.crash_looping for count in service.slots if count.state in _DONE)
        done, desired = _done(service) - looping, service.desired
        if rollout is not None:
            done, desired = rollout.updated, rollout.total
        return Standing(
            name,
            min(done, desired),
            desired,
            _brief(service),
            _untold_problems(service),
            self._outcome_of(name, revision),
            service.watched_until_unix_s,
        )

    def warnings(self) -> list[str]:
        """Return what is wrong beside services that are as asked for."""
        return [
            f"{name}: {problem}"
            for name in sorted(self._wanted)
            if name in self._services
            for problem in (*self._services[name].problems, *self._crashes.warnings(name))
        ]

    def failures(self) -> list[str]:
        """Return what became of rollouts that failed, and why."""
        found = [(name, self._services.get(name)) for name in sorted(self._wanted)]
        return [
            f"{name}: {service.rollout.message}"
            for name, service in found
            if service is not None and service.rollout is not None and service.rollout.message
        ]

    def blocked(self) -> list[str]:
        """Return the services that are not so: those that have failed first."""
        found = [each for each in self.standings() if each.outcome is not Outcome.CONVERGED]
        found.sort(key=lambda each: each.outcome is Outcome.PENDING)
        return [each.service for each in found]

    def problems(self) -> list[str]:
        """Return what keeps services from being so, for the person."""
        lines: list[str] = []
        for name in sorted(self._wanted):
            service = self._services.get(name)
            if service is None or service.is_converged:
                continue
            found = service.problems[:PROBLEMS_SHOWN_MAX]
            found = found or (_ends_again(service) or _text(service),)
            lines += [f"{name}: {problem}" for problem in found]
        return lines


def has_ended(service: Service) -> bool:
    """Return whether all of a job is done, or some of it has failed and nothing runs any more."""
    completed = sum(each.count for each in service.slots if each.state is SlotState.COMPLETED)
    is_over = service.failed > 0 and service.failed + completed >= service.desired
    return service.is_converged or is_over


def _awaited_jobs(service: Service, revision: int) -> list[str]:
    """Return the jobs that a revision waits for, once nothing else is under way."""
    is_busy = any(
        count.state in (SlotState.STARTING, SlotState.STOPPING) for count in service.slots
    )
    if service.record.revision < revision or is_busy:
        return []
    update = _update_of(service)
    message = update.message if update is not None and update.to_revision >= revision else ""
    return _AWAITED_JOB.findall(" ".join((message, *service.problems)))


def _update_of(service: Service) -> Rollout | None:
    """Return the update that replaces a service's tasks now; None: none does."""
    rollout = service.rollout
    is_running = rollout is not None and rollout.state is RolloutState.RUNNING
    return rollout if is_running and not service.is_converged else None


def _done(service: Service) -> int:
    return sum(each.count for each in service.slots if each.state in _DONE)


def _all(service: Service) -> int:
    return sum(each.count for each in service.slots)


def _line(service: Service) -> str:
    told = "; ".join((_text(service), *_untold_problems(service)[:1]))
    return f"{service.record.spec.name}: {told}"


def _brief(service: Service) -> str:
    """Return how a service stands for a line that has its bar and its counts."""
    if not service.is_converged:
        requests = requests_text(service.rollout) if service.rollout is not None else ""
        return "; ".join(
            filter(None, (_text(service).removesuffix(f" of {service.desired}"), requests))
        )
    counts = slots_text(service.slots)
    return "  ".join(filter(None, (counts or "nothing to run", ports_text(_ports(service)))))


def _ports(service: Service) -> tuple[PublishedPort, ...]:
    return service.record.spec.ports[:PORTS_SHOWN_MAX]


def _text(service: Service) -> str:
    counts = slots_text(service.slots)
    rollout = service.rollout
    note = f"; {rollout.message}" if rollout is not None and rollout.message else ""
    if service.is_converged:
        spec = service.record.spec
        is_scheduled = spec.dray.schedule and not spec.is_stopped
        idle = "waits for its schedule" if is_scheduled else "nothing to run"
        return f"converged, {counts or idle}{note}"
    if service.watched_until_unix_s and not any(count.restarts for count in service.slots):
        # Nothing is left to do: what is waited for must be said, or it looks like idleness.
        return f"{counts}, watched for {service.record.spec.update.monitor_s:g} s{note}"
    if (update := _update_of(service)) is not None and update.total:
        return f"{update.updated} of {update.total} updated, {counts or 'no slots yet'}{note}"
    return f"{counts or 'no slots yet'} of {service.desired}{note}"


def _ends_again(service: Service) -> str:
    """Return that a service does its work and is started again, forever; else an empty text."""
    spec = service.record.spec
    is_restarted = spec.task.restart.always_restarts(is_success=True)
    is_restarted &= spec.mode.kind not in JOB_KINDS
    is_over = any(each.state is SlotState.COMPLETED for each in service.slots)
    if service.is_converged or not (is_over and is_restarted):
        return ""
    return 'it ends by itself and is restarted; if its work is done then, write restart: "no"'


def _untold_problems(service: Service) -> tuple[str, ...]:
    """Return the problems of a service that is not as asked for, the most frequent first.

    Why a rollout failed is said with it, and not a second time.
    """
    if not service.problems:
        return tuple(filter(None, (_ends_again(service),)))
    if service.is_converged or service.problems[0] in _text(service):
        return ()
    return service.problems[:PROBLEMS_SHOWN_MAX]


async def finish(
    client: Client,
    context: Context,
    given: argparse.Namespace,
    project: str,
    view: ChangesView,
    *,
    is_promotion: bool = False,
) -> ExitCode:
    """Show what a write did, and wait for it unless told not to.

    Args:
        client: The cluster.
        context: Where to write.
        given: The flags of `dray.cli.command_line.arguments.add_waiting`.
        project: Whose services are waited for.
        view: What the write did.
        is_promotion: It had a canary update go on.
    """
    is_plain = context.settings.output_format not in (None, OutputFormat.TABLE)
    if is_plain:
        context.show(view)
    else:
        # On a terminal a block follows with every service.
        is_shown = context.out.isatty() and context.err.isatty() and not given.detach
        lines = brief_lines if is_shown else change_lines
        context.out.writelines(f"{line}\n" for line in lines(project, view.changes))
        context.out.flush()
    wanted = {
        each.service: each.revision
        for each in view.changes
        if each.kind not in (ChangeKind.REMOVED, ChangeKind.KEPT)
    }
    if given.detach or not wanted:
        return ExitCode.CONVERGED
    progress = Progress(wanted, is_promotion=is_promotion)
    return await _wait(client, context, project, progress, given.timeout)


async def _wait(
    client: Client, context: Context, project: str, progress: Progress, limit_s: float
) -> ExitCode:
    from dray.cli.screen.progress import shown_progress
    from dray.cli.wait.last_words import last_words

    outcome = Outcome.PENDING
    try:
        with contextlib.suppress(TimeoutError):
            began_s = asyncio.get_running_loop().time()
            async with asyncio.timeout(limit_s) as limit:
                with shown_progress(context, progress) as show:

                    def follow(lines: list[str]) -> None:
                        show(lines)
                        limit.reschedule(began_s + limit_s + progress.pauses_s())

                    outcome = await until_ended(client, project, progress, follow)
        if outcome is Outcome.CONVERGED:
            for line in progress.warnings():
                context.warn(f"warning: {line}")
            return ExitCode.CONVERGED
        blocked = progress.blocked()
        if not context.err.isatty():  # there the block has them
            is_rollout = outcome in (Outcome.ROLLED_BACK, Outcome.PAUSED)
            for line in progress.failures() if is_rollout else progress.problems():
                context.warn(line)
        lines = await last_words(client, project, blocked)
        context.err.writelines(f"{line}\n" for line in lines)
    except asyncio.CancelledError:
        context.warn(
            f"stopped waiting; the cluster continues: `dray ps -p {project}` shows the progress"
        )
        raise
    status, text, ways = _end(outcome, f"{project}/{blocked[0]}", limit_s)
    context.warn(text)
    width = max(map(len, ways))
    for command, when in ways.items():
        print(f"    {command:<{width}}   {when}", file=context.err)
    return status


async def until_ended(
    client: Client, project: str, progress: Progress, show: Callable[[list[str]], None]
) -> Outcome:
    """Follow a project until the services that are waited for are as asked for, or have failed."""
    news = client.watch([WatchKind.SERVICE], project, is_patient=True, with_environment=False)
    async for reply in news:
        if reply.is_reset:
            progress.forget()
        show(progress.fold(reply.changes, asyncio.get_running_loop().time()))
        if (outcome := progress.outcome()) is not Outcome.PENDING:
            return outcome
    raise Unavailable("the cluster has stopped reporting on the project")


def _end(outcome: Outcome, service: str, limit_s: float) -> tuple[ExitCode, str, Mapping[str, str]]:
    """Return the exit status of what has not converged, what became of it, and how to go on.

    Args:
        outcome: What became of it.
        service: The first service that is not as asked for, `PROJECT/SERVICE`.
        limit_s: How long it was waited for.

    Returns:
        The status, a sentence, and commands with what each is for.
    """
    again = {"dray up": "once the cause is fixed"}
    match outcome:
        case Outcome.FAILED:
            text = f"{service} has failed and is not restarted"
            return (
                ExitCode.REFUSED,
                text,
                {**again, f"dray restart {service}": ("starts it again unchanged")},
            )
        case Outcome.CRASH_LOOP:
            text = f"{service} is in a crash loop; the cluster keeps restarting it"
            return ExitCode.REFUSED, text, {f"dray explain {service}": "says why", **again}
        case Outcome.ROLLED_BACK:
            text = (
                f"rolled back: the new revision of {service} failed, and the previous one runs "
                "again"
            )
            return ExitCode.ROLLED_BACK, text, {**again, f"dray history {service}": "lists both"}
        case Outcome.PAUSED:
            text = f"the update of {service} has stopped after failures"
            return ExitCode.REFUSED, text, {**again, f"dray revert {service}": "goes back"}
        case _:
            text = f"not done after {limit_s:g} s; the cluster keeps trying"
            ways = {
                f"dray explain {service}": "says what is missing",
                f"dray logs {service}": "shows its output",
            }
            return ExitCode.TIMED_OUT, text, ways
