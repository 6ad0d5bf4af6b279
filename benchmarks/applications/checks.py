"""Decides from the outcomes of one step whether a user of Compose is better off. It is pure."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from benchmarks.applications.differences import Difference
from benchmarks.applications.plan import Kind

VOLUME_LOSS_S: Final = 60
MARKER_PATH: Final = "/comparison-marker"  # in each container, outside its mounts
_RESPONSE_DELAY_S: Final = 5.0  # a response can still be on its way when the power fails
_MOVES: Final = (Kind.DRAIN, Kind.REBALANCE, Kind.MEMORY_PRESSURE)
_NODE_FAILURES: Final = (Kind.REBOOT, Kind.POWER_CUT, Kind.LINK_LOSS)
_PAUSES: Final = (Kind.IMPORT, Kind.PROTECT, *_MOVES)
_DEPLOYS_CHANGE: Final = (Kind.GOOD_RELEASE, Kind.CONFIGURATION_EDIT)
_CHANGES_NOTHING: Final = (Kind.OTHER_CHECKOUT, Kind.HOST_JOB, Kind.UPGRADE)
# Other problems, such as a missing replica of a volume, can be true of a working application.
_OUTAGE_PROBLEMS: Final = ("replicas", "crash-loop", "port", "route")
# These can remain from an earlier step, and do not say that an application fails.
_DATA_PROBLEMS: Final = ("volume", "replication", "backup", "database")


@dataclass(frozen=True, slots=True)
class Finding:
    """A broken rule. It is a fault, unless an accepted difference covers it."""

    rule: str
    message: str
    accepted: Difference | None = None


@dataclass(frozen=True, slots=True)
class StatusSample:
    """What the driver and `dray status` said at the same time."""

    project: str
    error: str
    """Why the application does not work; empty if it does."""
    diagnosis: Mapping[str, Any] | None
    """None if the command has failed."""
    is_error_hidden: bool = False
    """The application responds, though wrongly, and all its containers keep running."""

    def describe_disagreement(self) -> str:
        """Return how the two disagree; empty if they agree."""
        if self.diagnosis is None:
            return "" if self.error else "the application works, but `dray status` fails"
        problems, activities = (
            [entry for entry in self.diagnosis[key] if entry["project"] == self.project]
            for key in ("problems", "activities")
        )
        is_reported = activities or any(entry["kind"] not in _DATA_PROBLEMS for entry in problems)
        if self.error and not is_reported:
            return f"`dray status` reports nothing about an application that fails: {self.error}"
        outages = [entry["message"] for entry in problems if entry["kind"] in _OUTAGE_PROBLEMS]
        if outages and not self.error:
            return f"the application works, but `dray status` says: {outages[0]}"
        return ""


@dataclass(slots=True)
class Outcome:
    """What one step did to an application, under either Compose or dray."""

    error: str = ""
    """Why the application does not work afterwards; empty if it does."""
    failed_commands: list[str] = field(default_factory=list)
    kept: set[str] = field(default_factory=set)
    lost: dict[str, float] = field(default_factory=dict)
    """The writes that went missing in this step, with the times of their acknowledgement."""
    has_ever_lost: bool = False
    is_earlier_job_lost: bool = False
    is_new_job_stuck: bool = False
    restarted: set[str] = field(default_factory=set)
    """The services of which a container has stopped."""
    refused_connections: int = 0
    is_directory_stale: bool = False
    lost_markers: Counter[str] = field(default_factory=Counter)
    """How many containers of each service no longer have the file from before the step."""

    # The rest is known only for dray.
    named_markers: set[str] = field(default_factory=set)
    """The services of which a command has said that it discards that file."""
    moved: set[str] = field(default_factory=set)
    """The services that have left a node."""
    cluster_obstacles: list[str] = field(default_factory=list)
    """The nodes and replicas that have not become ready again."""
    is_directory_elsewhere: bool = False
    is_restore_ineffective: bool = False
    is_failover_missing: bool = False
    is_pressure_unreported: bool = False
    undrained: set[str] = field(default_factory=set)
    """The services that stay on a drained node, although no data keeps them there."""
    samples: list[StatusSample] = field(default_factory=list)
    after_accepted_release: StatusSample | None = None
    """The state after a bad release for which `dray up` has exited with 0."""
    power_cut_at_s: float | None = None
    announced_loss_s: float | None = None


def compare(kind: Kind, compose: Outcome, dray: Outcome) -> list[Finding]:
    """Return all findings of one step for one application."""
    findings = list(_check_reports(dray))
    findings += [Finding("not-ready", text) for text in dray.cluster_obstacles]
    if dray.is_failover_missing:
        findings.append(Finding("not-moved", "it is protected, yet down while its node is off"))
    if services := ", ".join(sorted(dray.undrained)):
        findings.append(Finding("not-moved", f"the drained node still runs {services}"))
    if not compose.failed_commands:
        findings += [Finding("failed-command", text) for text in dray.failed_commands]
    if dray.error and not compose.error:
        findings.append(Finding("down", f"it works under Compose only: {dray.error}"))
    if not dray.error:
        findings += _check_data(compose, dray)
        findings += _check_markers(kind, compose, dray)
        findings += _check_jobs(compose, dray)
        findings += _check_interruptions(kind, compose, dray)
    return findings


def _check_reports(dray: Outcome) -> Iterator[Finding]:
    def accept(sample: StatusSample) -> Difference | None:
        return Difference.UNSEEN_ERRORS if sample.is_error_hidden else None

    for sample in dray.samples:
        if disagreement := sample.describe_disagreement():
            yield Finding("wrong-status", disagreement, accept(sample))
    if (sample := dray.after_accepted_release) and sample.error:
        message = f"`dray up` exited with 0, and the application fails: {sample.error}"
        yield Finding("false-success", message, accept(sample))
    if dray.is_pressure_unreported:
        yield Finding("wrong-status", "`dray node ls` does not show that a node is low on memory")
    if dray.is_restore_ineffective:
        yield Finding("false-success", "a write from after the backup has survived the restore")


def _accept_loss(dray: Outcome, acknowledged_at_s: float | None) -> Difference | None:
    """Accept the loss of a write if the failover after a power cut has announced it."""
    if dray.power_cut_at_s is None or dray.announced_loss_s is None or acknowledged_at_s is None:
        return None
    age_s = dray.power_cut_at_s - acknowledged_at_s
    is_announced = -_RESPONSE_DELAY_S <= age_s <= dray.announced_loss_s
    is_within_bound = dray.announced_loss_s <= VOLUME_LOSS_S
    return Difference.FAILOVER_LOSS if is_announced and is_within_bound else None


def _check_data(compose: Outcome, dray: Outcome) -> Iterator[Finding]:
    # A write that only dray has acknowledged counts too, unless this file loses data anyway.
    lost = [key for key in dray.lost if key in compose.kept or not compose.has_ever_lost]
    for accepted in (None, Difference.FAILOVER_LOSS):
        if keys := [key for key in lost if _accept_loss(dray, dray.lost[key]) is accepted]:
            total = len(dray.kept) + len(dray.lost)
            message = f"{len(keys)} of {total} acknowledged writes are lost: {' '.join(keys[:8])}"
            if dray.power_cut_at_s is not None:
                age_s = dray.power_cut_at_s - min(dray.lost[key] for key in keys)
                message += f"; the first was acknowledged {age_s:.1f} s before the power cut"
            yield Finding("lost-write", message, accepted)
    if dray.is_directory_stale and not compose.is_directory_stale:
        accepted = Difference.DIRECTORY_ELSEWHERE if dray.is_directory_elsewhere else None
        yield Finding("stale-directory", "a job on the server does not see a new write", accepted)


def list_named_markers(output: str) -> set[str]:
    """Return the Compose containers, and each PROJECT/SERVICE, whose marker a command discards."""
    lines = re.findall(rf"replacing (.*) leaves behind \d.*{MARKER_PATH}", output)
    names = (name for line in lines for name in line.split(", "))
    return {name.rpartition(".")[0] if "/" in name else name for name in names}


def _check_markers(kind: Kind, compose: Outcome, dray: Outcome) -> Iterator[Finding]:
    failed_over = dray.moved if kind in _NODE_FAILURES else set()
    lost = (dray.lost_markers - compose.lost_markers).keys() - dray.named_markers - failed_over
    if services := ", ".join(sorted(lost)):
        yield Finding("lost-file", f"only dray has lost a file outside the mounts of {services}")


def _check_jobs(compose: Outcome, dray: Outcome) -> Iterator[Finding]:
    if dray.is_new_job_stuck and not compose.is_new_job_stuck:
        yield Finding("stuck-work", "no worker completes a new job")
    elif dray.is_earlier_job_lost and not compose.is_earlier_job_lost:
        message = "the job that was queued just before the step is not completed"
        yield Finding("stuck-work", message, _accept_loss(dray, dray.power_cut_at_s))


def _check_interruptions(kind: Kind, compose: Outcome, dray: Outcome) -> Iterator[Finding]:
    only_under_dray = ", ".join(sorted(dray.restarted - compose.restarted))
    if only_under_dray and kind in (*_PAUSES, *_DEPLOYS_CHANGE, *_CHANGES_NOTHING):
        accepted = Difference.PAUSE if kind in _PAUSES else None
        yield Finding("restart", f"only dray has restarted {only_under_dray}", accepted)
    if kind in _DEPLOYS_CHANGE and compose.restarted and not dray.restarted:
        yield Finding("not-deployed", "only Compose has replaced a container")
    refuses_alone = dray.refused_connections and not compose.refused_connections
    if refuses_alone and kind in (*_MOVES, *_CHANGES_NOTHING):
        yield Finding("refused", f"{dray.refused_connections} connections were refused")
