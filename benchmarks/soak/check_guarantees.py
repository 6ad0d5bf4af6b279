"""Checks the promises to applications: data, singletons, connections and healthy containers."""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Iterator
from typing import Final

from benchmarks.soak.history import (
    HANDED_OVER,
    Command,
    DataRevert,
    Failover,
    Failure,
    Kind,
    Operation,
    Read,
    Run,
    SetAside,
    Write,
    to_keys,
    to_ranges,
)
from benchmarks.soak.plan import FAULT_KINDS, NODE_KINDS, PROJECT_KINDS
from benchmarks.soak.timeline import (
    ABSENCES,
    JOURNAL,
    OUTAGES,
    PROXY,
    RECOVERY_S,
    REPLICAS,
    REPLICATED,
    REPORT_DELAY_S,
    SILENCES,
    SINGLETON,
    STATEFUL,
    VOLUME_LOSS_S,
    Container,
    Timeline,
    Violation,
)

EVENT_DELAY_S: Final = 2.0  # an engine logs a signal after it has sent it
# A singleton's lease survives 7 s without its daemon, less a second to reconnect.
GRANT_SURVIVES_S: Final = 6.0
# From the start of a stop to its signal: withdrawing the endpoint, and 10 s to drain connections.
DRAIN_S: Final = 13.0
# A hung engine that resumes runs a queued start, and the stop that was queued behind it, at once.
QUEUED_STOP_S: Final = 1.0
UNDO_START_S: Final = 5.0  # for a node to kill a replaced container that Docker has started
REPAIR_S: Final = 45.0  # to detect a loss, pull the image, start, and pass a health check
_DAEMON_LOSSES: Final = (Kind.KILL_DRAY, Kind.STARVE_CPU)  # a stalled one is given up after 30 s
_TIMEOUT: Final = re.compile(r"timed out|timeout|HTTP 50[234]", re.IGNORECASE)  # or a proxy's
_JOBS: Final = ("migrate", "backup")


def check_writes(timeline: Timeline, _: Run) -> Iterator[Violation]:
    """Every read has all writes that were acknowledged before it began, but those given up."""
    given_up = (*_list_forfeited_writes(timeline), *_list_set_aside_writes(timeline))
    reported = {(write.store, write.key) for write in given_up}
    for read in timeline.all(Read):
        present = to_keys(read.ranges)
        lost = {
            (write.store, write.key)
            for write in timeline.all(Write)
            if write.store == read.store and write.at < read.start and write.key not in present
        } - reported
        reported |= lost
        if lost:
            keys = to_ranges(key for _, key in lost)[:5]
            message = f"{read.store} lost {len(lost)} acknowledged writes: keys {keys}"
            yield Violation("lost-write", read.end, message)


def _list_forfeited_writes(timeline: Timeline) -> Iterator[Write]:
    """Yield the writes within the bound that dray stated for a failover from their host."""
    for earlier, later in itertools.pairwise(_sort_by_start(timeline, REPLICATED)):
        host = earlier.start.host
        bounds_s = [item.loss_max_s for item in timeline.all(Failover) if item.host == host]
        reboots = timeline.operations([Kind.HAND_OVER], later.start.at, later.start.at, [host])
        is_handover = any(reboot.detail == HANDED_OVER for reboot in reboots)
        if host != later.start.host and bounds_s and not is_handover:
            since = min(earlier.exited, later.start.at) - min(max(bounds_s), VOLUME_LOSS_S)
            for write in timeline.all(Write):
                if write.store == REPLICATED and since <= write.at <= later.start.at:
                    yield write


def _list_set_aside_writes(timeline: Timeline) -> Iterator[Write]:
    """Yield the writes since the start of a reverted `up` that the kept volume really has."""
    for kept in timeline.all(SetAside):
        keys = to_keys(kept.ranges)
        for write in timeline.all(Write):
            if write.store == REPLICATED and write.at >= kept.since and write.key in keys:
                yield write


def check_data_reverts(timeline: Timeline, _: Run) -> Iterator[Violation]:
    """Once the earlier release runs again, it reads nothing that the reverted one wrote."""
    for revert in timeline.all(DataRevert):
        starts = [
            container.start.at
            for container in timeline.containers_of(REPLICATED)
            if container.start.release == revert.release and container.start.at >= revert.at
        ]
        undone = {
            write.key
            for write in timeline.all(Write)
            if write.store == REPLICATED and revert.deployed <= write.at <= revert.at
        }
        for read in timeline.all(Read):
            is_later = read.store == REPLICATED and read.start >= min(starts, default=math.inf)
            if is_later and (kept := undone & to_keys(read.ranges)):
                message = f"{REPLICATED} has writes from after the snapshot: {to_ranges(kept)[:5]}"
                yield Violation("data-not-reverted", read.end, message)
                break


