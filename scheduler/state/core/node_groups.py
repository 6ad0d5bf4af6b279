"""Shows nodes that fail in the same way at the same time as one problem, or as one activity.

Several hosts rarely fail together by chance: they share a power supply, a switch or a hypervisor.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.problem_kinds import ProblemKind
from dray.scheduler.state.core.symptoms import Symptom, suggest
from dray.views.text import join_truncated

GROUP_NODES_MIN: Final = 3  # two are shown apart, each with its own advice
GROUP_SPAN_MAX_S: Final = 60.0  # from the first node of a group to its last
OVERLOAD_TOPIC: Final = "daemon_late"
_NAMED_NODES_MAX: Final = 8
_CHECK_HOSTS: Final = suggest("dray node ls", "then check what these hosts share")


def group_node_failures(failures: Sequence[Symptom], now_unix_s: float) -> list[Symptom]:
    """Return the failures in order, with the nodes of each group shown below its first one."""
    changed = {}
    lost = [item for item in failures if item.is_host_lost]
    overloaded = [item for item in failures if item.topic == OVERLOAD_TOPIC]
    for alike, condition in ((lost, "down"), (overloaded, "overloaded")):
        for group in _split_by_start(alike, now_unix_s):
            first, *others = group
            headline = _describe_group(group, condition)
            problem = replace(first.problem, headline=headline, actions=(_CHECK_HOSTS,))
            changed[first.key] = replace(first, problem=problem)
            changed |= {other.key: replace(other, shown_below=first.key) for other in others}
    return [changed.get(item.key, item) for item in failures]


def merge_node_activities(activities: Sequence[Symptom]) -> list[Symptom]:
    """Return the activities, with one for all overloaded nodes and one for all silent ones."""
    merged = list(activities)
    overloaded = [item for item in activities if item.topic == OVERLOAD_TOPIC]
    silent = [item for item in activities if item.problem.kind == ProblemKind.NODE_DOWN]
    for group, condition in ((overloaded, "overloaded"), (silent, "not responding yet")):
        if len({item.problem.node for item in group}) >= GROUP_NODES_MIN:
            keys = {item.key for item in group}
            merged = [item for item in merged if item.key not in keys]
            merged.append(replace(group[0], activity=_describe_group(group, condition)))
    return merged


def _split_by_start(symptoms: Sequence[Symptom], now_unix_s: float) -> Iterator[list[Symptom]]:
    """Yield the groups that are large enough, each with its oldest symptom first."""

    def get_start_s(symptom: Symptom) -> float:
        return symptom.problem.since_unix_s or now_unix_s

    groups: list[list[Symptom]] = []
    for symptom in sorted(symptoms, key=get_start_s):
        if not groups or get_start_s(symptom) - get_start_s(groups[-1][0]) > GROUP_SPAN_MAX_S:
            groups.append([])
        groups[-1].append(symptom)
    return (group for group in groups if len(group) >= GROUP_NODES_MIN)


def _describe_group(group: Sequence[Symptom], condition: str) -> str:
    names = sorted({item.problem.node for item in group})
    return f"{len(names)} nodes are {condition}: {join_truncated(names, _NAMED_NODES_MAX)}"
