"""A model cluster that obeys the orders of the upgrade's state machine."""

from __future__ import annotations

from dataclasses import replace

from dray.cluster.upgrades import UpgradeReport, UpgradeStep
from dray.scheduler.features.upgrades.core import machine
from dray.scheduler.features.upgrades.core.facts import ClusterFacts, EtcdFacts, NodeFacts
from dray.scheduler.features.upgrades.core.start import UpgradeRequest, start_upgrade
from dray.views import UpgradeBundle, UpgradePhase

OLD, NEW = "0.1.0", "0.2.0"
BUNDLE = UpgradeBundle("amd64", "a" * 64, 100, ("3.5.30", "3.6.9"))


class Model:
    """Managers m1… with the leader m1, and workers w1…; a step takes the nodes one tick."""

    def __init__(self, managers=3, workers=2, etcd="3.6.9"):
        names = [f"m{n + 1}" for n in range(managers)] + [f"w{n + 1:02}" for n in range(workers)]
        self.nodes = {}
        for name in names:
            self.add(name)
        self.etcd = {name: EtcdFacts(name, etcd, True, name == "m1") for name in names[:managers]}
        self.leader, self.generation, self.is_etcd_managed = "m1", 1, True
        self.absent, self.broken = set(), set()  # names; pairs of a name and a step
        self.upgrade, self.waited_s, self.started = None, 0.0, 0
        self.restarts = []  # of each tick with some: the names, or NAME:ETCD_VERSION

    def add(self, name, version=OLD, joined_unix_s=0.0):
        """Register a node."""
        node = NodeFacts(name, name, name[0] == "m", False, joined_unix_s, version, "amd64")
        self.nodes[name] = replace(node, report=UpgradeReport(version))

    @property
    def facts(self):
        """What the leader sees."""
        nodes = [
            replace(
                node,
                is_leader=name == self.leader,
                report=None if name in self.absent else node.report,
            )
            for name, node in sorted(self.nodes.items())
        ]
        running = tuple(node.version for node in nodes if node.is_manager and node.report)
        version = self.nodes[self.leader].version
        etcd = tuple(self.etcd.values())
        return ClusterFacts(
            tuple(nodes), etcd, self.is_etcd_managed, running, version, self.generation
        )

    def start(self, version=NEW, bundles=(BUNDLE,), **fields):
        """Start an upgrade, or with an empty version a rollback."""
        self.started += 1
        request = UpgradeRequest(
            str(self.started), version, bundles if version else (), not version
        )
        request = replace(request, started_unix_s=100.0, **fields)
        self.upgrade, self.waited_s = start_upgrade(self.upgrade, request, self.facts), 0.0
        return self

    def tick(self, passed_s=2.0, slow=()):
        """Let the nodes but the `slow` ones finish their steps, then the leader take one."""
        for name, node in self.nodes.items():
            if node.report.is_running and name not in slow:
                self._finish(node)
        before, facts = self.upgrade, self.facts
        after = machine.advance(before, facts, self.waited_s)
        if after == before and before.phase is UpgradePhase.BACKUP:
            after = machine.finish_backup(before, "there", "")
        is_same = machine.progress_of(after) == machine.progress_of(before)
        self.upgrade, self.waited_s = after, self.waited_s + passed_s if is_same else 0.0
        orders = machine.list_orders(after, facts) if after == before else {}
        for name, order in orders.items():
            report = UpgradeReport(self.nodes[name].report.release, order, True)
            self.nodes[name] = replace(self.nodes[name], report=report)
        restarts = [
            f"{name}:{order.etcd_version}".rstrip(":")
            for name, order in orders.items()
            if order.step is not UpgradeStep.STAGE
        ]
        self.restarts += [" ".join(restarts)] if restarts else []
        return orders

    def run(self, ticks=250):
        """Let time pass; return the phase."""
        for _ in range(ticks):
            self.tick()
        return self.upgrade.phase

    def list_versions(self):
        """Return the versions of all nodes."""
        return {node.version for node in self.nodes.values()}

    def _finish(self, node):
        order, report = node.report.order, replace(node.report, is_running=False)
        if (node.name, order.step) in self.broken:
            report = replace(report, problem="it broke", log_tail="Traceback")
        elif order.step is UpgradeStep.SWITCH:
            node, report = (
                replace(node, version=order.version),
                replace(report, release=order.version),
            )
        elif order.step is UpgradeStep.ETCD:
            self.etcd[node.name] = replace(self.etcd[node.name], version=order.etcd_version)
        self.nodes[node.name] = replace(node, report=report)
