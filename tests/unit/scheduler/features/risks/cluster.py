"""Builds small clusters and predicts their risks."""

from __future__ import annotations

from dataclasses import replace

from dray.model import (
    AttemptReport,
    AttemptState,
    Availability,
    Mount,
    MountKind,
    NodeCondition,
    ProjectSpec,
    VolumeSpec,
)
from dray.scheduler.features.risks.core.drains import check_drain
from dray.scheduler.features.risks.core.facts import Facts
from dray.scheduler.features.risks.core.losses import Baseline
from dray.scheduler.features.risks.core.prediction import list_failure_domains, predict_risks
from dray.scheduler.features.risks.core.rehearsal import run_steps
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.store.core.keys import drain_key
from dray.scheduler.store.core.preview_records import PREVIEW_LABEL, PreviewOrigin
from dray.scheduler.store.core.records import ProjectRecord, SyncRecord, VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.views import SyncSpec
from tests.support.builders import (
    CountingIds,
    a_container,
    a_node,
    a_record,
    a_service,
    a_slot,
    a_snapshot,
    a_task,
    an_info,
    node_id,
)


class Cluster:
    """Nodes n1, n2 … with 4 CPUs, in the given zones."""

    def __init__(self, zones="aaa"):
        self.zones = dict(enumerate(zones, 1))
        self.tasks = {number: [] for number in self.zones}
        self.records, self.volumes, self.drained = [], [], []
        self.drains, self.usage, self.protection = {}, {}, None
        self.databases, self.job_verdicts, self.is_preview = {}, {}, False
        self.entry, self.floating, self.dns_zones = None, {}, {}
        self.public_addresses = {n: f"203.0.113.{n}" for n in self.zones}
        self.pins, self.attempts, self.conditions = {}, {}, {}

    def run(
        self, name, *numbers, image="web:1", data=False, replication=None, project="shop", **fields
    ):
        """Add a service with a replica on each of these nodes."""
        container, volume = a_container(image), f"shop_{name}"
        if data:
            container = replace(container, mounts=(Mount(MountKind.VOLUME, name, "/data"),))
            self.volumes.append(VolumeSpec(name, volume, copies=2 if replication else 1))
            self.pins[VolumeKey("shop", volume)] = VolumePin(
                "shop", volume, node_id(numbers[0]), is_made=True, replication=replication
            )
        spec = a_service(name, replicas=len(numbers), container=container, **fields)
        self.records.append(a_record(spec, project=project))
        for slot, number in enumerate(numbers, 1):
            task = a_task(500 + len(self.attempts), a_slot(slot, name, project))
            self.tasks[number].append(task)
            self.attempts[task.task_id] = AttemptReport(task.task_id, 1, AttemptState.RUNNING)
        return self

    def run_set(self, *numbers):
        """Add a member on each of these nodes."""
        for index, number in enumerate(numbers, 1):
            self.run(f"etcd{index}", number, image="etcd:1", data=True)
        return self

    def _index(self, domains, facts):
        nodes = [
            a_node(
                n,
                labels={"zone": zone, "public-address": self.public_addresses[n]},
                availability=Availability.DRAIN if n in self.drained else Availability.ACTIVE,
            )
            for n, zone in self.zones.items()
        ]
        snapshot = replace(
            a_snapshot(self.records, self.tasks, nodes=nodes),
            volume_pins=self.pins,
            projects={"shop": ProjectRecord(ProjectSpec("shop", volumes=tuple(self.volumes)))},
            drains=self.drains,
            job_verdicts=self.job_verdicts,
            entry=self.entry,
            dns_zones=self.dns_zones,
            protection=self.protection,
            mod_revisions={drain_key(node_id(n)): turn for turn, n in enumerate(self.drained, 1)},
        )
        if self.is_preview:
            sync = SyncRecord("shop", SyncSpec(""), 1, preview=PreviewOrigin("site", "x"))
            spec = replace(snapshot.projects["shop"].spec, labels=(PREVIEW_LABEL,))
            snapshot = replace(
                snapshot, syncs={"shop": sync}, projects={"shop": ProjectRecord(spec)}
            )
        reports = {
            node_id(n): NodeObservation(
                self.conditions.get(n, NodeCondition.READY),
                0,
                an_info(n),
                self.usage.get(n),
                has_reported_all_volumes=True,
                floating=self.floating.get(n),
                anonymous_data=self.databases.get(n, frozenset()),
                anonymous_databases=self.databases.get(n, frozenset()),
            )
            for n in self.zones
        }
        context = PlanningContext(
            snapshot, ObservedState(reports, self.attempts), 1e6, CountingIds()
        )
        base = Baseline(context, domains or list_failure_domains(snapshot))
        base.facts = Facts(**facts)
        run_steps(base.index_tasks())
        return base

    def predict(self, **facts):
        """Return the fixes by loss, severity and kind."""
        risks = run_steps(predict_risks(self._index(None, facts)))
        return {f"{r.if_lost} {r.severity} {r.kind}".strip(): r.fix for r in risks}

    def list_waits(self, number, arrivals):
        """Return what a drain waits for."""
        base = self._index({"": frozenset([node_id(number)])}, {})
        return run_steps(check_drain(base, arrivals)).waits

    def judge(self, *numbers, **facts):
        """Return the verdict on a shutdown."""
        reply = run_steps(check_drain(self._index({"": frozenset(map(node_id, numbers))}, facts)))
        return "safe" if reply.is_safe else "wait" if reply.waits else "refused"
