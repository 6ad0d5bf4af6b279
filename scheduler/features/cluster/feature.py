"""Declares the RPCs, loops and checks of the cluster and its nodes."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from dray.scheduler.application.feature import Feature, LeadingDaemon, Loops
from dray.scheduler.features.cluster.core.maintenance import list_maintenance_symptoms
from dray.scheduler.features.cluster.core.problems import list_cluster_symptoms, list_node_symptoms
from dray.scheduler.features.cluster.network_encryption import run_encryption_changes
from dray.scheduler.features.cluster.node_queries import NodeQueryHandlers
from dray.scheduler.features.cluster.nodes import NodeHandlers, SettingsHandlers
from dray.scheduler.features.cluster.status import StatusHandlers
from dray.scheduler.features.cluster.watch import WatchHandler
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.symptoms import Checks
from dray.views import EtcdStatus


def _list_leader_loops(daemon: LeadingDaemon) -> Loops:
    environment, fence = daemon.app.environment, daemon.term.fence
    observations = daemon.streams.observations
    return {"network encryption": partial(run_encryption_changes, environment, observations, fence)}


def _list_checks(state: ClusterState, etcd: Sequence[EtcdStatus]) -> Checks:
    return {
        "nodes": partial(list_node_symptoms, state),
        "etcd": partial(list_cluster_symptoms, state, etcd),
        "maintenance": partial(list_maintenance_symptoms, state),
    }


CLUSTER: Final = Feature(
    handlers=(StatusHandlers, WatchHandler, NodeHandlers, NodeQueryHandlers, SettingsHandlers),
    leader_loops=_list_leader_loops,
    checks=_list_checks,
)
