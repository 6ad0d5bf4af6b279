"""Defines what a feature's check reports; a symptom that lasts becomes a problem."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import TypeAlias

from dray.model import ServiceKey
from dray.views import NextAction, Problem

ProblemKey = tuple[str, str]


@dataclass(frozen=True, slots=True)
class Symptom:
    """Something that is wrong at one moment.

    Attributes:
        topic: A subject has at most one problem for each.
        grace_s: It becomes a problem when it has been seen for this long without a gap. Until then
            it only keeps an existing one from ending.
        problem: Its description, without times.
        earlier_s: How long it had lasted when this leader first saw it; that counts as grace.
        activity: What a diagnosis shows during the grace period, such as "shop/web is starting";
            empty: it is a failure from its start. One with an endless grace period never is.
        is_unknown: The activity is that a node has not reported.
        is_effect: It follows from another problem, such as that of a dependency.
        unpublished: The services, as PROJECT/SERVICE, whose ports are all that a node's fault is
            about.
        may_follow_update: A deployment of its service can cause it.
        may_follow_dependency: The outage of a service that its own depends on can cause it.
        needed_nodes: The names of the nodes whose absence would explain it, the likeliest first.
        absent_nodes: The names of the nodes whose absence it reports.
        is_host_lost: Nothing shows that the absent node's containers still run.
        waits_for_data: Its service's data is out of reach, and its actions recover that data.
        node_advice: What helps if a lost node is its cause; it comes first in that node's advice.
        is_warning: It is shown beside the verdict; its grace period must be endless.
        shown_below: Another problem from the same event, with which it counts as one.
    """

    topic: str
    grace_s: float
    problem: Problem
    earlier_s: float = 0.0
    activity: str = ""
    is_unknown: bool = False
    is_effect: bool = False
    unpublished: frozenset[str] = frozenset()
    may_follow_update: bool = False
    may_follow_dependency: bool = False
    needed_nodes: tuple[str, ...] = ()
    absent_nodes: tuple[str, ...] = ()
    is_host_lost: bool = False
    waits_for_data: bool = False
    node_advice: NextAction | None = None
    is_warning: bool = False
    shown_below: ProblemKey | None = None

    @property
    def key(self) -> ProblemKey:
        """Return what identifies its problem."""
        return self.topic, self.problem.subject


Checks: TypeAlias = Mapping[str, Callable[[], Iterable[Symptom]]]
"""By the name under which a check is reported if it crashes."""


def suggest_for_service(kind: str, key: ServiceKey, purpose: str) -> NextAction:
    """Return the action `dray KIND PROJECT/SERVICE`."""
    command = f"dray {kind} {key.project}/{key.service}"
    return NextAction(kind, command, purpose, key.project, key.service)


def suggest(command: str, purpose: str) -> NextAction:
    """Return an action that only a terminal can take."""
    return NextAction(command=command, purpose=purpose)
