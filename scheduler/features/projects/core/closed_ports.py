"""Finds a service that publishes only ports on which it does not listen, as after a wrong `ports`.

A first start does not wait for its published ports, since some may be unused. So it runs, and
refuses every connection.
"""

from __future__ import annotations

from typing import Final

from dray.model import (
    JOB_KINDS,
    DependencyCondition,
    Health,
    NetworkMode,
    PortProtocol,
    ServiceKey,
    ServiceSpec,
)
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.route_failures import (
    describe_closed_port,
    get_listening_ports,
    has_started,
    may_listen,
)
from dray.views import SlotState, Task

_EPHEMERAL_PORT_MIN: Final = 32_768  # a port from here on is no sign of a server that has started
_PORTS_MAX: Final = 16  # so many are hardly all wrong
_LOOPBACK_ADDRESSES: Final = frozenset({"127.0.0.1", "::1"})
_FORWARDING_CAPABILITIES: Final = frozenset({"ALL", "NET_ADMIN"})


def describe_closed_published_ports(state: ClusterState, key: ServiceKey) -> str:
    """Return where a service listens instead; empty: a published port works, or may."""
    record = state.snapshot.services[key]
    if not _needs_listener(record.spec):
        return ""
    targets = [port.target + offset for port in record.spec.ports for offset in range(port.count)]
    tasks, local_targets = [], set[int]()
    for slot in state.slots_of(key):
        task = state.slot_view(slot, with_usage=True)
        local = set(task.usage.loopback_ports if task.usage else ()).intersection(targets)
        has_other_port = any(port < _EPHEMERAL_PORT_MIN for port in get_listening_ports(task))
        if (
            task.state is not SlotState.RUNNING
            or any(may_listen(task, target) for target in targets)
            or not (local or has_other_port)
        ):
            return ""
        tasks.append(task)
        local_targets |= local
    if local_targets:
        return f"it listens on port {min(local_targets)} of localhost only, not of 0.0.0.0"
    return describe_closed_port(targets[0], tasks) if tasks else ""


def has_no_listener(state: ClusterState, key: ServiceKey) -> bool:
    """Return whether a service that publishes ports has run for a while, and listens on nothing.

    A health check, or a port that its predecessors opened, judges such a service instead.
    """
    if not _needs_listener(state.snapshot.services[key].spec):
        return False
    tasks = (state.slot_view(slot, with_usage=True) for slot in state.slots_of(key))
    has_tasks = bool(state.task_index.tasks_of_service(key))
    return has_tasks and all(_is_deaf(task, state.now_unix_s) for task in tasks)


def _is_deaf(task: Task, now_unix_s: float) -> bool:
    report, usage = task.observed, task.usage
    if task.state is not SlotState.RUNNING or report is None or usage is None:
        return False
    is_judged = report.health is not Health.NONE or bool(report.ports and report.ports.listening)
    has_no_port = usage.has_listening_ports and not usage.listening_ports
    return has_no_port and not is_judged and has_started(task, now_unix_s)


def has_exited_with_ports(state: ClusterState, key: ServiceKey) -> bool:
    """Return whether a service that publishes ports has ended, as one does that daemonizes."""
    spec = state.snapshot.services[key].spec
    if (
        not spec.ports
        or spec.mode.kind in JOB_KINDS
        or spec.dray.schedule
        or spec.dray.skips_port_check
    ):
        return False
    if {count.state for count in state.count_slots([key])} != {SlotState.COMPLETED}:
        return False
    return not any(
        _is_one_shot_of(spec, record.spec)
        for other, record in state.snapshot.services.items()
        if other.project == key.project and other != key
    )


def _is_one_shot_of(spec: ServiceSpec, other: ServiceSpec) -> bool:
    """Return whether another service waits for its end, or has passed on its ports to it.

    A migration often inherits all keys of its application, through `extends` or an anchor.
    """
    targets = {port.target for port in spec.ports}
    return targets <= {port.target for port in other.ports} or any(
        dependency.service == spec.name and dependency.condition is DependencyCondition.COMPLETED
        for dependency in other.depends_on
    )


def _needs_listener(spec: ServiceSpec) -> bool:
    """Return False if something may use the ports unseen, or routes have a check of their own."""
    security = spec.task.container.security
    capabilities = {name.upper().removeprefix("CAP_") for name in security.cap_add}
    may_forward = security.privileged or bool(capabilities & _FORWARDING_CAPABILITIES)
    return (
        0 < sum(port.count for port in spec.ports) <= _PORTS_MAX
        and all(port.protocol is PortProtocol.TCP for port in spec.ports)
        # A debugger's port is usually published on localhost, and idle.
        and not all(port.host_ip in _LOOPBACK_ADDRESSES for port in spec.ports)
        and spec.task.network_mode is not NetworkMode.HOST
        and not (may_forward or spec.dray.skips_port_check or spec.dray.ingress)
    )