def _sort_by_start(timeline: Timeline, service: str) -> list[Container]:
    return sorted(timeline.containers_of(service), key=lambda container: container.start.at)


def check_singleton(timeline: Timeline, _: Run) -> Iterator[Violation]:
    """Neither the singleton nor a writer starts while the kernel lists an earlier container."""
    for service in (SINGLETON, REPLICATED, JOURNAL, *STATEFUL):
        rule = "singleton-twice" if service == SINGLETON else "two-writers"
        for earlier, later in itertools.combinations(_sort_by_start(timeline, service), 2):
            overlaps = earlier.exited == math.inf or earlier.last_seen > later.start.at
            if overlaps and not any(_is_undone_start(timeline, run) for run in (earlier, later)):
                yield Violation(rule, later.start.at, f"{later} ran beside {earlier}")


def _is_undone_start(timeline: Timeline, run: Container) -> bool:
    """Return whether the operator started a container again, and it ended at once.

    Nothing can keep Docker from starting a container that exists.
    """
    start = run.start
    return (
        start.service == JOURNAL
        and not start.attempt
        and run.exited - start.at <= UNDO_START_S
        and bool(timeline.operations([Kind.DISTURB_DEPLOY], start.at, start.at, [start.host]))
    )


def check_failovers(timeline: Timeline, _: Run) -> Iterator[Violation]:
    """A volume that dray showed as ready to fail over does so, unless something else happens."""
    kinds = (*FAULT_KINDS, Kind.DRAIN, Kind.REPLACE_MANAGER)
    for loss in timeline.operations([Kind.FAIL_OVER], 0.0, math.inf):
        others = timeline.operations(kinds, loss.start - REPORT_DELAY_S, loss.end)
        is_alone = all(other.host == loss.host for other in others)
        if is_alone and not any(
            container.start.host != loss.host and container.is_alive_within(loss.start, loss.end)
            for container in timeline.containers_of(REPLICATED)
        ):
            yield Violation("no-failover", loss.end, f"{REPLICATED} waited for {loss.host}")


def check_damage(timeline: Timeline, _: Run) -> Iterator[Violation]:
    """A node that boots with a damaged container names it, unless something else happens."""
    for damage in timeline.operations([Kind.DAMAGE_CONTAINER], 0.0, math.inf):
        others = timeline.operations((*FAULT_KINDS, *NODE_KINDS), damage.start, damage.end)
        if not damage.succeeded and all(other.start == damage.start for other in others):
            yield Violation("hidden-damage", damage.end, f"`dray status` omits {damage.detail}")


def check_handovers(timeline: Timeline, run: Run) -> Iterator[Violation]:
    """A reboot hands over a volume that was ready to fail over, unless something else happens."""
    if run.older_hosts:  # an older node or leader hands nothing over
        return
    kinds = (*FAULT_KINDS, *NODE_KINDS)
    for reboot in timeline.operations([Kind.HAND_OVER], 0.0, math.inf):
        nearby = timeline.operations(tuple(Kind), reboot.start - REPORT_DELAY_S, reboot.end)
        is_disturbed = any(
            REPLICATED in other.stops or (other.kind in kinds and other.host != reboot.host)
            for other in nearby
        )
        if not reboot.succeeded and not is_disturbed:
            yield Violation("no-handover", reboot.end, f"{REPLICATED} stayed on {reboot.host}")


def check_connections(timeline: Timeline, _: Run) -> Iterator[Violation]:
    """Connections break, and requests fail, only where a fault or a stop explains it."""
    for failure in timeline.all(Failure):
        subject = f"{failure.client} through {failure.entry}"
        if not failure.was_established:
            if not _is_outage_explained(timeline, failure):
                yield Violation("failed-request", failure.end, f"{subject}: {failure.error}")
        elif not _is_break_explained(timeline, failure):
            yield Violation("broken-connection", failure.end, f"{subject}: {failure.error}")


def _is_break_explained(timeline: Timeline, failure: Failure) -> bool:
    """Return whether the server stopped, or a host at either end left the network."""
    servers = [
        container
        for container in timeline.containers_of(failure.service)
        if container.is_alive_within(failure.start - EVENT_DELAY_S, failure.start)
        and failure.task in ("", container.start.task)
    ]
    # Whether that stop was right is for `check_stops` to say.
    if any(server.stopped <= failure.end + EVENT_DELAY_S for server in servers):
        return True
    hosts = {failure.entry, *(server.start.host for server in servers)}
    since = failure.start - REPORT_DELAY_S
    # Without its daemon a task is replaced or fenced, unless it has a plain volume.
    given_up = [server.start.host for server in servers if failure.service not in STATEFUL]
    # The daemon that returns closes a replaced task's connections at once, and stops it later.
    stopping = {server.start.host for server in servers if server.stopped <= failure.end + DRAIN_S}
    replaced = stopping.intersection(given_up)
    return bool(
        timeline.operations(OUTAGES, since, failure.end, hosts)
        or _is_shortage_of_server(timeline, failure, {server.start.host for server in servers})
        or timeline.operations(_DAEMON_LOSSES, failure.start - RECOVERY_S, failure.end, replaced)
        or timeline.operations([Kind.KILL_DRAY], since, failure.end, given_up)
        or timeline.operations([Kind.REPLACE_MANAGER], since, failure.end, [failure.entry])
    )


