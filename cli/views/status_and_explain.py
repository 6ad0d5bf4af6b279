"""Formats the output of `dray status`, `dray explain` and `dray dns`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING

from dray.cli.views.certificates import certificate_to_json, describe_certificate
from dray.cli.views.changes import pending_reason_lines, pending_to_json
from dray.cli.views.diagnosis import (
    describe_site_states,
    describe_verdict,
    diagnosis_to_json,
    format_activity,
    format_consequences,
    format_problem,
    format_warning,
    wrap_line,
)
from dray.cli.views.jobs import job_lines, job_to_json
from dray.cli.views.problems import problem_to_json
from dray.cli.views.tables import Table
from dray.cli.views.text import (
    format_age,
    format_condition,
    format_cpu_millis,
    format_timestamp,
    rollout_to_json,
)
from dray.cli.views.upgrades import describe_upgrade, upgrade_to_json
from dray.cluster.crash_loops import CRASH_LOOP_MIN_RUNS, describe_interruption
from dray.cluster.problem_groups import group_problems
from dray.cluster.problem_kinds import ProblemKind
from dray.model import ONLY_BY_HAND, AttemptReport, PublishMode
from dray.units import format_size
from dray.views import Diagnosis, Problem, RolloutState, SlotState, Verdict
from dray.views.text import (
    CRASH_LOOP_LABEL,
    enum_name,
    format_canary_requests,
    format_last_output,
    format_number,
    format_ports,
    format_replica_counts,
    format_slot_counts,
    join_truncated,
    pluralize,
)

if TYPE_CHECKING:
    from dray.views import (
        EtcdStatus,
        ExplainDnsResponse,
        ExplainServiceResponse,
        GetStatusResponse,
        RestartExplanation,
        Rollout,
        ScalingWish,
        Service,
        ServiceScaling,
        Task,
    )


UNCHECKED_SERVICE = "its containers run; without a health check, dray does not check its responses"
_RELAYED_ROWS_MAX = 5
_PROBLEMS_SHOWN_MAX = 10
_WARNINGS_SHOWN_MAX = 3
_CAUSE_LINES_MAX = 2  # so that the first command is within the first five lines
_FACT_WIDTH = 13
_UNKNOWN = Diagnosis(Verdict.UNKNOWN)
_TWO_ETCD_MEMBERS_WARNING = (
    "both members must run for quorum; add a third one to tolerate a failure"
)


@dataclass(frozen=True, slots=True)
class StatusView:
    """The cluster's status.

    Attributes:
        now_s: The wall clock.
        problems: Those that have lasted long enough for an alert.
        is_verbose: Nothing is cut, and the scheduler's own figures are added.
    """

    reply: GetStatusResponse
    now_s: float
    problems: tuple[Problem, ...] = ()
    risks: str = ""
    diagnosis: Diagnosis = _UNKNOWN
    is_verbose: bool = False

    def lines(self, width: int = 0) -> list[str]:
        """Return the verdict, the problems, what is under way, and the facts."""
        diagnosis, is_cut = self.diagnosis, not self.is_verbose
        verdict = describe_verdict(diagnosis)
        sites = describe_site_states(diagnosis)
        lines = wrap_line(f"{verdict} {sites}", width) if sites else [verdict]
        all_groups = group_problems(diagnosis.problems)
        groups = all_groups[: _PROBLEMS_SHOWN_MAX if is_cut else None]
        for group in groups:
            cause_lines_max = _CAUSE_LINES_MAX if is_cut else None
            lines += format_problem(group.cause, self.now_s, width, cause_lines_max=cause_lines_max)
            lines += [*format_consequences(group, width, is_verbose=self.is_verbose), ""]
        activities = diagnosis.activities[: _PROBLEMS_SHOWN_MAX if is_cut else None]
        for activity in activities:
            lines += wrap_line(format_activity(activity), width)
        warnings = diagnosis.warnings[: _WARNINGS_SHOWN_MAX if is_cut else None]
        for warning in warnings:
            lines += format_warning(warning, self.now_s, width)
        omitted = len(all_groups) + len(diagnosis.activities + diagnosis.warnings)
        omitted -= len(groups) + len(activities + warnings)
        lines += [f"and {omitted} more: `dray status --verbose`"] * bool(omitted)
        lines += [""] * bool(lines[-1])
        for name, text in self.table().rows:
            lines += wrap_line(f"{name:<{_FACT_WIDTH}}{text}", width, _FACT_WIDTH)
        return lines

    def table(self) -> Table:
        """Return one row per fact."""
        reply = self.reply
        nodes = ", ".join(
            f"{item.count} {format_condition(item.condition)}" for item in reply.nodes
        )
        containers = format_slot_counts(reply.slots).replace(CRASH_LOOP_LABEL, "in a crash loop")
        rows = [
            ("nodes", nodes),
            ("containers", containers),
            ("leader", self._format_leader()),
            *(("etcd", text) for text in self._describe_etcd()),
        ]
        if self.risks:
            rows.append(("risks", self.risks))
        if reply.upgrade is not None:
            rows.append(("upgrade", describe_upgrade(reply.upgrade)))
        if reply.orphans:
            text = f"{reply.orphans} containers do not belong to the cluster: `dray node orphans`"
            rows.append(("orphans", text))
        rows += [("relayed", text) for text in reply.relayed_transfers[:_RELAYED_ROWS_MAX]]
        if (more := len(reply.relayed_transfers) - _RELAYED_ROWS_MAX) > 0:
            rows.append(("relayed", f"and {more} more: `dray status --format json`"))
        # What the diagnosis has listed is not repeated.
        listed = {text for item in self.diagnosis.problems for text in (item.subject, item.message)}
        rows += [("skipped", text) for text in reply.problems if text not in listed]
        rows += [
            ("certificate", f"{status.host}: {describe_certificate(status, self.now_s)}")
            for status in reply.certificate_warnings
            if status.host not in listed
        ]
        if self.is_verbose:
            epoch = reply.leader.epoch if reply.leader else None
            rows += [
                ("cluster", reply.header.cluster_id or ""),
                ("epoch", f"{epoch.generation}.{epoch.create_revision}" if epoch else ""),
                ("last round", self._format_last_round()),
            ]
        return Table(("ITEM", "STATUS"), tuple((name, text or "none") for name, text in rows))

    def _describe_etcd(self) -> list[str]:
        servers = self.reply.etcd
        healthy = sum(server.is_healthy for server in servers)
        return [
            *[f"{healthy} of {pluralize(len(servers), 'member')} healthy"] * bool(servers),
            *(
                _format_etcd_member(server)
                for server in servers
                if self.is_verbose or server.problems or not server.is_healthy
            ),
            *[_TWO_ETCD_MEMBERS_WARNING] * (len(servers) == 2),
        ]

    def _format_leader(self) -> str:
        leader = self.reply.leader
        if leader is None:
            return "none: changes have to wait; containers, restarts and DNS continue"
        since = format_age(leader.since_unix_s, self.now_s)
        return f"{leader.address or leader.scheduler_id}, for {since or 'an unknown time'}"

    def _format_last_round(self) -> str:
        latest = self.reply.last_round
        if latest is None:
            return ""
        numbers = (
            f"{latest.created} created, {latest.stopped} stopped, {latest.moved} moved, "
            f"{latest.unplaced} unplaced"
        )
        since = format_age(latest.unix_s, self.now_s)
        return f"{since} ago in {latest.duration_s * 1000:.0f} ms ({latest.reason}): {numbers}"

    def to_json(self) -> object:
        """Return an object."""
        reply = self.reply
        leader, last_round = reply.leader, reply.last_round
        return {
            "cluster_id": reply.header.cluster_id or "",
            "generation": reply.header.generation,
            "leader": None
            if leader is None
            else {
                "scheduler_id": leader.scheduler_id,
                "address": str(leader.address or ""),
                "epoch": [leader.epoch.generation, leader.epoch.create_revision],
                "since": format_timestamp(leader.since_unix_s),
            },
            "schedulers": [
                {
                    "scheduler_id": scheduler.scheduler_id,
                    "address": str(scheduler.address or ""),
                    "version": scheduler.version,
                    "is_leader": scheduler.is_leader,
                }
                for scheduler in reply.schedulers
            ],
            "etcd": [_etcd_to_json(server) for server in reply.etcd],
            "nodes": {enum_name(count.condition): count.count for count in reply.nodes},
            "slots": {enum_name(count.state): count.count for count in reply.slots},
            "crash_looping": sum(count.crash_looping for count in reply.slots),
            "last_round": None
            if last_round is None
            else {
                "time": format_timestamp(last_round.unix_s),
                "duration_s": last_round.duration_s,
                "created": last_round.created,
                "stopped": last_round.stopped,
                "moved": last_round.moved,
                "unplaced": last_round.unplaced,
                "conflicts": last_round.conflicts,
                "reason": last_round.reason,
            },
            "orphans": reply.orphans,
            "problems": list(reply.problems),
            "open_problems": list(map(problem_to_json, self.problems)),
            "certificate_warnings": list(map(certificate_to_json, reply.certificate_warnings)),
            "upgrade": upgrade_to_json(reply.upgrade),
            "relayed_transfers": list(reply.relayed_transfers),
            "diagnosis": diagnosis_to_json(self.diagnosis),
        }


def _format_etcd_member(server: EtcdStatus) -> str:
    if not server.is_healthy:
        return f"{server.endpoint}: {'; '.join(server.problems) or 'does not respond'}"
    role = ", leader" if server.is_leader else ""
    size = format_size(server.db_size_bytes)
    quota = f" of {format_size(server.db_quota_bytes)}" if server.db_quota_bytes else ""
    problems = f"; {'; '.join(server.problems)}" if server.problems else ""
    return f"{server.endpoint}: {server.version}{role}, {size}{quota}{problems}"


def _etcd_to_json(server: EtcdStatus) -> dict[str, object]:
    return {
        "endpoint": server.endpoint,
        "is_healthy": server.is_healthy,
        "is_leader": server.is_leader,
        "version": server.version,
        "db_size_bytes": server.db_size_bytes,
        "db_size_in_use_bytes": server.db_size_in_use_bytes,
        "db_quota_bytes": server.db_quota_bytes,
        "problems": list(server.problems),
    }


def _canary_lines(rollout: Rollout, name: str) -> list[str]:
    """Return a canary update's request counts, and the commands that continue or revert it."""
    if rollout.canary is None:
        return []
    next_commands = f"`dray promote {name}` continues now, `dray revert {name}` rolls back"
    return [
        *filter(None, (format_canary_requests(rollout),)),
        *([] if rollout.canary.is_held else [next_commands]),
    ]


