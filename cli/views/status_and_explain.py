"""Formats the output of `dray status`, `dray explain` and `dray dns`."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

from dray.cli.views.certificates import certificate_to_json, describe_certificate
from dray.cli.views.changes import pending_reason_lines, pending_to_json
from dray.cli.views.jobs import job_lines, job_to_json
from dray.cli.views.problems import describe_problem, problem_to_json
from dray.cli.views.tables import Table
from dray.cli.views.text import (
    enum_name,
    format_age,
    format_canary_requests,
    format_cpu_millis,
    format_ports,
    format_size,
    format_slot_counts,
    format_timestamp,
    rollout_to_json,
)
from dray.cli.views.upgrades import describe_upgrade, upgrade_to_json
from dray.cluster.crash_loops import CRASH_LOOP_MIN_RUNS, describe_interruption
from dray.model import ONLY_BY_HAND, AttemptReport, PublishMode
from dray.utils.secret_text import hide_secrets
from dray.views import Problem, SlotState
from dray.views.text import pluralize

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


_RELAYED_ROWS_MAX = 5
_TWO_ETCD_MEMBERS_WARNING = (
    "both members must run for quorum; add a third one to tolerate a failure"
)


@dataclass(frozen=True, slots=True)
class StatusView:
    """The cluster's status; `now_s` is the wall clock."""

    reply: GetStatusResponse
    now_s: float
    problems: tuple[Problem, ...] = ()
    risks: str = ""

    def table(self) -> Table:
        """Return one row per fact."""
        reply = self.reply
        rows = [
            ("cluster", reply.header.cluster_id or ""),
            ("leader", self._format_leader()),
            *(("etcd", _format_etcd_member(server)) for server in reply.etcd),
            *((("etcd", _TWO_ETCD_MEMBERS_WARNING),) if len(reply.etcd) == 2 else ()),
            (
                "nodes",
                ", ".join(f"{count.count} {enum_name(count.condition)}" for count in reply.nodes),
            ),
            ("slots", format_slot_counts(reply.slots)),
            ("last round", self._format_last_round()),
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
        rows += [("problem", describe_problem(problem, self.now_s)) for problem in self.problems]
        # These are shown at once, until they have lasted long enough to be problems.
        listed = {text for item in self.problems for text in (item.subject, item.message)}
        rows += [("skipped", text) for text in reply.problems if text not in listed]
        rows += [
            ("certificate", f"{status.host}: {describe_certificate(status, self.now_s)}")
            for status in reply.certificate_warnings
            if status.host not in listed
        ]
        return Table(("ITEM", "STATUS"), tuple((name, text or "none") for name, text in rows))

    def _format_leader(self) -> str:
        leader = self.reply.leader
        if leader is None:
            return "none: changes have to wait; containers, restarts and DNS continue"
        since = format_age(leader.since_unix_s, self.now_s)
        term = f"epoch {leader.epoch.generation}.{leader.epoch.create_revision}"
        return f"{leader.address or leader.scheduler_id}, {term}, for {since or 'an unknown time'}"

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
    if counts := format_slot_counts(service.slots):
        return f"{counts} of {service.desired}"
    if spec.is_stopped:
        return "suspended job (scaled to zero)" if spec.dray.schedule else "scaled to zero"
    if spec.dray.schedule:
        return "on-demand job" if spec.dray.schedule == ONLY_BY_HAND else "scheduled job"
    return "no tasks"


def _port_lines(service: Service) -> list[str]:
    """Return where a service's ports are published, by mode."""
    lacking = service.unpublished_nodes
    is_running = any(count.state is SlotState.RUNNING for count in service.slots)
    ingress = (
        f"not published on {pluralize(lacking, 'node')}" if lacking else "published on every node"
    )
    host = (
        "published on the nodes that run it" if is_running else "not published while no task runs"
    )
    heads = {PublishMode.INGRESS: ingress, PublishMode.HOST: host}
    return [
        f"{head}: {format_ports(ports)}"
        for mode, head in heads.items()
        if (ports := [port for port in service.record.spec.ports if port.mode is mode])
    ]


@dataclass(frozen=True, slots=True)
class ExplainView:
    """The explanation of why a service has not converged."""

    reply: ExplainServiceResponse

    def lines(self) -> list[str]:
        """Return the explanation for people."""
        return self.detail_lines()

    def detail_lines(self) -> list[str]:
        """Return what the diagnosis does not say."""
        service = self.reply.service
        lines: list[str] = []
        if service is not None:
            record = service.record
            name = f"{record.project}/{record.spec.name}"
            lines.append(f"{name}: {_summarize_slots(service)}")
            lines += _port_lines(service)
            lines += [f"URL: {route.url}" for route in record.spec.dray.ingress]
            if service.blocked_reason:
                lines.append(f"blocked: {service.blocked_reason}")
            if service.rollout is not None and service.rollout.message:
                lines.append(f"rollout: {service.rollout.message}")
                lines += _canary_lines(service.rollout, name)
            lines += scaling_lines(self.reply.scaling, service.desired)
        pending = self.reply.pending
        lines += pending_reason_lines(pending)
        for explanation in pending:
            lines += [f"    {node.node}: {'; '.join(node.reasons)}" for node in explanation.nodes]
        for restarting in self.reply.restarting:
            lines += _restart_lines(restarting)
        lines += map(_format_replaced_task, self.reply.replaced)
        if service is not None:
            printed = "\n".join(lines)
            printed += "".join(
                f"{explanation.summary}. {explanation.smallest_change}" for explanation in pending
            )
            lines += [problem for problem in service.problems if problem not in printed]
        lines += [*self.reply.placements, *_estimate_lines(service), *self.reply.resource_advice]
        if self.reply.job is not None:
            lines += job_lines(self.reply.job)
        elif service is not None and service.is_converged and not (service.problems or pending):
            has_looped = any(map(_has_crash_looped, self.reply.restarting))
            lines.append(
                "it runs again after a crash loop" if has_looped else "it runs as it should"
            )
        return lines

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
        }


