"""Words the progress of a service, and decides which of its changes a log gets.

A log gets a failure at once, and only once. It gets the reason for a wait when that has lasted for
`LOG_QUIET_S`, because most reasons pass by themselves within a second.
"""

from __future__ import annotations

import re
from typing import Final

from dray.model import JOB_KINDS
from dray.views import Rollout, RolloutState, Service, SlotState
from dray.views.text import (
    format_canary_requests,
    format_ports,
    format_replica_counts,
    format_slot_counts,
)

LOG_QUIET_S: Final = 20.0
PORTS_SHOWN_MAX: Final = 5  # of one service in its line
PROBLEMS_SHOWN_MAX: Final = 3  # of one service
_PROBLEMS_LOGGED_MAX: Final = 5  # of one service; an error may differ with each attempt
# Parts of a problem that change without any progress: the bytes of an image pulled so far, whether
# a crashing container is running right now, and times, process ids and source ports.
_VOLATILE_TEXT_PATTERN: Final = re.compile(r": (\d+ of )?\d+ MB$|it keeps crashing: |\d+")
_FAILED_UPDATE_STATES: Final = frozenset(
    {RolloutState.PAUSED, RolloutState.ROLLING_BACK, RolloutState.ROLLED_BACK}
)


class ServiceLog:
    """The lines of one service during a wait. Times are monotonic.

    Attributes:
        changed_s: When its state last changed.
        stop_first_reason: That of the update that the wait has seen running.
    """

    def __init__(self, service: Service, now_s: float) -> None:
        """Begin with nothing printed; `observe` must follow."""
        self.changed_s = now_s
        self.stop_first_reason = ""
        self._service = service
        self._state: tuple[str, ...] = ()
        self._printed_s = now_s
        self._printed: set[str] = set()
        self._problem_count = 0
        self._updated = 0

    def observe(self, service: Service, now_s: float, *, has_crashed: bool) -> list[str]:
        """Return the lines for a change; `has_crashed`: it has restarted during the wait."""
        self._service, update = service, find_running_update(service)
        state = (describe_status(service), *map(strip_volatile, list_reasons(service)))
        if state != self._state:
            self._state, self.changed_s = state, now_s
        if update is not None:
            self.stop_first_reason = self.stop_first_reason or update.stop_first_reason
        updated_before, self._updated = self._updated, update.updated if update else 0
        is_looping = has_crashed and any(count.crash_looping for count in service.slots)
        has_canary = update is not None and update.canary is not None
        if service.is_converged or has_canary or is_looping or is_failing(service):
            lines = self._print_once(now_s)
        elif update and updated_before < update.updated < update.total:
            is_due = now_s - self._printed_s >= LOG_QUIET_S
            lines = self._print_once(now_s, with_reason=False) if is_due else []
        else:
            lines = []
        if is_looping and update is None and self._is_new("crash loop"):
            name = service.record.spec.name
            lines.append(
                f"{name}: keeps crashing; still waiting, in case it recovers. Ctrl-C is safe, and "
                f"`dray logs {service.record.project}/{name}` shows its output"
            )
        return lines

    def report_long_wait(self, now_s: float) -> list[str]:
        """Return a line if the service has not changed for long, and the log lacks the reason."""
        is_long = not self._service.is_converged and now_s - self.changed_s >= LOG_QUIET_S
        return self._print_once(now_s) if is_long else []

    def has_printed(self, reason: str) -> bool:
        """Return whether a line has had this problem, or this message of the update."""
        return reason in self._printed or strip_volatile(reason) in self._printed

    def _print_once(self, now_s: float, *, with_reason: bool = True) -> list[str]:
        service = self._service
        status, message = describe_status(service), _get_update_message(service)
        reasons = list_reasons(service) if with_reason else ()
        if message in self._printed and now_s - self.changed_s >= LOG_QUIET_S:
            reasons = reasons[1:] or reasons  # a rollback may be stuck for another reason
        reason = next(iter(reasons), "")
        is_problem = reason not in ("", message)
        if is_problem and self._problem_count >= _PROBLEMS_LOGGED_MAX:
            return []
        if not self._is_new(strip_volatile(reason) if is_problem else reason or status):
            return []
        self._printed_s = now_s
        self._problem_count += is_problem
        order = describe_order(service, self.stop_first_reason)
        order = order if order and self._is_new("order") else ""
        return [f"{service.record.spec.name}: {'; '.join(filter(None, (status, reason, order)))}"]

    def _is_new(self, key: str) -> bool:
        """Return whether the log lacks something, and note that it gets it now."""
        is_new = key not in self._printed
        self._printed.add(key)
        return is_new


def strip_volatile(problem: str) -> str:
    """Return a text without the parts that differ when the same thing happens again."""
    return _VOLATILE_TEXT_PATTERN.sub("", problem)