def _summarize_slots(service: Service) -> str:
    """Return the states of a service's slots, or why it has none."""
    spec = service.record.spec
    if service.slots:
        return format_replica_counts(service.slots, service.desired)
    if spec.is_stopped:
        return "suspended job (scaled to zero)" if spec.dray.schedule else "scaled to zero"
    if spec.dray.schedule:
        return "on-demand job" if spec.dray.schedule == ONLY_BY_HAND else "scheduled job"
    return "no containers"


def _port_lines(service: Service, *, shows_published: bool) -> list[str]:
    """Return where a service's ports are published or are not, by mode."""
    lacking = service.unpublished_nodes
    is_running = any(count.state is SlotState.RUNNING for count in service.slots)
    heads = {}
    if lacking:
        heads[PublishMode.INGRESS] = f"not published on {pluralize(lacking, 'node')}"
    elif shows_published:
        heads[PublishMode.INGRESS] = "published on every node"
    if not is_running:
        heads[PublishMode.HOST] = "not published while no task runs"
    elif shows_published:
        heads[PublishMode.HOST] = "published on the nodes that run it"
    return [
        f"{head}: {format_ports(ports)}"
        for mode, head in heads.items()
        if (ports := [port for port in service.record.spec.ports if port.mode is mode])
    ]


