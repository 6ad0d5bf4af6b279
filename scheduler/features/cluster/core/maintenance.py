"""Reports a rolling reboot or an upgrade of dray that is under way, or has stopped."""

from __future__ import annotations

import math
from collections.abc import Iterator

from dray.cluster.problem_kinds import ProblemKind
from dray.model import Availability
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.symptoms import Symptom, suggest
from dray.views import Problem, RebootPhase


def list_maintenance_symptoms(state: ClusterState) -> Iterator[Symptom]:
    """Yield the latest reboot and the latest upgrade, unless they have ended well."""
    snapshot = state.snapshot
    reboot, upgrade = snapshot.reboot, snapshot.upgrade
    if reboot is not None and reboot.is_running:
        yield _build_activity("reboot", "the hosts are being rebooted", reboot.waiting)
    elif reboot is not None and reboot.phase is not RebootPhase.DONE:
        # Once its host is back in service, nothing is left of it that needs a user.
        nodes = filter(None, map(snapshot.nodes.get, reboot.pending_node_ids[:1]))
        is_drained = any(node.availability is Availability.DRAIN for node in nodes)
        if reboot.has_drained and is_drained:
            headline = "the rolling reboot has stopped, and its host is still drained"
            yield _build_failure("reboot", headline, reboot.failure, "dray cluster reboot --resume")
    if upgrade is not None and upgrade.is_running:
        yield _build_activity("upgrade", f"the {upgrade.title} is running", upgrade.waiting)
    elif upgrade is not None and upgrade.failure and _has_mixed_versions(state):
        command = f"dray cluster upgrade {'--rollback' if upgrade.is_rollback else 'BUNDLE'}"
        headline = f"the {upgrade.title} has not reached every node"
        yield _build_failure("upgrade", headline, upgrade.failure, command)


def _has_mixed_versions(state: ClusterState) -> bool:
    """Return False after a failed upgrade that left every node as it was."""
    nodes = state.leader_state.observed.nodes.values() if state.leader_state else ()
    return len({node.info.version for node in nodes if node.info}) > 1


def _build_activity(subject: str, activity: str, waiting: str) -> Symptom:
    problem = Problem(ProblemKind.CLUSTER, subject, cause=waiting)
    return Symptom("maintenance progress", math.inf, problem, activity=activity)


def _build_failure(subject: str, headline: str, cause: str, command: str) -> Symptom:
    problem = Problem(
        ProblemKind.CLUSTER,
        subject,
        message=f"{headline}: {cause}",
        next_step=command,
        headline=headline,
        cause=cause,
        actions=(suggest(command, "continue, once the cause is fixed"),),
    )
    return Symptom("maintenance", 0.0, problem)
