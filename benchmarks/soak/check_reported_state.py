"""Compares what dray claims, in `ps`, `explain`, `status` and exit codes, with what was true."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final

from benchmarks.soak.history import BAD_RELEASE, Command, Kind, Report, Run
from benchmarks.soak.plan import FAULT_KINDS
from benchmarks.soak.timeline import (
    OUTAGES,
    RECOVERY_S,
    REPLICAS,
    REPLICATED,
    REPORT_DELAY_S,
    SILENCES,
    STATEFUL,
    Container,
    Timeline,
    Violation,
    resolve_service,
)

ALL_IS_WELL: Final = ("it runs as it should", "its containers run; ")
CRASH_LOOP_WINDOW_S: Final = 60.0
CRASH_LOOP_CRASHES: Final = 3
EXIT_ROLLED_BACK: Final = 3
# After these, dray may rightly not know the state of a node, or not respond.
_DISTURBANCES: Final = (*SILENCES, Kind.JUMP_CLOCK, Kind.RESTART_DAEMON, Kind.REPLACE_MANAGER)
# These stream through daemons and a scheduler, or need a volume that stays on its node.
_VOLUME_KINDS: Final = (
    *(Kind.MOVE_VOLUME, Kind.BACK_UP, Kind.RESTORE_VOLUME, Kind.REVERT_DATA),
    *(Kind.INTERRUPT_MOVE, Kind.INTERRUPT_BACKUP, Kind.INTERRUPT_RESTORE, Kind.INTERRUPT_REVERT),
)


def check_reports(timeline: Timeline, run: Run) -> Iterator[Violation]:
    """Whatever a report says was true at some time in the 10 s before it."""
    for report in timeline.all(Report):
        is_calm = not timeline.operations(_DISTURBANCES, report.start - RECOVERY_S, report.end)
        if report.exit_code and report.service == "db":  # it may have asked for the other name
            is_calm &= not timeline.operations([Kind.RENAME_DATABASE], report.start, report.end)
        if report.exit_code:
            errors = [f"exit code {report.exit_code} without a fault: {report.output}"] * is_calm
        elif report.command == "ps":
            errors = [_judge_task(timeline, report, task, is_calm) for task in report.output]
        elif report.command == "explain":
            errors = [_judge_explanation(timeline, report)]
        else:
            errors = _judge_status(timeline, run, report, is_calm)
        for error in filter(None, errors):
            yield Violation(f"wrong-{report.command}", report.end, error)


def _judge_task(timeline: Timeline, report: Report, task: dict[str, Any], is_calm: bool) -> str:
    service, state = resolve_service(task["service"]), task["state"]
    if service not in REPLICAS:
        return ""
    since = report.start - REPORT_DELAY_S
    claim = f"{service}.{task['slot']} on {task['node']} is shown as {state}"
    alive = [
        container
        for container in timeline.containers_of(service)
        if container.start.task == task["task_id"] and container.is_alive_within(since, report.end)
    ]
    moments = timeline.moments(service, since, report.end)
    if state == "running":
        if not alive:
            return f"{claim}, but has no container"
        if task["health"] == "healthy" and not any(
            _was_healthy(container, since, report.end) for container in alive
        ):
            return f"{claim} and healthy, but its health check does not pass"
    elif is_calm and not timeline.operations([Kind.HANG_ENGINE], since - RECOVERY_S, report.end):
        steady = [each for each in alive if not each.is_bad and all(map(each.serves, moments))]
        if steady and state != "stopping":
            return f"{claim}, but {steady[0]} serves"
    return ""


def _was_healthy(container: Container, start: float, end: float) -> bool:
    before = [change.is_healthy for change in container.health if change.at <= start]
    during = [change.is_healthy for change in container.health if start < change.at <= end]
    return any(before[-1:] + during)


def is_said_to_be_well(report: Report) -> bool:
    """Return whether `dray explain` has found nothing wrong."""
    return any(text in report.output for text in ALL_IS_WELL)


def _judge_explanation(timeline: Timeline, report: Report) -> str:
    if not is_said_to_be_well(report):
        return ""
    service, since = report.service, report.start - REPORT_DELAY_S
    summary = report.output.splitlines()[0].replace("scaled to zero", "0 of 0")
    stated = re.search(r" of (\d+)", summary)
    desired = int(stated[1]) if stated else REPLICAS[service]
    moments = timeline.moments(service, since, report.end)
    serving = max(len(timeline.serving(service, at)) for at in moments)
    if serving < desired:
        return f'{service} "runs as it should" with {serving} of {desired} replicas serving'
    for container in timeline.serving(service, report.end):
        crashes = sum(
            earlier.start.task == container.start.task
            and earlier.exited < earlier.signalled
            and since - CRASH_LOOP_WINDOW_S <= earlier.exited <= since
            for earlier in timeline.containers_of(service)
        )
        if crashes >= CRASH_LOOP_CRASHES:
            return f'{service} "runs as it should" after {crashes} crashes in a minute'
    return ""


def _judge_status(timeline: Timeline, run: Run, report: Report, is_calm: bool) -> list[str]:
    since = report.start - REPORT_DELAY_S
    absent = {
        outage.host
        for outage in timeline.operations(OUTAGES, since, report.end)
        if outage.start + outage.shutdown_s <= since and outage.end >= report.end
    }
    ready, healthy = count_ready(report)
    errors = []
    if ready > len(run.hosts) - len(absent):
        errors.append(f"{ready} nodes are ready while {', '.join(sorted(absent))} is away")
    if healthy > len(set(run.managers) - absent):
        errors.append(
            f"{healthy} etcd servers are healthy while {', '.join(sorted(absent))} is away"
        )
    if is_calm and ready < len(run.hosts):
        errors.append(f"nodes are {report.output['nodes']} without a fault")
    full = timeline.operations(
        [Kind.FILL_DISK], report.start - RECOVERY_S, report.end, run.managers
    )
    if is_calm and healthy < len(set(run.managers) - {fault.host for fault in full}):
        errors.append(f"only {healthy} etcd servers are healthy without a fault")
    return errors


def count_ready(status: Report) -> tuple[int, int]:
    """Return the numbers of ready nodes and of healthy etcd servers in a status report."""
    servers = status.output["etcd"]
    return status.output["nodes"].get("ready", 0), sum(server["is_healthy"] for server in servers)


def check_exit_codes(timeline: Timeline, _: Run) -> Iterator[Violation]:
    """Exit code 0 means that the result is there, and a failure has a cause."""
    for command in timeline.all(Command):
        # As on Swarm, `docker` exits with 0 after a rollback, and prints that.
        is_rolled_back = command.program == "docker" and "rollback" in command.output
        judge = _judge_failure if command.exit_code or is_rolled_back else _judge_success
        error = judge(timeline, command)
        if command.interrupted and command.end - command.interrupted > REPORT_DELAY_S:
            error = f"{command.end - command.interrupted:.0f} s after Ctrl-C"
        if error:
            shown = (
                f"`{command.program} {' '.join(command.arguments)}` exited with {command.exit_code}"
            )
            yield Violation("wrong-exit-code", command.end, f"{shown}, {error}")


def _judge_success(timeline: Timeline, command: Command) -> str:
    if command.refusal:
        return f"although it puts a second server on {command.refusal}"
    if command.release.startswith(BAD_RELEASE):
        return f"although release {command.release} cannot run"
    if not command.service:
        return ""
    since = max(command.start, command.end - REPORT_DELAY_S)
    for at in timeline.moments(command.service, since, command.end + REPORT_DELAY_S):
        serving = timeline.serving(command.service, at)
        # dray cannot stop an old container on a host that it cannot reach.
        unreachable = {
            fault.host
            for fault in timeline.operations(
                [Kind.BLIP, Kind.HANG_ENGINE, Kind.KILL_DRAY, Kind.STARVE_CPU], at - RECOVERY_S, at
            )
        }
        wanted = [container for container in serving if _is_wanted(container, command)]
        leftovers = [
            container
            for container in serving
            if (not command.replicas or container not in wanted)
            and container.start.host not in unreachable
        ]
        # `docker` returns once the new tasks run, as on Swarm; the old ones may still be draining.
        if len(wanted) >= command.replicas and (command.program == "docker" or not leftovers):
            return ""
    serving = timeline.serving(command.service, command.end)
    names = ", ".join(f"{each} of release {each.start.release or '-'}" for each in serving)
    return f"but {command.service} is served by {names or 'nothing'}"


def _is_wanted(container: Container, command: Command) -> bool:
    return (
        not container.is_bad
        and command.release in ("", container.start.release)
        and command.host in ("", container.start.host)
        and not (command.replaces and container.start.at < command.start)
    )


def _judge_failure(timeline: Timeline, command: Command) -> str:
    if command.exit_code == EXIT_ROLLED_BACK and command.release.startswith(BAD_RELEASE):
        at = command.end + REPORT_DELAY_S
        faults = timeline.operations(FAULT_KINDS, command.start, at)
        for container in timeline.containers_of(command.service):
            remains = container.start.at <= at < container.stopped
            if container.start.release == command.release and remains and not faults:
                return f"but {container} still runs the failed release"
    is_refused = command.refusal and command.refusal in command.output
    if command.may_fail or command.interrupted or is_refused:
        return ""
    if is_failure_explained(timeline, command.kind, command.start, command.end):
        return ""
    return f"without a fault: {command.output.strip()[-300:]}"


def is_failure_explained(timeline: Timeline, kind: str, start: float, end: float) -> bool:
    """Return whether something else happened that may make a command of this kind fail."""
    since = start - RECOVERY_S
    if timeline.operations(FAULT_KINDS, since, end):
        return True
    if kind == Kind.CHANGE_ENCRYPTION:  # it needs all nodes
        return bool(timeline.operations([Kind.REPLACE_MANAGER], since, end))
    if kind in _VOLUME_KINDS:
        return bool(timeline.operations([*_DISTURBANCES, Kind.DRAIN], since, end))
    data_hosts = {
        container.start.host
        for service in (*STATEFUL, REPLICATED)
        for container in timeline.containers_of(service)
        if container.is_alive_within(since, end)
    }
    return bool(timeline.operations([Kind.DRAIN], since, end, data_hosts))


def check_reverts(timeline: Timeline, _: Run) -> Iterator[Violation]:
    """`dray revert` never deploys a release that did not serve."""
    for command in timeline.all(Command):
        if command.arguments[0] != "revert":
            continue
        containers = timeline.containers_of(command.service)
        known = {each.start.task for each in containers if each.start.at < command.start}
        for container in containers:
            is_new = container.start.task not in known and container.start.at <= command.end
            if is_new and container.is_bad:
                message = f"`dray revert` started {container} of release {container.start.release}"
                yield Violation("revert-to-failed", container.start.at, message)