@dataclass(frozen=True, slots=True)
class ExplainView:
    """The state of a service, and why; `now_s` is the wall clock, or 0 to leave out ages."""

    reply: ExplainServiceResponse
    now_s: float = 0.0
    shows_published_ports: bool = True

    def lines(self, width: int = 0) -> list[str]:
        """Return its replicas, its diagnosis, and the details; wrapped unless `width` is 0."""
        service, lines = self.reply.service, list[str]()
        if service is not None:
            lines.append(f"{_format_name(service)}: {_summarize_slots(service)}")
        lines += self._verdict_lines(width)
        return lines + [part for line in self.detail_lines() for part in wrap_line(line, width)]

    def _verdict_lines(self, width: int) -> list[str]:
        service, diagnosis = self.reply.service, self.reply.diagnosis or _UNKNOWN
        lines: list[str] = []
        for problem in diagnosis.problems:
            actions = tuple(action for action in problem.actions if action.kind != "explain")
            next_step = "" if problem.actions else problem.next_step
            shown = replace(problem, actions=actions, next_step=next_step)
            lines += [*format_problem(shown, self.now_s, width), ""]
        for activity in diagnosis.activities:
            lines += wrap_line(format_activity(activity), width)
        for warning in diagnosis.warnings:
            lines += format_warning(warning, self.now_s, width)
        is_settled = service is not None and service.is_converged and not service.problems
        is_settled &= not diagnosis.warnings
        is_settled &= not any(
            activity.kind == ProblemKind.PORT for activity in diagnosis.activities
        )
        if is_settled and not (diagnosis.problems or self.reply.pending or self.reply.job):
            if any(map(_has_crash_looped, self.reply.restarting)):
                return ["it runs again after a crash loop"]
            return [UNCHECKED_SERVICE if diagnosis.unchecked_sites else "it runs as it should"]
        return lines if self.detail_lines() or not lines or lines[-1] else lines[:-1]

    def detail_lines(self) -> list[str]:
        """Return what the diagnosis does not say."""
        reply, diagnosis = self.reply, self.reply.diagnosis or _UNKNOWN
        causes = [item.cause for item in diagnosis.problems + diagnosis.activities if item.cause]

        def is_new(text: str) -> bool:
            return not any(text in cause or cause in text for cause in causes)

        service, lines = reply.service, list[str]()
        if service is not None:
            lines += _port_lines(service, shows_published=self.shows_published_ports)
            lines += [f"URL: {route.url}" for route in service.record.spec.dray.ingress]
            if service.blocked_reason and is_new(service.blocked_reason):
                lines.append(f"blocked: {service.blocked_reason}")
            lines += _rollout_lines(service, is_new)
            lines += scaling_lines(reply.scaling, service.desired)
        for pending in reply.pending:
            lines += pending_reason_lines([pending]) if is_new(pending.summary) else ()
            lines += [f"    {node.node}: {'; '.join(node.reasons)}" for node in pending.nodes]
            causes.append(pending.summary)
        lines += _failure_lines(reply.restarting, causes, self.now_s)
        if not any(problem.log_lines for problem in diagnosis.problems):
            lines += _output_lines(reply.restarting)
        latest_by_reason: dict[tuple[int, str], Task] = {}
        is_update_blamed = any(problem.change for problem in diagnosis.problems)
        for task in () if is_update_blamed else reply.replaced:  # newest first
            latest_by_reason.setdefault((task.slot.slot, task.reason), task)
        replaced = (task for task in latest_by_reason.values() if is_new(task.reason))
        lines += (_format_replaced_task(task, self.now_s) for task in replaced)
        if service is not None:
            printed = "\n".join(lines)
            lines += [text for text in service.problems if is_new(text) and text not in printed]
        lines += [*reply.placements, *_estimate_lines(service), *reply.resource_advice]
        return lines + (job_lines(reply.job) if reply.job is not None else [])

    def table(self) -> Table:
        """Return one row per line."""
        return Table(("EXPLANATION",), tuple((line,) for line in self.lines()))

    def to_json(self) -> object:
        """Return an object with what is pending and what is restarting."""
        service = self.reply.service
        slots = service.slots if service else ()
        return {
            "project": service.record.project if service else "",
            "service": service.record.spec.name if service else "",
            "is_converged": service.is_converged if service else False,
            "blocked_reason": service.blocked_reason if service else "",
            "desired": service.desired if service else 0,
            "restarts": sum(count.restarts for count in slots),
            "crash_looping": sum(count.crash_looping for count in slots),
            "problems": list(service.problems) if service else [],
            "scaling": scaling_to_json(self.reply.scaling),
            "rollout": rollout_to_json(service.rollout) if service else None,
            "pending": pending_to_json(self.reply.pending),
            "job": None if self.reply.job is None else job_to_json(self.reply.job),
            "replaced": [
                {
                    "slot": task.slot.slot,
                    "task_id": task.task_id,
                    "node": task.node_name,
                    "reason": task.reason,
                }
                for task in self.reply.replaced
            ],
            "restarting": [
                {
                    "slot": restart.slot.slot,
                    "task_id": restart.task_id,
                    "node": restart.node,
                    "attempts": [
                        {
                            "attempt": attempt.attempt,
                            "state": enum_name(attempt.state),
                            "exit_code": attempt.exit_code,
                            "reason": attempt.reason or describe_interruption(attempt),
                            "since": format_timestamp(attempt.since_unix_s),
                        }
                        for attempt in restart.attempts
                    ],
                    "log_lines": [line.line.decode(errors="replace") for line in restart.log_lines],
                }
                for restart in self.reply.restarting
            ],
            "urls": [route.url for route in service.record.spec.dray.ingress] if service else [],
            "estimate": asdict(service.estimate) if service and service.estimate else None,
            "placements": list(self.reply.placements),
            "resource_advice": list(self.reply.resource_advice),
            "diagnosis": self.reply.diagnosis and diagnosis_to_json(self.reply.diagnosis),
        }


