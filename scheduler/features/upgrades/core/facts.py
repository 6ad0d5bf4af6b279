"""Defines what the leader knows about the cluster when it decides about an upgrade."""

from __future__ import annotations

from dataclasses import dataclass

from dray.cluster.upgrade_rules import format_names
from dray.cluster.upgrades import UpgradeReport, UpgradeStep
from dray.names import NodeId
from dray.views import NodeUpgradeState, Upgrade


@dataclass(frozen=True, slots=True)
class NodeFacts:
    """One registered node.

    Attributes:
        is_leader: The leader runs on its host.
        joined_unix_s: When it was registered.
        version: The version of its daemon; empty: unknown.
        architecture: Empty: unknown.
        address: Its advertised address; empty: unknown.
        report: None: it is not connected, or has not reported yet.
    """

    node_id: NodeId
    name: str
    is_manager: bool = False
    is_leader: bool = False
    joined_unix_s: float = 0.0
    version: str = ""
    architecture: str = ""
    address: str = ""
    report: UpgradeReport | None = None

    def judge(self, upgrade: Upgrade | None) -> NodeUpgradeState:
        """Return how far the node is in an upgrade."""
        report = self.report
        if report is None:
            return NodeUpgradeState.ABSENT
        if report.is_running:
            return NodeUpgradeState.WORKING
        if upgrade is None:
            return NodeUpgradeState.PENDING
        order = (
            report.order if report.order and report.order.upgrade_id == upgrade.upgrade_id else None
        )
        if order is not None and report.problem:
            return NodeUpgradeState.FAILED
        if self.version == report.release == upgrade.version:
            return NodeUpgradeState.UPGRADED
        is_staged = order is not None and order.step is UpgradeStep.STAGE
        return NodeUpgradeState.STAGED if is_staged else NodeUpgradeState.PENDING


@dataclass(frozen=True, slots=True)
class EtcdFacts:
    """One member of etcd; a managed one has the name of its node."""

    name: str
    version: str = ""
    is_healthy: bool = False
    is_leader: bool = False


@dataclass(frozen=True, slots=True)
class ClusterFacts:
    """The cluster.

    Attributes:
        nodes: All registered nodes, by name.
        etcd: All members of etcd; empty: they were not asked, or do not respond.
        is_etcd_managed: dray runs etcd on the managers.
        scheduler_versions: The versions of the running schedulers.
    """

    nodes: tuple[NodeFacts, ...]
    etcd: tuple[EtcdFacts, ...]
    is_etcd_managed: bool
    scheduler_versions: tuple[str, ...]
    leader_version: str
    generation: int

    def find_health_problem(self) -> str:
        """Return why no manager may restart now; empty: one may."""
        if absent := [node.name for node in self.nodes if node.is_manager and node.report is None]:
            return f"managers are not connected: {format_names(absent)}"
        if not self.etcd:
            return "etcd does not respond"
        if unhealthy := [member.name for member in self.etcd if not member.is_healthy]:
            return f"etcd members are not healthy: {format_names(unhealthy)}"
        if self.is_etcd_managed and len(self.scheduler_versions) < len(self.etcd):
            return f"only {len(self.scheduler_versions)} of {len(self.etcd)} schedulers are running"
        return ""