def _is_shortage_of_server(timeline: Timeline, failure: Failure, hosts: set[str]) -> bool:
    """Return whether a server was too starved to respond in time, or could not write its data."""
    kinds = [Kind.STARVE_CPU] if _TIMEOUT.search(failure.error) else []
    kinds += [Kind.FILL_DISK] if failure.needs else []
    return bool(timeline.operations(kinds, failure.start - REPORT_DELAY_S, failure.end, hosts))


def _is_outage_explained(timeline: Timeline, failure: Failure) -> bool:
    """Return whether a new request had a reason to fail; it may be routed to any host."""
    since, end = failure.start - RECOVERY_S, failure.end
    closing = [Kind.REPLACE_MANAGER, *([Kind.DRAIN] if failure.service == PROXY else [])]
    stores = {
        container.start.host
        for service in failure.needs
        for container in timeline.containers_of(service)
        if container.is_alive_within(failure.start - REPORT_DELAY_S, end)
    }
    crashes = timeline.operations([Kind.HANG_ENGINE, Kind.FILL_DISK], since, end)
    return bool(
        timeline.operations(ABSENCES, since, end)
        or (_TIMEOUT.search(failure.error) and timeline.operations([Kind.STARVE_CPU], since, end))
        or _is_shortage_of_server(timeline, failure, stores)
        or timeline.operations(closing, since, end, [failure.entry])
        or any(fault.victims for fault in crashes)
        or not all(
            timeline.always_served(service, failure.start - REPORT_DELAY_S, end + EVENT_DELAY_S)
            for service in failure.needs
        )
    )


def check_stops(timeline: Timeline, run: Run) -> Iterator[Violation]:
    """A healthy container stops only when a successor serves, or because the user asked."""
    for container in timeline.containers:
        start, at = container.start, container.stopped
        if not run.start <= at <= run.end or not container.serves(at):
            continue
        if container.is_bad or timeline.is_victim(container) or start.service.startswith(_JOBS):
            continue
        if at - start.at < QUEUED_STOP_S and timeline.operations(
            [Kind.HANG_ENGINE], at - EVENT_DELAY_S, at, [start.host]
        ):
            continue
        if timeline.operations([Kind.POWER_CUT], at, at, [start.host]) and at == container.exited:
            continue
        if timeline.operations([Kind.HAND_OVER], at, at, [start.host]):
            continue
        if _could_not_write(timeline, container):
            continue
        others = [other for other in timeline.serving(start.service, at) if other is not container]
        others += _lost_during_stop(timeline, container)
        if start.service != PROXY and any(other.start.slot == start.slot for other in others):
            continue
        if _was_requested(timeline, container, len(others)):
            continue
        if start.service == SINGLETON and _could_lose_grant(timeline, run, container):
            continue
        if start.service == REPLICATED and _could_lose_write_lease(timeline, container):
            continue
        verb = "was stopped" if at == container.signalled else "exited"
        yield Violation("needless-stop", at, f"healthy {container} {verb} without a successor")


def _could_not_write(timeline: Timeline, container: Container) -> bool:
    """Return whether a store exited by itself on a full disk, as Redis and PostgreSQL do."""
    start, at = container.start, container.stopped
    return (
        start.service in (*STATEFUL, REPLICATED)
        and container.signalled > at + EVENT_DELAY_S
        and bool(timeline.operations([Kind.FILL_DISK], at - EVENT_DELAY_S, at, [start.host]))
    )


def _lost_during_stop(timeline: Timeline, container: Container) -> list[Container]:
    """Return the serving replicas that a fault killed after a container's stop may have begun."""
    at = container.stopped
    hangs = timeline.operations([Kind.HANG_ENGINE], at - DRAIN_S, at, [container.start.host])
    since = min([at, *(hang.start for hang in hangs)]) - DRAIN_S
    return [
        other
        for other in timeline.containers_of(container.start.service)
        if max(since, container.start.at) <= other.exited < min(at, other.signalled)
        and other.serves(other.exited)
        and (
            timeline.is_victim(other)
            or timeline.operations([Kind.POWER_CUT], other.exited, other.exited, [other.start.host])
        )
    ]