def _estimate_lines(service: Service | None) -> list[str]:
    estimate = service.estimate if service else None
    if estimate is None or estimate.peak_memory_bytes <= 1:  # 1 stands for too little to measure
        return []
    source = f"measured peak: {format_size(estimate.peak_memory_bytes)}"
    cpus, size = format_cpu_millis(estimate.cpu_millis), format_size(estimate.memory_bytes)
    return [f"placement counts {cpus} CPUs and {size} for each replica ({source})"]


def _format_replaced_task(task: Task, now_s: float) -> str:
    name, node = f"{task.slot.service}.{task.slot.slot}", task.node_name or "a removed node"
    when = ""
    if task.observed:
        age = format_age(task.observed.since_unix_s, now_s) if now_s else ""
        when = f" {age} ago" if age else f" at {format_timestamp(task.observed.since_unix_s)}"
    return f"an earlier {name} on {node} stopped{when}: {task.reason}"


def _has_crash_looped(restarting: RestartExplanation) -> bool:
    """Return whether a task's current container directly follows a crash loop."""
    return any(len(item.short_runs_s) >= CRASH_LOOP_MIN_RUNS for item in restarting.attempts[:1])


def _format_name(service: Service) -> str:
    return f"{service.record.project}/{service.record.spec.name}"


