"""The next message of a stream is the right one, sent once, and their number is limited."""

from __future__ import annotations

from dataclasses import replace

from dray.cluster.node_messages import (
    AssignmentPush,
    NodeConfig,
    Ping,
    Resync,
    SpecPush,
)
from dray.model import Assignment, StoreRevision
from dray.scheduler.nodes.core.outbox import PUSH_SPECS_MAX, UNSENT_MESSAGES_MAX, Outbox
from tests.support.builders import (
    CLUSTER_ID,
    EPOCH,
    a_node,
    a_record,
    a_service,
    a_slot,
    a_task,
    node_id,
)


def a_push(revision: int, *services: str, of: int = 1) -> AssignmentPush:
    """Return an assignment with one task of each service, complete with what they run."""
    records = [a_record(a_service(name), revision=of) for name in services]
    tasks = tuple(
        a_task(number, a_slot(1, name), revision=of) for number, name in enumerate(services, 1)
    )
    specs = tuple(record.spec_entry for record in records)
    return AssignmentPush(
        Assignment(CLUSTER_ID, node_id(1), EPOCH, StoreRevision(revision), tasks, specs)
    )


def taken(outbox: Outbox) -> AssignmentPush:
    """Return the next message, which is an assignment."""
    message = outbox.pop_next()
    assert isinstance(message, AssignmentPush), message
    return message


def test_only_the_latest_of_several_queued_assignments_is_sent() -> None:
    """Of several unsent assignments one is sent, the last."""
    outbox = Outbox()
    for revision in (1, 2, 3):
        outbox.put_assignment(a_push(revision, "web"))
    assert taken(outbox).assignment.mod_revision == 3
    assert outbox.pop_next() is None


def test_a_revision_is_sent_once_per_stream() -> None:
    """A revision that the stream has carried is left out, until no task has referred to it."""
    outbox = Outbox()
    outbox.put_assignment(a_push(1, "web", "db"))
    assert [spec.service.service for spec in taken(outbox).assignment.specs] == ["web", "db"]
    outbox.put_assignment(a_push(2, "web", "job"))
    assert [spec.service.service for spec in taken(outbox).assignment.specs] == ["job"]
    outbox.put_assignment(a_push(3, "web", "db"))
    assert [spec.service.service for spec in taken(outbox).assignment.specs] == ["db"]
    outbox.put_assignment(a_push(4, "web", "db", of=2))
    assert len(taken(outbox).assignment.specs) == 2


def test_a_revision_changed_in_place_is_resent() -> None:
    """A revision whose tasks stay can have another affinity."""
    outbox = Outbox()
    before = a_push(1, "web", "db")
    outbox.put_assignment(before)
    taken(outbox)
    web, db = before.assignment.specs
    changed = replace(web, client_ip_affinity=True)
    outbox.put_assignment(AssignmentPush(replace(before.assignment, specs=(changed, db))))
    assert taken(outbox).assignment.specs == (changed,)


def test_excess_revisions_are_sent_in_batches_before_the_assignment() -> None:
    """What does not fit into one message is sent before, and each revision once."""
    names = [f"s{number:02}" for number in range(2 * PUSH_SPECS_MAX + 1)]
    outbox = Outbox()
    outbox.put_assignment(a_push(1, *names))
    ahead = [outbox.pop_next(), outbox.pop_next()]
    assert all(isinstance(message, SpecPush) for message in ahead)
    push = taken(outbox)
    sent = [spec for message in ahead if isinstance(message, SpecPush) for spec in message.specs]
    assert [spec.service.service for spec in (*sent, *push.assignment.specs)] == names
    assert len(push.assignment.tasks) == len(names)


def test_small_messages_come_first_and_are_bounded() -> None:
    """A ping never waits behind an assignment; a node that does not read is given up."""
    outbox = Outbox()
    outbox.put_assignment(a_push(1, "web"))
    assert all(outbox.put(Ping(number)) for number in range(UNSENT_MESSAGES_MAX))
    assert not outbox.put(Ping(0))
    assert outbox.pop_next() == Ping(0)


def test_a_new_node_config_or_resync_replaces_the_queued_one() -> None:
    """Two configurations or two requests to send everything again are one."""
    outbox = Outbox()
    config = NodeConfig(a_node())
    for message in (config, Resync("a"), replace(config, removed_nodes=(node_id(2),)), Resync("b")):
        assert outbox.put(message)
    assert outbox.pop_next() == NodeConfig(a_node(), removed_nodes=(node_id(2),))
    assert outbox.pop_next() == Resync("b")
    assert outbox.pop_next() is None
