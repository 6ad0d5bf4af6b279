"""Describes the containers and programs that stand in the way of a task's container."""

from __future__ import annotations

import math
import shlex
from collections.abc import Iterator
from dataclasses import replace

from dray.cluster.node_messages import ContainerConflict
from dray.cluster.problem_kinds import ProblemKind
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.symptoms import Symptom, suggest
from dray.views import Problem


def list_conflict_symptoms(state: ClusterState) -> Iterator[Symptom]:
    """Yield killed containers, those with a task's name, and programs that bypass the plugin."""
    observed = state.leader_state.observed.nodes if state.leader_state else {}
    for node_id, observation in observed.items():
        if (record := state.snapshot.nodes.get(node_id)) is not None:
            yield from (_describe_conflict(record.name, item) for item in observation.conflicts)
            for path, reason in observation.uncovered_programs:
                yield _describe_uncovered_program(record.name, path, reason)


def _describe_uncovered_program(node: str, path: str, reason: str) -> Symptom:
    headline = f"{path} on {node} does not reach the imported projects"
    cause = f"dray cannot stand in for this Compose: {reason}"
    action = suggest("dray compose", "in its place in scripts; then remove or rename the program")
    subject, message = f"{path} on {node}", f"{headline}: {cause}"
    problem = Problem(ProblemKind.NODE, subject, "", "", node, message, action.command)
    problem = replace(problem, headline=headline, cause=cause, actions=(action,))
    return Symptom("conflict", 0.0, problem)


def _describe_conflict(node: str, conflict: ContainerConflict) -> Symptom:
    project, name = conflict.project, conflict.container
    if conflict.is_killed:
        headline = f"Compose's container {name} was started on {node}, beside dray's"
        cause = f"dray has stopped it, because both would write to the data of {project}"
        purpose = "in place of Compose, in the cron job, unit or script that has started it"
        action = suggest("dray compose", purpose)
    else:
        headline = f"{project}/{conflict.service} lacks its container name on {node}"
        cause = f"another container has the name {name}, so `docker exec {name}` reaches that one"
        action = suggest(f"docker rename {shlex.quote(name)} NAME", f"on {node}")
    subject, message = f"{name} on {node}", f"{headline}: {cause}"
    problem = Problem(ProblemKind.NODE, subject, project, "", node, message, action.command)
    problem = replace(problem, headline=headline, cause=cause, actions=(action,))
    if conflict.is_killed:
        return Symptom("conflict", 0.0, problem)
    return Symptom("conflict", math.inf, problem, is_warning=True)  # the service itself works