def find_running_update(service: Service) -> Rollout | None:
    """Return the update that replaces a service's tasks now; None: none does."""
    rollout = service.rollout
    is_running = rollout is not None and rollout.state is RolloutState.RUNNING
    return rollout if is_running and not service.is_converged else None


def _find_own_update(service: Service) -> Rollout | None:
    """Return the update to the newest revision; an earlier one's failure would mislead."""
    rollout, record = service.rollout, service.record
    if rollout is None or rollout.to_revision < record.revision or record.spec.is_stopped:
        return None
    return rollout


def _get_update_message(service: Service) -> str:
    return update.message if (update := _find_own_update(service)) else ""


def is_failing(service: Service) -> bool:
    """Return whether something has gone wrong. A running update judges its tasks itself."""
    update = _find_own_update(service)
    if service.blocked_reason or (update is not None and update.state in _FAILED_UPDATE_STATES):
        return True
    if find_running_update(service) is not None or service.record.spec.is_stopped:
        return False
    return bool(_describe_restart_loop(service)) or any(
        count.crash_looping or count.state in (SlotState.FAILED, SlotState.UNHEALTHY)
        for count in service.slots
    )


def describe_status(service: Service) -> str:
    """Return how far a service is, without any reason."""
    counts, update = format_slot_counts(service.slots), _find_own_update(service)
    if service.is_converged:
        if service.record.spec.is_stopped and not counts:
            return "stopped"
        is_paused = update is not None and update.state is RolloutState.PAUSED
        return counts if is_paused else f"done, {counts or _describe_idle(service)}"
    if watch := _describe_watch(service):
        return watch
    if (running := find_running_update(service)) is not None and running.total:
        return f"{running.updated} of {running.total} updated, {counts or 'none running'}"
    if not service.desired:  # it stops, or is a global service that has no nodes yet
        return counts or "waiting"
    return format_replica_counts(service.slots, service.desired)


def describe_brief_status(service: Service, stop_first_reason: str) -> str:
    """Return a service's status for a line that already shows its bar and counts."""
    counts, update = format_slot_counts(service.slots), find_running_update(service)
    if service.is_converged:
        ports = () if service.record.spec.is_stopped else service.record.spec.ports
        status = f"{counts or _describe_idle(service)}  {format_ports(ports[:PORTS_SHOWN_MAX])}"
    elif update is not None:
        status = _describe_watch(service) or f"updating, {counts or 'none running'}"
    else:
        status = _describe_watch(service) or counts or "waiting"
    requests = format_canary_requests(update) if update else ""
    order = "" if _describe_watch(service) else describe_order(service, stop_first_reason)
    return "; ".join(filter(None, (status.rstrip(), requests, order)))


def describe_order(service: Service, stop_first_reason: str) -> str:
    """Return why an update stops old containers before their successors start; or nothing."""
    verb = "stops" if find_running_update(service) else "stopped"
    return f"{verb} first: {stop_first_reason}" if stop_first_reason else ""


def _describe_watch(service: Service) -> str:
    """Return the status if only the monitor period remains, which would look like a hang."""
    if not service.watched_until_unix_s or any(count.restarts for count in service.slots):
        return ""
    monitor_s = service.record.spec.update.monitor_s
    return f"{format_slot_counts(service.slots)}, watched for up to {monitor_s:g} s"


def _describe_idle(service: Service) -> str:
    spec = service.record.spec
    if spec.is_stopped:
        return "stopped"
    return "waits for its schedule" if spec.dray.schedule else "nothing to run"


def list_reasons(service: Service) -> tuple[str, ...]:
    """Return the message of a service's update, then the problems that it does not mention."""
    message = _get_update_message(service)
    problems = (problem for problem in list_problems(service) if problem not in message)
    return tuple(filter(None, (message, *problems)))[:PROBLEMS_SHOWN_MAX]


def list_problems(service: Service) -> tuple[str, ...]:
    """Return what keeps a service from converging, the most frequent first."""
    if service.is_converged:
        return ()
    problems = dict.fromkeys(filter(None, (service.blocked_reason, *service.problems)))
    return tuple(filter(None, problems or (_describe_restart_loop(service),)))[:PROBLEMS_SHOWN_MAX]


def _describe_restart_loop(service: Service) -> str:
    """Return a hint if a service exits successfully and is restarted forever; else ""."""
    spec = service.record.spec
    is_restarted = spec.task.restart.always_restarts(is_success=True)
    is_restarted &= spec.mode.kind not in JOB_KINDS
    is_over = any(slots.state is SlotState.COMPLETED for slots in service.slots)
    if service.is_converged or not (is_over and is_restarted):
        return ""
    return 'it exits with 0 and is restarted; if it should run once, write restart: "no"'
