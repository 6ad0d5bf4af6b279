"""Decides from its sockets whether a container without a health check serves.

It serves when it accepts connections on the ports that it needs. Three tables of named conditions
say which ports those are, how long a missing one is waited for, and what the status is. The result
changes only what the node reports and publishes: the task's own health, which restarts and
`depends_on` follow, stays NONE.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Set
from dataclasses import dataclass, replace
from typing import Final

from dray.model import (
    PORT_TIMEOUT_S,
    ExpectedPorts,
    Health,
    PortProtocol,
    TaskPorts,
    TaskSpecEntry,
    has_data,
)
from dray.node.core.listeners import Listeners, parse_tcp_ports

WRONG_PORT_TIMEOUT_S: Final = 60.0  # for a container that seems to be up, but on other ports
SETUP_TIMEOUT_S: Final = 240.0  # many images set themselves up on localhost at their first start
OPENING_PERIOD_S: Final = 60.0  # after it became a server; later ports are opened on demand
REOPEN_GRACE_S: Final = 1.0  # some servers close their socket briefly for a reload
_EPHEMERAL_PORT_MIN: Final = 32_768  # Linux picks ports from here on at random
_REPORTED_PORTS_MAX: Final = 64
_NAMED_PORTS_MAX: Final = 5
_POLL_INTERVAL_MIN_S: Final = 0.025
_WAITING_POLL_INTERVAL_MAX_S: Final = 1.0
_POLL_INTERVAL_MAX_S: Final = 10.0
_SKIP_HINT: Final = "to skip this, set x-dray.wait_for_ports: false"
_LOCK_HINT: Final = "if it needs a lock that the old container holds, set x-dray.singleton: true"
_STALL_REASON: Final = (
    "it stopped answering during an update, and requests pile up; if the new container's start "
    "blocked it, set `order: stop-first` in deploy.update_config"
)


class PortStatus(enum.Enum):
    """Whether a container listens on the ports that it needs."""

    OPEN = 1
    """It does, or it needs none."""
    WAITING = 2
    STANDBY = 3
    """It gets no traffic, but holds up no update."""
    FAILED = 4


_REPORTED_HEALTH: Final = {PortStatus.WAITING: Health.STARTING, PortStatus.FAILED: Health.UNHEALTHY}


@dataclass(frozen=True, slots=True)
class PortCheck:
    """The result of the last check.

    Attributes:
        reason: Why it does not serve, for users.
        report: None: not measured.
        has_served: It has had all of its needed ports open.
        has_stood_by: It has been a standby, so its age says nothing about its start time.
    """

    status: PortStatus = PortStatus.OPEN
    reason: str = ""
    report: TaskPorts | None = None
    has_served: bool = False
    has_stood_by: bool = False

    @property
    def is_stalled(self) -> bool:
        """Whether it has stopped answering."""
        return self.report is not None and self.report.stalled_after_s > 0

    @property
    def has_been_server(self) -> bool:
        """Whether it is known to accept connections, so that a full queue only means load."""
        return self.has_served or (self.report is not None and self.report.is_server)

    def apply_to_report(self, health: Health) -> Health:
        """Return the health that the leader is given."""
        return Health.UNHEALTHY if self.is_stalled else _REPORTED_HEALTH.get(self.status, health)

    def apply_to_endpoint(self, health: Health) -> Health:
        """Return the health that DNS, load balancing and the proxies go by.

        A stalled container keeps its traffic, since only an answer shows that it has recovered.
        """
        is_standby = self.status is PortStatus.STANDBY
        return Health.STARTING if is_standby else _REPORTED_HEALTH.get(self.status, health)


NO_CHECK: Final = PortCheck()
FIRST_CHECK: Final = PortCheck(PortStatus.WAITING, "waits for it to listen")


@dataclass(frozen=True, slots=True)
class PortObservation:
    """What the node has seen of a container.

    Attributes:
        image_ports: The TCP ports that its image exposes.
        age_s: Since its start.
        unchanged_s: For how long it has had these listeners.
        unaccepted: Ports on which it listens, but has not accepted a connection yet.
        used: Ports that had connections lately.
        stalled_s: For how long it has answered no request; 0: it answers, or is not watched.
        is_restarted: It is not its task's first container.
        unanswered: As in `TaskPorts`.
        queued: Connections in the queues of its declared ports, if `unanswered` is counted.
    """

    listeners: Listeners
    image_ports: frozenset[int] = frozenset()
    age_s: float = 0.0
    unchanged_s: float = 0.0
    has_health_check: bool = False
    unaccepted: frozenset[int] = frozenset()
    used: frozenset[int] = frozenset()
    stalled_s: float = 0.0
    is_restarted: bool = False
    unanswered: int = 0
    queued: int = 0


@dataclass(frozen=True, slots=True)
class _PortSets:
    """A container's ports, by what is known of them.

    Attributes:
        opened: It accepts connections on them.
        declared: Its file or its image names them.
        known: Its predecessors listened on them.
        inherited: Those that it is expected to open because its predecessors did.
        essential: Those of `inherited` that are published or in use.
    """

    opened: frozenset[int]
    declared: frozenset[int]
    routed: frozenset[int]
    known: frozenset[int]
    inherited: frozenset[int]
    essential: frozenset[int]


def may_need_ports(entry: TaskSpecEntry) -> bool:
    """Return whether a new container must be measured before it can serve."""
    expected = entry.expected_ports
    return expected is not None and bool(entry.route_ports or expected.listening)


def list_file_ports(entry: TaskSpecEntry) -> frozenset[int]:
    """Return the TCP ports that a service routes, publishes or exposes."""
    published = (port.target for port in entry.ports if port.protocol is PortProtocol.TCP)
    return parse_tcp_ports(entry.template.expose).union(published, entry.route_ports)


def check_ports(before: PortCheck, entry: TaskSpecEntry, seen: PortObservation) -> PortCheck:
    """Return the result of a check, given that of the last one."""
    expected = entry.expected_ports
    assert expected is not None, entry.service
    ports = _classify_ports(entry, expected, seen)
    needed = _choose_needed_ports(before, expected, ports, seen)
    missing = needed - ports.opened
    if not missing:
        report = _report_open_ports(before, ports, seen)
        reason = _STALL_REASON if report.stalled_after_s else ""
        has_served = before.has_served or bool(needed)
        return PortCheck(reason=reason, report=report, has_served=has_served)
    was_serving = before.has_served and before.status is PortStatus.OPEN
    if was_serving and seen.unchanged_s < REOPEN_GRACE_S:
        return before
    report = TaskPorts(_limit_ports(ports.opened), _limit_ports(missing))
    is_standby = expected.allows_standby and seen.age_s >= expected.standby_after_s
    has_timed_out = seen.unchanged_s >= _choose_timeout_s(before, ports, missing, seen)
    has_failed_before = before.status is PortStatus.FAILED and before.report == report
    status = _choose_first(
        (is_standby, PortStatus.STANDBY),
        (has_timed_out, PortStatus.FAILED),
        (has_failed_before, PortStatus.FAILED),  # a restart of the daemon resets the timer
        otherwise=PortStatus.WAITING,
    )
    has_stood_by = before.has_stood_by or is_standby
    is_misbound = bool(missing & (seen.listeners.loopback | seen.listeners.ipv6_only))
    is_past_its_start = bool(ports.opened) or is_misbound or before.has_served or has_stood_by
    hint = _SKIP_HINT if is_past_its_start else _choose_blocked_hint(entry, seen.age_s)
    reason = _describe_missing_ports(status, missing, ports.opened, seen, hint)
    return PortCheck(status, reason, report, before.has_served, has_stood_by)


def _choose_first[T](*rows: tuple[bool, T], otherwise: T) -> T:
    return next((result for applies, result in rows if applies), otherwise)


def _classify_ports(
    entry: TaskSpecEntry, expected: ExpectedPorts, seen: PortObservation
) -> _PortSets:
    known, file_ports = frozenset(expected.listening), list_file_ports(entry)
    declared = file_ports | seen.image_ports
    accepting = seen.listeners.public - seen.unaccepted
    opened = frozenset(port for port in accepting if port < _EPHEMERAL_PORT_MIN or port in declared)
    published = [port for port in entry.ports if port.protocol is PortProtocol.TCP]
    # A published port that worked must go on working, wherever it leads now.
    working_targets = {port.target for port in published if port.published in expected.published}
    # An image still exposes its default port after the file has moved the server to another one.
    new_file_ports = file_ports - known
    has_moved = bool(opened & new_file_ports)
    still_declared = file_ports if has_moved else declared
    inherited = (known & still_declared) | working_targets
    has_clients = {port.target for port in published}.union(expected.used)
    routed = frozenset(entry.route_ports)
    return _PortSets(opened, declared, routed, known, inherited, inherited & has_clients)


def _choose_needed_ports(
    before: PortCheck, expected: ExpectedPorts, ports: _PortSets, seen: PortObservation
) -> frozenset[int]:
    serving = ports.opened & ports.declared
    is_loading = bool(ports.inherited & seen.unaccepted)
    has_settled = bool(serving) and not is_loading and seen.unchanged_s >= expected.standby_after_s
    # A set-up wizard gives way to the real server, in the same container or after a restart.
    may_change_ports = bool(serving) and before.has_served
    may_have_changed_ports = has_settled and seen.is_restarted
    is_first_of_service = not (ports.routed or ports.inherited)
    only_listens = not serving and seen.unchanged_s >= REOPEN_GRACE_S
    return _choose_first(
        (seen.has_health_check, frozenset[int]()),
        (may_change_ports or may_have_changed_ports, ports.routed | serving),
        (is_first_of_service and only_listens, seen.unaccepted),
        # The release has turned off a port that nobody uses, such as one for metrics.
        (has_settled and not is_first_of_service, ports.routed | ports.essential | serving),
        otherwise=ports.routed | ports.inherited,
    )


def _choose_timeout_s(
    before: PortCheck, ports: _PortSets, missing: frozenset[int], seen: PortObservation
) -> float:
    is_loading = bool(missing & seen.unaccepted)
    is_on_ipv6_only = bool(missing & seen.listeners.ipv6_only)
    is_on_loopback = bool(missing & seen.listeners.loopback)
    has_new_port = bool(ports.opened - ports.known)
    has_predecessor = bool(ports.known)
    has_all_known_ports = has_predecessor and ports.known <= ports.opened
    return _choose_first(
        (before.has_served, WRONG_PORT_TIMEOUT_S),
        (is_loading, PORT_TIMEOUT_S),
        (is_on_ipv6_only, WRONG_PORT_TIMEOUT_S),
        (has_new_port, WRONG_PORT_TIMEOUT_S),
        (has_all_known_ports, WRONG_PORT_TIMEOUT_S),
        (is_on_loopback and has_predecessor, WRONG_PORT_TIMEOUT_S),
        (is_on_loopback, SETUP_TIMEOUT_S),
        otherwise=PORT_TIMEOUT_S,
    )


def compute_poll_interval_s(check: PortCheck, unchanged_s: float) -> float:
    """Return the time until the next check; it grows while nothing changes."""
    is_open = check.status is PortStatus.OPEN
    limit_s = _POLL_INTERVAL_MAX_S if is_open else _WAITING_POLL_INTERVAL_MAX_S
    return min(limit_s, _POLL_INTERVAL_MIN_S + unchanged_s / (4 if is_open else 20))


def _report_open_ports(before: PortCheck, ports: _PortSets, seen: PortObservation) -> TaskPorts:
    last, opened = before.report, ports.opened
    if opened.isdisjoint(ports.declared):
        return TaskPorts()
    if last is None or not last.is_server:
        is_start_measured = last is not None and seen.age_s < PORT_TIMEOUT_S
        is_first_start = not (before.has_served or before.has_stood_by)
        startup_s = round(seen.age_s, 1) if is_start_measured and is_first_start else 0.0
        return TaskPorts(_limit_ports(opened), (), True, startup_s)
    kept = opened.intersection(last.listening)
    is_starting = seen.age_s <= last.startup_s + OPENING_PERIOD_S
    has_changed_ports = kept.isdisjoint(ports.declared)
    listening = opened if is_starting or has_changed_ports else kept
    stalled_after_s = last.stalled_after_s or max(0.1, seen.age_s - seen.stalled_s)
    return replace(
        last,
        listening=_limit_ports(listening),
        used=_limit_ports(listening & seen.used),
        stalled_after_s=stalled_after_s if seen.stalled_s else 0.0,
        unanswered=seen.unanswered,
        queued=min(seen.queued, seen.unanswered),
    )


def _limit_ports(ports: Iterable[int]) -> tuple[int, ...]:
    return tuple(sorted(ports)[:_REPORTED_PORTS_MAX])


def _choose_blocked_hint(entry: TaskSpecEntry, age_s: float) -> str:
    """Mention locks if a container is much slower than a predecessor that may still run."""
    expected = entry.expected_ports
    assert expected is not None, entry.service
    is_overdue = bool(expected.listening) and age_s >= expected.standby_after_s
    may_overlap = not (entry.singleton or has_data(entry.template.container))
    return f"{_LOCK_HINT}; {_SKIP_HINT}" if is_overdue and may_overlap else _SKIP_HINT


def _describe_missing_ports(
    status: PortStatus, missing: Set[int], opened: Set[int], seen: PortObservation, hint: str
) -> str:
    ports, listeners = _format_ports(missing), seen.listeners
    if status is PortStatus.STANDBY:
        return f"it gets no traffic: it does not listen on {ports}, while another replica does"
    if missing <= seen.unaccepted:
        yet = " yet" if status is PortStatus.WAITING else ""
        return f"it listens on {ports}, but accepts no connections{yet} ({hint})"
    if loopback := missing & listeners.loopback:
        instead = f"it listens on {_format_ports(loopback)} of localhost only, not of 0.0.0.0"
    elif ipv6_only := missing & listeners.ipv6_only:
        instead = f"it listens on {_format_ports(ipv6_only)} with IPv6 only, not on 0.0.0.0"
    else:
        instead = f"it listens on {_format_ports(opened) if opened else 'no port'}"
    problem = "waits for it to listen" if status is PortStatus.WAITING else "it does not listen"
    return f"{problem} on {ports}; {instead} ({hint})"


def _format_ports(ports: Set[int]) -> str:
    numbers = ", ".join(map(str, sorted(ports)[:_NAMED_PORTS_MAX]))
    more = f" and {len(ports) - _NAMED_PORTS_MAX} more" if len(ports) > _NAMED_PORTS_MAX else ""
    return f"port{'s' if len(ports) > 1 else ''} {numbers}{more}"
