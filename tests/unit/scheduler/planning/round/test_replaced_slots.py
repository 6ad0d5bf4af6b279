"""A node is told to keep a replaced container unless, and until, its service is deployed."""

from dataclasses import replace

import pytest

from dray.cluster.node_messages import ReplacedContainer
from dray.model import Availability, ProjectSpec
from dray.scheduler.nodes.core.assignment_push import build_assignment_push
from dray.scheduler.planning.reconcile import StoreVerdict
from dray.scheduler.planning.round.replaced_slots import (
    ReplacedContainerEvents,
    update_replaced_slots,
)
from dray.views.changed_files import ChangedFiles
from tests.support.builders import a_record, a_slot
from tests.unit.scheduler.planning.round.in_memory_leader import ROOM, Leader, asking


class Cluster(Leader):
    """Runs `web`, and stores the records as the leader's round does."""

    def __init__(self):
        super().__init__(2, ROOM, ProjectSpec("shop"))
        self.deploy(1)
        (self.home,) = self.homes("web")

    def round(self, **options):
        """Plan, and store the steps with their records."""
        planned, records = super().round(**options), dict(self.snapshot.replaced_slots)
        for change in update_replaced_slots(planned.snapshot, planned.steps):
            records.pop(change.verdict.node_id, None)
            if isinstance(change, StoreVerdict):
                records[change.verdict.node_id] = change.verdict
        self.snapshot = replace(self.snapshot, replaced_slots=records)
        return planned

    def deploy(self, revision, replicas=1, cpus=1.0):
        """Store a revision; other CPUs replace its tasks."""
        self.ask(a_record(asking("web", replicas, cpus).spec, revision=revision))
        self.settle()

    def drain(self):
        """Move the task away."""
        node = replace(self.snapshot.nodes[self.home], availability=Availability.DRAIN)
        self.snapshot = replace(self.snapshot, nodes={**self.snapshot.nodes, self.home: node})
        self.settle()

    def list_sent(self):
        """Return the slots that the task's first node is sent."""
        return build_assignment_push(self.snapshot, self.home).assignment.replaced_slots


@pytest.mark.parametrize("change", [{"cpus": 2.0}, {"replicas": 0}])
def test_a_deployment_or_a_scale_down_keeps_nothing(change):
    """The user has asked for the container's end."""
    cluster = Cluster()
    cluster.deploy(2, **change)
    assert not cluster.snapshot.replaced_slots


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_moved_slot_is_listed_until_a_deployment_or_the_removal_of_its_service(is_removed):
    """More replicas are no deployment."""
    cluster = Cluster()
    cluster.drain()
    cluster.deploy(2, replicas=2)
    assert cluster.list_sent() == (a_slot(1),)
    if is_removed:
        cluster.snapshot = replace(cluster.snapshot, services={})
    else:
        cluster.ask(a_record(asking("web", 2, 1.5).spec, revision=3))
    assert cluster.list_sent() == ()
    cluster.settle()
    assert not cluster.snapshot.replaced_slots


def test_an_event_names_the_files_once_and_again_when_they_are_archived():
    """Each has the command that gets them."""
    cluster, events = Cluster(), ReplacedContainerEvents()
    cluster.drain()
    observed = cluster.round().observed

    def report(container):
        node = replace(observed.nodes[cluster.home], replaced_containers=(container,))
        reported = replace(observed, nodes={cluster.home: node})
        return [event.message for event in events.collect_new_events(cluster.snapshot, reported)]

    kept = ReplacedContainer(a_slot(1), "old", ChangedFiles(("/www/a b", "/www/c/"), 3))
    (message,) = report(kept)
    assert "3 changed files outside the mounts (/www/a b, /www/c/)" in message
    assert "`docker cp old:/www .`" in message
    assert report(kept) == []
    assert "`tar -xf /old.tar`" in report(replace(kept, archive="/old.tar"))[0]
