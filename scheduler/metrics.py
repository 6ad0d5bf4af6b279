"""Holds the scheduler's Prometheus metrics as plain numbers; `exposition` exports them.

Followers expose the leader-only metrics too, but their values do not change.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from dray.model import NodeCondition, ServiceKey
from dray.scheduler.store.interface import StoreStatus
from dray.views import CertificateStatus, RoundStatus, ServiceScaling

BUCKET_BOUNDS_S: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0)
Labels: TypeAlias = tuple[str, ...]


@dataclass(slots=True)
class ScalarMetric:
    """A counter or a gauge.

    Attributes:
        is_counter: Whether it only grows.
        values: By label values. Another thread copies it.
    """

    help_text: str
    label_names: Labels = ()
    is_counter: bool = False
    values: dict[Labels, float] = field(default_factory=dict)

    def add(self, amount: float, *labels: str) -> None:
        """Add to a value."""
        self.values[labels] = self.values.get(labels, 0.0) + amount

    def set(self, value: float, *labels: str) -> None:
        """Replace a value."""
        self.values[labels] = value


@dataclass(slots=True)
class DurationHistogram:
    """A histogram of durations.

    Attributes:
        bucket_counts: One count per bucket of `BUCKET_BOUNDS_S`, and one above the last bound.
    """

    help_text: str
    bucket_counts: list[int] = field(default_factory=lambda: [0] * (len(BUCKET_BOUNDS_S) + 1))
    sum_s: float = 0.0

    def observe(self, duration_s: float) -> None:
        """Record one duration."""
        self.bucket_counts[bisect_left(BUCKET_BOUNDS_S, duration_s)] += 1
        self.sum_s += duration_s


class Metrics:
    """The metrics of one scheduler."""

    def __init__(self) -> None:
        """Start at zero."""
        self._is_leader_gauge = _metric_without_labels("1 while this scheduler leads")
        self._rounds = _metric_without_labels("Rounds of the leader", is_counter=True)
        self._round_duration = DurationHistogram(
            "Duration of one scheduling round, including planning and commits"
        )
        self._commit_duration = DurationHistogram("Time of one transaction of the leader")
        self._commit_conflicts = _metric_without_labels(
            "Commits that conflicted with another writer", is_counter=True
        )
        self._task_actions = ScalarMetric(
            "Tasks that the leader created, stopped or moved", ("action",), is_counter=True
        )
        self._unplaced_slots = _metric_without_labels(
            "Slots that fit on no node, in the last round"
        )
        self._store_revision = _metric_without_labels(
            "The etcd revision that this scheduler's copy of the cluster's state has reached"
        )
        self._store_bytes = ScalarMetric("Database size of an etcd server", ("server", "part"))
        self._store_healthy = ScalarMetric(
            "1 while an etcd server responds and has no alarm", ("server",)
        )
        self._nodes_by_condition = ScalarMetric(
            "Nodes by condition, as the leader sees them", ("condition",)
        )
        self._autoscaled_replicas = ScalarMetric(
            "For each autoscaled service: the number of replicas that the autoscaler has chosen, "
            "and the minimum and maximum",
            ("project", "service", "number"),
        )
        self._autoscaling_load = ScalarMetric(
            "Load of each replica, relative to its target of automatic scaling; 1 is on target",
            ("project", "service", "target"),
        )
        self._certificate_expiry = ScalarMetric(
            "When the certificate of an ingress host name expires; 0: it has none", ("host",)
        )
        self._certificate_failures = ScalarMetric(
            "Consecutive failed attempts to obtain the certificate of a host name", ("host",)
        )
        self._certificate_next_attempt = ScalarMetric(
            "When the certificate of a host name is renewed, or a failure is retried", ("host",)
        )

    @property
    def families(self) -> Mapping[str, ScalarMetric | DurationHistogram]:
        """All metrics, by their names after `dray_scheduler_`."""
        return {
            "leading": self._is_leader_gauge,
            "rounds": self._rounds,
            "round_seconds": self._round_duration,
            "commit_seconds": self._commit_duration,
            "conflicts": self._commit_conflicts,
            "tasks": self._task_actions,
            "unplaced_slots": self._unplaced_slots,
            "store_revision": self._store_revision,
            "store_bytes": self._store_bytes,
            "store_healthy": self._store_healthy,
            "nodes": self._nodes_by_condition,
            "scaled_replicas": self._autoscaled_replicas,
            "scaling_load": self._autoscaling_load,
            "certificate_expiry_timestamp_seconds": self._certificate_expiry,
            "certificate_failures": self._certificate_failures,
            "certificate_next_attempt_timestamp_seconds": self._certificate_next_attempt,
        }

    def set_leading(self, is_leading: bool) -> None:
        """Note whether this scheduler leads."""
        self._is_leader_gauge.set(float(is_leading))

    def set_revision(self, revision: int) -> None:
        """Note the store revision of the copy in memory."""
        self._store_revision.set(revision)

    def observe_commit(self, duration_s: float) -> None:
        """Count one transaction."""
        self._commit_duration.observe(duration_s)

    def observe_round(self, status: RoundStatus) -> None:
        """Count one round."""
        self._rounds.add(1)
        self._round_duration.observe(status.duration_s)
        self._commit_conflicts.add(status.conflicts)
        self._unplaced_slots.set(status.unplaced)

    def observe_tasks(self, *, created: int, stopped: int, moved: int) -> None:
        """Count the tasks that one transaction has changed."""
        for action, count in (("created", created), ("stopped", stopped), ("moved", moved)):
            self._task_actions.add(count, action)

    def observe_store(self, status: StoreStatus) -> None:
        """Record size and health of the etcd members, dropping those no longer listed."""
        sizes: dict[Labels, float] = {}
        health: dict[Labels, float] = {}
        for member in status.members:
            sizes[member.address, "file"] = member.size_bytes
            sizes[member.address, "in_use"] = member.size_in_use_bytes
            health[(member.address,)] = float(member.healthy and not member.alarms)
        self._store_bytes.values, self._store_healthy.values = sizes, health

    def observe_scaling(self, found: Mapping[ServiceKey, ServiceScaling]) -> None:
        """Record the autoscaling state of services, dropping those no longer listed."""
        scaled: dict[Labels, float] = {}
        load: dict[Labels, float] = {}
        for key, scaling in found.items():
            service = (key.project, key.service)
            scaled[*service, "decided"] = scaling.replicas
            scaled[*service, "min"] = scaling.replicas_min
            scaled[*service, "max"] = scaling.replicas_max
            for recommendation in scaling.wishes:
                if recommendation.measured is not None:
                    load[*service, recommendation.target] = (
                        recommendation.measured / recommendation.goal
                    )
        self._autoscaled_replicas.values, self._autoscaling_load.values = scaled, load

    def observe_certificates(self, statuses: Sequence[CertificateStatus]) -> None:
        """Record the state of the ingress certificates, dropping those no longer listed."""
        self._certificate_expiry.values = {
            (status.host,): status.ends_unix_s for status in statuses
        }
        # A failure that is not the issuer's fault is not counted for the backoff, but must alert.
        self._certificate_failures.values = {
            (status.host,): max(status.failures, 1) if status.problem else 0 for status in statuses
        }
        self._certificate_next_attempt.values = {
            (status.host,): status.next_attempt_unix_s
            for status in statuses
            if status.next_attempt_unix_s
        }

    def observe_nodes(self, counts: dict[NodeCondition, int]) -> None:
        """Note how many nodes are in each condition."""
        for condition in NodeCondition:
            self._nodes_by_condition.set(counts.get(condition, 0), condition.name.lower())


def _metric_without_labels(text: str, *, is_counter: bool = False) -> ScalarMetric:
    """Return a metric without labels, at zero."""
    return ScalarMetric(text, is_counter=is_counter, values={(): 0.0})