def _rollout_lines(service: Service, is_new: Callable[[str], bool]) -> list[str]:
    rollout = service.rollout
    if rollout is None or not rollout.message:
        return []
    lines = [f"rollout: {rollout.message}"] * is_new(rollout.message)
    if not lines and rollout.state is RolloutState.PAUSED:
        lines = [f"rollout: the update to revision {rollout.to_revision} is paused"]
    return lines + _canary_lines(rollout, _format_name(service))


def _failure_lines(
    restarting: Sequence[RestartExplanation], causes: list[str], now_s: float
) -> list[str]:
    """Return each way in which containers have ended once, and add it to the known `causes`."""
    ends_by_text: dict[str, list[RestartExplanation]] = {}
    latest_by_text: dict[str, float] = {}
    for task in restarting:
        for attempt in task.attempts:
            if text := _describe_end(attempt):
                ends_by_text.setdefault(text, []).append(task)
                latest_by_text[text] = max(attempt.since_unix_s, latest_by_text.get(text, 0.0))
    lines = []
    for text, ends in ends_by_text.items():
        if not any(text in cause for cause in causes):
            names = dict.fromkeys(
                f"{t.slot.service}.{t.slot.slot} on {t.node or '?'}" for t in ends
            )
            times = f" ({len(ends)} times)" if len(ends) > 1 else ""
            age = format_age(latest_by_text[text], now_s) if now_s else ""
            when = f"{age} ago, " * bool(age)
            lines.append(f"{when}{join_truncated(list(names), 3)}{times}: {text}")
    causes += ends_by_text
    return lines


