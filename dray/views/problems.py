"""Defines API responses about problems, and about the alerts that report them."""

from __future__ import annotations

from dataclasses import dataclass

from dray.views.header import NO_HEADER, ResponseHeader

__all__ = [
    "AlertTarget",
    "ListAlertTargetsResponse",
    "ListProblemsResponse",
    "Problem",
    "RemoveAlertTargetResponse",
    "SetAlertTargetResponse",
    "SetSilenceResponse",
    "Silence",
    "TestAlertTargetResponse",
]


@dataclass(frozen=True, slots=True)
class Problem:
    """A bad state that lasts, or has lasted.

    Attributes:
        kind: One of replicas, crash-loop, rollout, job, node-down, node, disk, certificate, backup,
            database, route, replication, volume, quorum, cluster, alerts, zone-down and sync. Later
            releases may add more.
        subject: What has it, such as "shop/web" or "host1".
        project: The project that it concerns; empty: the cluster.
        service: The service that it concerns; empty: none.
        node: Name of the node that it concerns; empty: none.
        message: What is wrong, and why.
        next_step: A command or an action that helps; may be empty.
        since_unix_s: When it began.
        ended_unix_s: When it ended; 0: it lasts.
        is_silenced: A silence keeps it out of alerts.
    """

    kind: str = ""
    subject: str = ""
    project: str = ""
    service: str = ""
    node: str = ""
    message: str = ""
    next_step: str = ""
    since_unix_s: float = 0.0
    ended_unix_s: float = 0.0
    is_silenced: bool = False


@dataclass(frozen=True, slots=True)
class AlertTarget:
    """A URL that is notified of problems. The URL is a secret, and is never returned.

    Attributes:
        name: Its name.
        service_name: The kind of its URL, such as "Slack".
        projects: It gets only the problems of these; empty: all problems.
        omits_logs: Its messages have no log lines.
        is_heartbeat: It gets no problems, but a request every minute while the cluster has a
            leader.
        sent_unix_s: When it last accepted a message; 0: not known.
        problem: Why the last attempt failed; empty: it did not.
    """

    name: str = ""
    service_name: str = ""
    projects: tuple[str, ...] = ()
    omits_logs: bool = False
    is_heartbeat: bool = False
    sent_unix_s: float = 0.0
    problem: str = ""


@dataclass(frozen=True, slots=True)
class Silence:
    """Keeps problems out of alerts for a time. With neither project nor node, it covers all.

    Attributes:
        project: The project.
        service: Only this service of the project.
        node: Name of the node.
        until_unix_s: When it expires.
        by: Who set it; empty: unknown.
    """

    project: str = ""
    service: str = ""
    node: str = ""
    until_unix_s: float = 0.0
    by: str = ""


@dataclass(frozen=True, slots=True)
class ListProblemsResponse:
    """The problems; without `header.is_observed` they may be outdated.

    Attributes:
        problems: The lasting ones, then the ended ones; the newest first.
    """

    header: ResponseHeader = NO_HEADER
    problems: tuple[Problem, ...] = ()


@dataclass(frozen=True, slots=True)
class SetAlertTargetResponse:
    """The stored alert target.

    Attributes:
        target: The target.
    """

    header: ResponseHeader = NO_HEADER
    target: AlertTarget | None = None


@dataclass(frozen=True, slots=True)
class RemoveAlertTargetResponse:
    """Confirms that an alert target is removed."""

    header: ResponseHeader = NO_HEADER


@dataclass(frozen=True, slots=True)
class TestAlertTargetResponse:
    """Confirms that the target has accepted the message."""

    header: ResponseHeader = NO_HEADER


@dataclass(frozen=True, slots=True)
class ListAlertTargetsResponse:
    """The alert targets, and the silences in force.

    Attributes:
        targets: By name.
        silences: The earliest expiry first.
    """

    header: ResponseHeader = NO_HEADER
    targets: tuple[AlertTarget, ...] = ()
    silences: tuple[Silence, ...] = ()


@dataclass(frozen=True, slots=True)
class SetSilenceResponse:
    """The stored silence.

    Attributes:
        silence: None: it was ended.
    """

    header: ResponseHeader = NO_HEADER
    silence: Silence | None = None
