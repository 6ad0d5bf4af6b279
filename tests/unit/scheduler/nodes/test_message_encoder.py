"""Caching the bytes of revisions changes no message."""

from __future__ import annotations

from dray.cluster.node_messages import AssignmentPush, Ping, SpecPush
from dray.convert.node_messages import LEADER_TO_NODE_CONVERTER
from dray.model import Assignment
from dray.scheduler.nodes.message_encoder import REMOVED_SERVICES_MIN, MessageEncoder
from tests.support.builders import CLUSTER_ID, EPOCH, a_record, a_service, a_task, node_id


def test_cached_encoding_equals_uncached_encoding() -> None:
    """Also when a revision has changed in place."""
    web, changed = (a_record(a_service(image=image)).spec_entry for image in ("a:1", "a:2"))
    db = a_record(a_service("db")).spec_entry
    encoder = MessageEncoder()
    for specs in ((), (db, web), (db, web), (changed,), (web, changed)):
        assignment = Assignment(CLUSTER_ID, node_id(1), EPOCH, 3, (a_task(1),), specs=specs)
        for message in (SpecPush(specs), AssignmentPush(assignment), Ping(1)):
            expected = LEADER_TO_NODE_CONVERTER.to_proto(message, sent_unix_s=1.0)
            assert encoder.to_proto(message, sent_unix_s=1.0) == expected


def test_the_cache_does_not_grow_with_the_runs_of_a_job() -> None:
    """A service that still exists stays in it."""
    encoder, web = MessageEncoder(), a_record().spec_entry
    encoder.to_proto(SpecPush((web,)))
    for number in range(2 * REMOVED_SERVICES_MIN):
        run = a_record(a_service(f"mail-run-{number}")).spec_entry
        encoder.to_proto(SpecPush((run,)))
        encoder.forget_removed({web.service})
        assert web.service in encoder._encoded
        assert len(encoder._encoded) < 2 + REMOVED_SERVICES_MIN