def _describe_end(attempt: AttemptReport) -> str:
    """Return why a container has ended or is unhealthy; empty: it runs well."""
    text = attempt.reason or describe_interruption(attempt)
    if text or attempt.exit_code is None:
        return text
    return f"it exited with code {attempt.exit_code}"


def _output_lines(restarting: Sequence[RestartExplanation]) -> list[str]:
    """Return the last output of one task; its replicas would repeat it."""
    for task in restarting:
        if lines := format_last_output(task.log_lines, len(task.log_lines)):
            head = f"last output of {task.slot.service}.{task.slot.slot}:"
            return [head, *(f"    {line}" for line in lines)]
    return []


@dataclass(frozen=True, slots=True)
class DnsView:
    """A node's DNS response to a name, and the reasons for it."""

    reply: ExplainDnsResponse

    def lines(self) -> list[str]:
        """Return the answer for people; the table has the endpoints."""
        answer = self.reply.answer
        if answer is None:
            return [f"{self.reply.node} did not respond"]
        last = "; nothing usable is left: the last running ones are used"
        note = last if answer.is_last_resort else ""
        head = f"{answer.name}: {answer.code} from {answer.source} on {self.reply.node}{note}"
        return [head, *(f"  {record}" for record in answer.records)]

    def table(self) -> Table:
        """Return one row per endpoint that was considered."""
        endpoints = self.reply.answer.endpoints if self.reply.answer else ()
        return Table(
            ("ENDPOINT", "NODE", "ADDRESS", "USED", "WHY"),
            tuple(
                (
                    f"{candidate.endpoint.slot.project}/{candidate.endpoint.slot.service}"
                    f".{candidate.endpoint.slot.slot}",
                    candidate.node_name or candidate.node_id or "",
                    candidate.endpoint.address or candidate.endpoint.address6,
                    "yes" if candidate.is_used else "no",
                    candidate.reason,
                )
                for candidate in endpoints
            ),
        )

    def to_json(self) -> object:
        """Return an object with the records and the endpoints."""
        answer = self.reply.answer
        if answer is None:
            return {"node": self.reply.node, "code": "", "records": [], "endpoints": []}
        return {
            "node": self.reply.node,
            "name": answer.name,
            "code": answer.code,
            "source": answer.source,
            "is_last_resort": answer.is_last_resort,
            "records": list(answer.records),
            "endpoints": [
                {
                    "project": candidate.endpoint.slot.project,
                    "service": candidate.endpoint.slot.service,
                    "slot": candidate.endpoint.slot.slot,
                    "task_id": candidate.endpoint.task_id,
                    "node": candidate.node_name or candidate.node_id or "",
                    "address": candidate.endpoint.address,
                    "is_used": candidate.is_used,
                    "reason": candidate.reason,
                }
                for candidate in answer.endpoints
            ],
        }


def scaling_lines(scaling: ServiceScaling | None, desired: int) -> list[str]:
    """Return how a service is scaled, and what each of its targets asks for."""
    if scaling is None:
        return []
    head = f"scaled automatically, {scaling.replicas_min} to {scaling.replicas_max} replicas"
    recommended = [
        recommendation.replicas
        for recommendation in scaling.wishes
        if recommendation.replicas is not None
    ]
    is_known = len(recommended) == len(scaling.wishes)
    if is_known and max(recommended, default=desired) < desired > scaling.replicas_min:
        head += "; it shrinks when its load has needed fewer for 5 minutes"
    return [
        head,
        *(f"    {_recommendation_line(recommendation)}" for recommendation in scaling.wishes),
    ]


def _recommendation_line(advice: ScalingWish) -> str:
    if advice.measured is None or advice.replicas is None:
        return f"{advice.target}: unknown, as {advice.problem}; it is not scaled down meanwhile"
    numbers = f"{format_number(advice.measured, 4)} for each replica, "
    numbers += f"the target is {format_number(advice.goal, 4)}"
    return f"{advice.target}: {numbers}: recommends {pluralize(advice.replicas, 'replica')}"


def scaling_to_json(scaling: ServiceScaling | None) -> object:
    """Return an object; None: the service is not scaled automatically."""
    return None if scaling is None else asdict(scaling)