def _estimate_lines(service: Service | None) -> list[str]:
    estimate = service.estimate if service else None
    if estimate is None or not estimate.peak_memory_bytes:
        return []
    source = f"measured peak: {format_size(estimate.peak_memory_bytes)}"
    cpus, size = format_cpu_millis(estimate.cpu_millis), format_size(estimate.memory_bytes)
    return [f"placement counts {cpus} CPUs and {size} for each task ({source})"]


def _format_replaced_task(task: Task) -> str:
    name, node = f"{task.slot.service}.{task.slot.slot}", task.node_name or "a removed node"
    when = f" at {format_timestamp(task.observed.since_unix_s)}" if task.observed else ""
    return f"an earlier {name} on {node} stopped{when}: {task.reason}"


def _has_crash_looped(restarting: RestartExplanation) -> bool:
    """Return whether a task's current container directly follows a crash loop."""
    return any(len(item.short_runs_s) >= CRASH_LOOP_MIN_RUNS for item in restarting.attempts[:1])


def _restart_lines(restarting: RestartExplanation) -> list[str]:
    slot = restarting.slot
    lines = [f"{slot.service}.{slot.slot} on {restarting.node or 'an unknown node'}:"]
    lines += [f"    {_format_attempt(attempt)}" for attempt in restarting.attempts]
    if restarting.log_lines:
        lines.append("    its last output:")
        lines += [
            f"      {hide_secrets(entry.line.decode(errors='replace'))}"
            for entry in restarting.log_lines
        ]
    return lines


def _format_attempt(attempt: AttemptReport) -> str:
    code = "" if attempt.exit_code is None else f", exit code {attempt.exit_code}"
    text = attempt.reason or describe_interruption(attempt)
    if text.startswith("it failed with exit code "):
        return f"attempt {attempt.attempt} {text.removeprefix('it ')}"
    reason = f": {text}" if text else ""
    return f"attempt {attempt.attempt} {enum_name(attempt.state)}{code}{reason}"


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
    numbers = f"{advice.measured:.4g} for each replica, the target is {advice.goal:.4g}"
    return f"{advice.target}: {numbers}: recommends {pluralize(advice.replicas, 'replica')}"


def scaling_to_json(scaling: ServiceScaling | None) -> object:
    """Return an object; None: the service is not scaled automatically."""
    return None if scaling is None else asdict(scaling)
