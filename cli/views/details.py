"""Views of single things: the cluster, one service, one name."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from dray.cli.views.changes import pending_lines, plain_pending
from dray.cli.views.jobs import job_lines, plain_job
from dray.cli.views.scaling import plain_scaling, scaling_lines
from dray.cli.views.tables import Table
from dray.cli.views.text import (
    age,
    bytes_text,
    instant,
    plain_rollout,
    ports_text,
    requests_text,
    slots_text,
    word,
)

if TYPE_CHECKING:
    from dray.model import AttemptReport
    from dray.views import (
        EtcdStatus,
        ExplainDnsResponse,
        ExplainServiceResponse,
        GetStatusResponse,
        RestartExplanation,
        Rollout,
    )

_TWO_SERVERS = "both of the 2 servers must run for changes; with a third one, any of them may fail"

__all__ = ["DnsView", "ExplainView", "StatusView"]


@dataclass(frozen=True, slots=True)
class StatusView:
    """How the cluster is; `now_s` is the wall clock."""

    reply: GetStatusResponse
    now_s: float

    def table(self) -> Table:
        """Return one row a fact."""
        reply = self.reply
        rows = [
            ("cluster", reply.header.cluster_id or ""),
            ("leader", self._leader()),
            *(("etcd", _etcd_text(server)) for server in reply.etcd),
            *((("etcd", _TWO_SERVERS),) if len(reply.etcd) == 2 else ()),
            ("nodes", ", ".join(f"{each.count} {word(each.condition)}" for each in reply.nodes)),
            ("slots", slots_text(reply.slots)),
            ("last round", self._round()),
        ]
        if reply.orphans:
            text = f"{reply.orphans} containers do not belong to the cluster: `dray node orphans`"
            rows.append(("orphans", text))
        rows += [("skipped", problem) for problem in reply.problems]
        return Table(("WHAT", "HOW"), tuple((name, text or "none") for name, text in rows))

    def _leader(self) -> str:
        leader = self.reply.leader
        if leader is None:
            return "none: changes have to wait; containers, restarts and DNS continue"
        since = age(leader.since_unix_s, self.now_s)
        term = f"epoch {leader.epoch.generation}.{leader.epoch.create_revision}"
        return f"{leader.address or leader.scheduler_id}, {term}, for {since or 'an unknown time'}"

    def _round(self) -> str:
        done = self.reply.last_round
        if done is None:
            return ""
        numbers = (
            f"{done.created} created, {done.stopped} stopped, {done.moved} moved, "
            f"{done.unplaced} without room"
        )
        since = age(done.unix_s, self.now_s)
        return f"{since} ago in {done.duration_s * 1000:.0f} ms ({done.reason}): {numbers}"

    def plain(self) -> object:
        """Return an object."""
        reply = self.reply
        leader, done = reply.leader, reply.last_round
        return {
            "cluster_id": reply.header.cluster_id or "",
            "generation": reply.header.generation,
            "leader": None
            if leader is None
            else {
                "scheduler_id": leader.scheduler_id,
                "address": str(leader.address or ""),
                "epoch": [leader.epoch.generation, leader.epoch.create_revision],
                "since": instant(leader.since_unix_s),
            },
            "schedulers": [
                {
                    "scheduler_id": each.scheduler_id,
                    "address": str(each.address or ""),
                    "version": each.version,
                    "is_leader": each.is_leader,
                }
                for each in reply.schedulers
            ],
            "etcd": [_etcd_plain(server) for server in reply.etcd],
            "nodes": {word(each.condition): each.count for each in reply.nodes},
            "slots": {word(each.state): each.count for each in reply.slots},
            "crash_looping": sum(count.crash_looping for count in reply.slots),
            "last_round": None
            if done is None
            else {
                "time": instant(done.unix_s),
                "duration_s": done.duration_s,
                "created": done.created,
                "stopped": done.stopped,
                "moved": done.moved,
                "unplaced": done.unplaced,
                "conflicts": done.conflicts,
                "reason": done.reason,
            },
            "orphans": reply.orphans,
            "problems": list(reply.problems),
        }


def _etcd_text(server: EtcdStatus) -> str:
    if not server.is_healthy:
        return f"{server.endpoint}: {'; '.join(server.problems) or 'does not answer'}"
    role = ", leads" if server.is_leader else ""
    size = bytes_text(server.db_size_bytes)
    quota = f" of {bytes_text(server.db_quota_bytes)}" if server.db_quota_bytes else ""
    problems = f"; {'; '.join(server.problems)}" if server.problems else ""
    return f"{server.endpoint}: {server.version}{role}, {size}{quota}{problems}"


def _etcd_plain(server: EtcdStatus) -> dict[str, object]:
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
    """Return what a canary update sees of its requests, and how to go on."""
    if rollout.canary is None:
        return []
    ways = f"`dray promote {name}` continues now, `dray revert {name}` rolls back"
    return [*filter(None, (requests_text(rollout),)), *([] if rollout.canary.is_held else [ways])]


@dataclass(frozen=True, slots=True)
class ExplainView:
    """Why a service is not as it was asked to be."""

    reply: ExplainServiceResponse

    def lines(self) -> list[str]:
        """Return the explanation for people."""
        service = self.reply.service
        lines: list[str] = []
        if service is not None:
            counts = slots_text(service.slots)
            record = service.record
            name = f"{record.project}/{record.spec.name}"
            lines.append(f"{name}: {counts or 'no slots'} of {service.desired}")
            for mode, where in (("INGRESS", "every node"), ("HOST", "the nodes that run it")):
                if ports := [each for each in record.spec.ports if each.mode.name == mode]:
                    lines.append(f"published on {where}: {ports_text(ports)}")
            if service.rollout is not None and service.rollout.message:
                lines.append(f"rollout: {service.rollout.message}")
                lines += _canary_lines(service.rollout, name)
            lines += scaling_lines(self.reply.scaling, service.desired)
        pending = self.reply.pending
        lines += pending_lines(pending)
        for each in pending:
            lines += [f"    {node.node}: {'; '.join(node.reasons)}" for node in each.nodes]
        for restarting in self.reply.restarting:
            lines += _restart_lines(restarting)
        if service is not None:
            known = "\n".join(lines)
            known += "".join(f"{each.summary}. {each.smallest_change}" for each in pending)
            lines += [problem for problem in service.problems if problem not in known]
        if self.reply.job is not None:
            lines += job_lines(self.reply.job)
        elif service is not None and service.is_converged and not (service.problems or pending):
            lines.append("it runs as it should")
        return lines

    def table(self) -> Table:
        """Return one row a line."""
        return Table(("EXPLANATION",), tuple((line,) for line in self.lines()))

    def plain(self) -> object:
        """Return an object with what is pending and what is restarting."""
        service = self.reply.service
        slots = service.slots if service else ()
        return {
            "project": service.record.project if service else "",
            "service": service.record.spec.name if service else "",
            "is_converged": service.is_converged if service else False,
            "desired": service.desired if service else 0,
            "restarts": sum(count.restarts for count in slots),
            "crash_looping": sum(count.crash_looping for count in slots),
            "problems": list(service.problems) if service else [],
            "scaling": plain_scaling(self.reply.scaling),
            "rollout": plain_rollout(service.rollout) if service else None,
            "pending": plain_pending(self.reply.pending),
            "job": None if self.reply.job is None else plain_job(self.reply.job),
            "restarting": [
                {
                    "slot": each.slot.slot,
                    "task_id": each.task_id,
                    "node": each.node,
                    "attempts": [
                        {
                            "attempt": attempt.attempt,
                            "state": word(attempt.state),
                            "exit_code": attempt.exit_code,
                            "reason": attempt.reason,
                            "since": instant(attempt.since_unix_s),
                        }
                        for attempt in each.attempts
                    ],
                    "log_lines": [line.line.decode(errors="replace") for line in each.log_lines],
                }
                for each in self.reply.restarting
            ],
        }


def _restart_lines(restarting: RestartExplanation) -> list[str]:
    slot = restarting.slot
    lines = [f"{slot.service}.{slot.slot} on {restarting.node or 'an unknown node'}:"]
    lines += [f"    {_attempt_text(attempt)}" for attempt in restarting.attempts]
    if restarting.log_lines:
        lines.append("    its last output:")
        lines += [f"      {each.line.decode(errors='replace')}" for each in restarting.log_lines]
    return lines


def _attempt_text(attempt: AttemptReport) -> str:
    code = "" if attempt.exit_code is None else f", exit code {attempt.exit_code}"
    reason = f": {attempt.reason}" if attempt.reason else ""
    return f"attempt {attempt.attempt} {word(attempt.state)}{code}{reason}"


@dataclass(frozen=True, slots=True)
class DnsView:
    """What a node's DNS answers, and why."""

    reply: ExplainDnsResponse

    def lines(self) -> list[str]:
        """Return the answer for people; the table has the endpoints."""
        answer = self.reply.answer
        if answer is None:
            return [f"{self.reply.node} gave no answer"]
        last = "; nothing usable is left: the last running ones are used"
        note = last if answer.is_last_resort else ""
        head = f"{answer.name}: {answer.code} from {answer.source} on {self.reply.node}{note}"
        return [head, *(f"  {record}" for record in answer.records)]

    def table(self) -> Table:
        """Return one row an endpoint that was considered."""
        endpoints = self.reply.answer.endpoints if self.reply.answer else ()
        return Table(
            ("ENDPOINT", "NODE", "ADDRESS", "USED", "WHY"),
            tuple(
                (
                    f"{each.endpoint.slot.project}/{each.endpoint.slot.service}"
                    f".{each.endpoint.slot.slot}",
                    each.node_name or each.node_id or "",
                    each.endpoint.address or each.endpoint.address6,
                    "yes" if each.is_used else "no",
                    each.reason,
                )
                for each in endpoints
            ),
        )

    def plain(self) -> object:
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
                    "project": each.endpoint.slot.project,
                    "service": each.endpoint.slot.service,
                    "slot": each.endpoint.slot.slot,
                    "task_id": each.endpoint.task_id,
                    "node": each.node_name or each.node_id or "",
                    "address": each.endpoint.address,
                    "is_used": each.is_used,
                    "reason": each.reason,
                }
                for each in answer.endpoints
            ],
        }
