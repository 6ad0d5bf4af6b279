"""A leader skips an assignment only if the node holds exactly that one."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.node_messages import AssignmentPush, AssignmentUnchanged
from dray.convert.codec import from_bytes, to_bytes
from dray.errors import PeerMisbehaved
from dray.model import Assignment, ContentKind, ContentRef, Epoch, ProjectParts
from dray.node.agent.core.assignment import AssignmentContext, validate_assignment
from dray.node.agent.disk.disk_format import pack_assignment, unpack_assignment
from dray.node.session.held_assignment import HeldAssignment
from dray.scheduler.nodes.core.outbox import Outbox
from dray.scheduler.nodes.message_encoder import MessageEncoder
from tests.support.builders import CLUSTER_ID, EPOCH, a_record, a_service, a_slot, a_task, node_id

DB, WEB = (a_record(a_service(name)).spec_entry for name in ("db", "web"))
TASKS = (a_task(1, a_slot(1, "db")), a_task(2, a_slot(1, "web")))
SECRET = ContentRef(ContentKind.SECRET, "key", "shop_key", b"1" * 32, 5)
PARTS = ProjectParts("shop", contents=(SECRET,))
PUSH = AssignmentPush(Assignment(CLUSTER_ID, node_id(1), EPOCH, 5, TASKS, (DB, WEB)), (PARTS,))


def change(**fields) -> AssignmentPush:
    """Return `PUSH` with other fields in its assignment."""
    return replace(PUSH, assignment=replace(PUSH.assignment, **fields))


def accept(push: AssignmentPush):
    """Return what a node holds after it has received an assignment."""
    received = from_bytes(to_bytes(push), AssignmentPush)
    context = AssignmentContext(CLUSTER_ID, node_id(1))
    return validate_assignment(context, received.assignment, received.projects)


def connect(push: AssignmentPush | None, assigned) -> Outbox:
    """Return the outbox of a new stream to a node that holds `assigned`."""
    outbox = Outbox()
    if push is not None:
        outbox.put_assignment(push)
    digest = HeldAssignment().compute_digest(assigned)
    outbox.confirm_if_held(digest, MessageEncoder().digest_assignment)
    return outbox


@pytest.mark.parametrize("push", [PUSH, change(tasks=(TASKS[0], replace(TASKS[1], stop=True)))])
def test_a_confirmation_expands_to_the_assignment_that_was_not_sent(push) -> None:
    """Also from the node's disk, and with a stop, which the node thus considers again."""
    for assigned in (accept(push), unpack_assignment(pack_assignment(accept(push)))):
        outbox = connect(push, assigned)
        message = outbox.pop_next()
        assert isinstance(message, AssignmentUnchanged)
        assert HeldAssignment().expand(message, assigned) == push
        assert outbox.pop_next() is None


@pytest.mark.parametrize(
    "push",
    [
        change(epoch=Epoch(EPOCH.generation + 1, 1)),
        change(mod_revision=6),
        change(tasks=(TASKS[0], replace(TASKS[1], stop=True))),
        change(specs=(DB, replace(WEB, client_ip_affinity=True))),
        replace(PUSH, projects=(replace(PARTS, contents=(replace(SECRET, digest=b"2" * 32),)),)),
        replace(PUSH, projects=(replace(PARTS, creatable_volumes=("shop_data",)),)),
    ],
    ids=["epoch", "revision", "stop", "spec", "secret", "volume"],
)
def test_any_difference_sends_the_whole_assignment(push) -> None:
    """Specs and projects can change while the stored assignment does not."""
    assert connect(push, accept(PUSH)).pop_next() == push


def test_a_node_without_a_digest_gets_the_whole_assignment() -> None:
    """It is new, or has an earlier release."""
    assert connect(PUSH, None).pop_next() == PUSH


def test_a_leader_without_an_assignment_confirms_nothing() -> None:
    """The node's jobs and singletons must go on waiting."""
    assert connect(None, accept(PUSH)).pop_next() is None


def test_a_newer_assignment_replaces_an_unsent_confirmation() -> None:
    """No revision counts as sent then."""
    outbox = connect(PUSH, accept(PUSH))
    outbox.put_assignment(change(mod_revision=6))
    assert outbox.pop_next() == change(mod_revision=6)
    assert outbox.pop_next() is None


def test_after_a_confirmation_only_changed_revisions_are_sent() -> None:
    """The others count as sent."""
    outbox, changed = connect(PUSH, accept(PUSH)), replace(WEB, client_ip_affinity=True)
    outbox.pop_next()
    outbox.put_assignment(change(specs=(DB, changed)))
    assert outbox.pop_next() == change(specs=(changed,))


def test_a_node_refuses_the_confirmation_of_another_assignment() -> None:
    """It reconnects, with the digest of its current one."""
    held = HeldAssignment()
    message = AssignmentUnchanged(held.compute_digest(accept(PUSH)))
    for assigned in (accept(change(mod_revision=6)), None):
        with pytest.raises(PeerMisbehaved) as caught:
            held.expand(message, assigned)
        assert caught.value.retryable