def _was_requested(timeline: Timeline, container: Container, others_serving: int) -> bool:
    start = container.start
    for operation in timeline.all(Operation):
        if not operation.start <= container.stopped <= _requested_until(timeline, operation):
            continue
        if {"*", start.service} & set(operation.stops) and operation.host in ("", start.host):
            return True
        if start.service == "web" and 0 < operation.scales_to <= others_serving:
            return True
    return False


def _requested_until(timeline: Timeline, operation: Operation) -> float:
    """Return until when a request holds: one that failed stays stored until the next deployment."""
    if operation.succeeded or operation.kind not in PROJECT_KINDS:
        return operation.end + REPORT_DELAY_S
    deployments = (Kind.DEPLOY, Kind.DEPLOY_DATABASE, Kind.CHANGE_SECRET, Kind.CHANGE_CONFIG)
    later = timeline.operations(deployments, operation.end, math.inf)
    return min((each.end for each in later if each.succeeded), default=math.inf)


def _could_lose_grant(timeline: Timeline, run: Run, container: Container) -> bool:
    """Return whether the singleton's node was cut off from the leader, or no quorum was left."""
    host, at = container.start.host, container.stopped
    since = at - RECOVERY_S
    restarts = timeline.operations([Kind.RESTART_DAEMON], since, at, [host])
    return bool(
        timeline.operations(SILENCES, since, at, [host])
        or timeline.operations([Kind.JUMP_CLOCK], since, at, [host, *run.managers])
        or any(restart.end - restart.start > GRANT_SURVIVES_S for restart in restarts)
        or _could_lose_quorum(timeline, run, since, at)
    )


def _could_lose_write_lease(timeline: Timeline, container: Container) -> bool:
    """Return whether a writer's node was cut off, or two others that may be its witnesses."""
    at = container.stopped
    absences = timeline.operations((*SILENCES, Kind.REPLACE_MANAGER), at - RECOVERY_S, at)
    absent = {absence.host for absence in absences}
    return container.start.host in absent or len(absent) > 1


def _could_lose_quorum(timeline: Timeline, run: Run, start: float, end: float) -> bool:
    absences = (*SILENCES, Kind.REPLACE_MANAGER, Kind.RESTART_DAEMON, Kind.FILL_DISK)
    absent = {absence.host for absence in timeline.operations(absences, start, end, run.managers)}
    return len(absent) > len(run.managers) // 2


def check_repairs(timeline: Timeline, run: Run) -> Iterator[Violation]:
    """A lost replica without data is replaced soon, even while its node stays away or hangs."""
    for service in ("nginx", "web", "worker"):
        timeout_s = REPAIR_S + (run.failover_wait_s if REPLICAS[service] == 1 else 0.0)
        for container in timeline.containers_of(service):
            start, end = container.stopped, container.stopped + timeout_s
            if not run.start <= start <= end <= run.end or _is_repair_hindered(
                timeline, run, start, end
            ):
                continue
            moments = timeline.moments(service, start + EVENT_DELAY_S, end)
            if all(len(timeline.serving(service, at)) < REPLICAS[service] for at in moments):
                message = f"{service} lacks a replica {timeout_s:g} s after {container} stopped"
                yield Violation("no-repair", end, message)


def _is_repair_hindered(timeline: Timeline, run: Run, start: float, end: float) -> bool:
    """Return whether a further fault, a lost quorum or a stopped dependency delays a repair."""
    faults = timeline.operations((*SILENCES, Kind.HANG_ENGINE, Kind.FILL_DISK), start, end)
    return (
        len(faults) > 1
        or any(fault.start > start for fault in faults)
        or bool(timeline.operations([Kind.JUMP_CLOCK, Kind.STARVE_CPU], start, end))
        or _could_lose_quorum(timeline, run, start, end)
        or not all(timeline.always_served(service, start, end) for service in STATEFUL)
    )


def check_migrations(timeline: Timeline, _: Run) -> Iterator[Violation]:
    """A service is not updated while the migration that it depends on fails."""
    for command in timeline.all(Command):
        if not command.is_blocked:
            continue
        # Tasks that move are new for another reason.
        movers = (*SILENCES, Kind.HANG_ENGINE, Kind.FILL_DISK, Kind.DRAIN, Kind.REPLACE_MANAGER)
        may_move = timeline.operations(movers, command.start - RECOVERY_S, command.end)
        for container in timeline.containers_of(command.service):
            is_new = command.start <= container.start.at <= command.end
            if container.start.release == command.release or (is_new and not may_move):
                message = f"{container} started although the migration failed"
                yield Violation("skipped-migration", container.start.at, message)
