"""Decides from its listening sockets whether a container without a health check serves.

It needs the ports of its routes, and those that its file or image declares and its predecessors
listened on. The result changes only what the node reports and publishes: the task's own health,
which restarts and `depends_on` follow, stays NONE.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Set
from dataclasses import dataclass, replace
from typing import Final

from dray.model import PORT_TIMEOUT_S, Health, PortProtocol, TaskPorts, TaskSpecEntry, has_data
from dray.node.core.listeners import Listeners, parse_tcp_ports

WRONG_PORT_TIMEOUT_S: Final = 60.0  # for a container that seems to be up, but on other ports
SETUP_TIMEOUT_S: Final = 240.0  # many images set themselves up on localhost at their first start
OPENING_PERIOD_S: Final = 60.0  # after it became a server; later ports are opened on demand
REOPEN_GRACE_S: Final = 1.0  # some servers close their socket briefly for a reload
_EPHEMERAL_PORT_MIN: Final = 32_768  # Linux picks ports from here on at random
_REPORTED_PORTS_MAX: Final = 64
_NAMED_PORTS_MAX: Final = 5
_POLL_INTERVAL_MIN_S: Final = 0.05
_WAITING_POLL_INTERVAL_MAX_S: Final = 1.0
_POLL_INTERVAL_MAX_S: Final = 10.0
_SKIP_HINT: Final = "to skip this, set x-dray.wait_for_ports: false"
_LOCK_HINT: Final = "if it needs a lock that the old container holds, set x-dray.singleton: true"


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
        reason: Why it is not OPEN, for users.
        report: None: not measured.
        has_served: It has had all of its needed ports open.
        has_stood_by: It has been a standby, so its age says nothing about its start time.
    """

    status: PortStatus = PortStatus.OPEN
    reason: str = ""
    report: TaskPorts | None = None
    has_served: bool = False
    has_stood_by: bool = False

    def apply_to_report(self, health: Health) -> Health:
        """Return the health that the leader is given."""
        return _REPORTED_HEALTH.get(self.status, health)

    def apply_to_endpoint(self, health: Health) -> Health:
        """Return the health that DNS, load balancing and the proxies go by."""
        return (
            Health.STARTING if self.status is PortStatus.STANDBY else self.apply_to_report(health)
        )


NO_CHECK: Final = PortCheck()
FIRST_CHECK: Final = PortCheck(PortStatus.WAITING, "waits for it to listen")


@dataclass(frozen=True, slots=True)
class PortObservation:
    """What the node has seen of a container.

    Attributes:
        image_ports: The TCP ports that its image exposes.
        age_s: Since its start.
        unchanged_s: For how long it has had these listeners.
    """

    listeners: Listeners
    image_ports: frozenset[int] = frozenset()
    age_s: float = 0.0
    unchanged_s: float = 0.0
    has_health_check: bool = False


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
    assert entry.expected_ports is not None, entry.service
    known, file_ports = frozenset(entry.expected_ports.listening), list_file_ports(entry)
    declared = file_ports | seen.image_ports
    opened = {p for p in seen.listeners.public if p < _EPHEMERAL_PORT_MIN or p in declared}
    # An image still exposes its default port after the file has moved the server to another one.
    inherited = known & (file_ports if opened & file_ports - known else declared)
    inherited |= {  # a published port that worked must go on working, wherever it leads now
        port.target
        for port in entry.ports
        if port.protocol is PortProtocol.TCP and port.published in entry.expected_ports.published
    }
    if before.has_served and opened & inherited:  # it may close a port that it has done with
        inherited = frozenset()
    needed = frozenset() if seen.has_health_check else inherited.union(entry.route_ports)
    if not (missing := needed - opened):
        report = _report_open_ports(before, opened, declared, seen.age_s)
        return PortCheck(report=report, has_served=before.has_served or bool(needed))
    if before.has_served and before.status is PortStatus.OPEN and seen.unchanged_s < REOPEN_GRACE_S:
        return before
    report = TaskPorts(_limit_ports(opened), _limit_ports(missing))
    loopback = missing & seen.listeners.loopback
    ipv6_only = missing & seen.listeners.ipv6_only
    if (
        before.has_served
        or ipv6_only
        or opened - known
        or (known and (loopback or known <= opened))
    ):
        timeout_s = WRONG_PORT_TIMEOUT_S
    else:
        timeout_s = SETUP_TIMEOUT_S if loopback else PORT_TIMEOUT_S
    if entry.expected_ports.allows_standby and seen.age_s >= entry.expected_ports.standby_after_s:
        status = PortStatus.STANDBY
    elif seen.unchanged_s >= timeout_s or (
        before.status is PortStatus.FAILED and before.report == report
    ):
        status = PortStatus.FAILED
    else:
        status = PortStatus.WAITING
    has_stood_by = before.has_stood_by or status is PortStatus.STANDBY
    is_blocked = not (opened or loopback or ipv6_only or before.has_served or has_stood_by)
    hint = _choose_blocked_hint(entry, seen.age_s) if is_blocked else _SKIP_HINT
    reason = _describe_missing_ports(status, missing, opened, seen.listeners, hint)
    return PortCheck(status, reason, report, before.has_served, has_stood_by)


def compute_poll_interval_s(check: PortCheck, unchanged_s: float) -> float:
    """Return the time until the next check; it grows while nothing changes."""
    is_open = check.status is PortStatus.OPEN
    limit_s = _POLL_INTERVAL_MAX_S if is_open else _WAITING_POLL_INTERVAL_MAX_S
    return min(limit_s, _POLL_INTERVAL_MIN_S + unchanged_s / (4 if is_open else 20))


def _report_open_ports(
    before: PortCheck, opened: Set[int], declared: Set[int], age_s: float
) -> TaskPorts:
    last = before.report
    if opened.isdisjoint(declared):
        return TaskPorts()
    if last is None or not last.is_server:
        is_start = last is not None and age_s < PORT_TIMEOUT_S and not before.has_served
        is_start &= not before.has_stood_by
        return TaskPorts(_limit_ports(opened), (), True, round(age_s, 1) if is_start else 0.0)
    if age_s > last.startup_s + OPENING_PERIOD_S:
        opened = opened & set(last.listening)
    return replace(last, listening=_limit_ports(opened))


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
    status: PortStatus, missing: Set[int], opened: Set[int], listeners: Listeners, hint: str
) -> str:
    ports = _format_ports(missing)
    if status is PortStatus.STANDBY:
        return f"it gets no traffic: it does not listen on {ports}, while another replica does"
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
