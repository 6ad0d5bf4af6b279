"""Recognizes and describes the loss of etcd's quorum.

A scheduler reports it in its diagnosis. `dray status` adds it if that predates the loss.
"""

from __future__ import annotations

from collections.abc import Sequence

from dray.cluster.ports import STORE_PORT
from dray.cluster.problem_kinds import ProblemKind
from dray.views import EtcdStatus, NextAction, Problem


def is_quorum_lost(etcd: Sequence[EtcdStatus]) -> bool:
    """Return whether no etcd member has a leader."""
    return bool(etcd) and not any(server.is_healthy or server.is_leader for server in etcd)


def describe_lost_quorum(etcd: Sequence[EtcdStatus]) -> Problem:
    """Return the problem, with the members that do not respond."""
    silent = [server.endpoint for server in etcd if not server.version]
    cause = f"no response from {', '.join(silent)}" if silent else "its members are cut off"
    actions = [NextAction(purpose="start the members that are down")]
    if all(server.endpoint.endswith(f":{STORE_PORT}") for server in etcd):  # dray manages them
        purpose = "on a manager that is left, only if the others are lost for good"
        actions = [
            NextAction(
                command="systemctl start dray-etcd", purpose="on the managers that are down"
            ),
            NextAction(command="dray cluster recover-quorum", purpose=purpose),
        ]
    headline = "etcd has no quorum, so nothing can change; containers do not need it to run"
    return Problem(
        ProblemKind.QUORUM,
        "etcd",
        message=f"{headline}: {cause}",
        next_step=actions[0].command,
        headline=headline,
        cause=cause,
        actions=tuple(actions),
    )
