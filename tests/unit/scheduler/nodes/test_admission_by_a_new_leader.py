"""A new leader calls a node removed only once its mirror has reached the start of its term."""

from __future__ import annotations

import random
from dataclasses import replace
from unittest.mock import Mock

from dray.clock import SystemClock
from dray.cluster.node_messages import Hello, NotLeader, RefusedReason
from dray.daemon.log import get_logger
from dray.model import Epoch
from dray.scheduler.nodes.service import NodeService, SchedulerIdentity
from dray.wire_versions import WIRE_MINOR
from tests.support.builders import a_snapshot, an_id, an_info

EPOCH = Epoch(1, 10)


async def admit_unknown_node(mirror_revision):
    """Return the response to a node that has joined before, and is not in the mirror."""
    snapshot = replace(a_snapshot(), revision=mirror_revision)
    hello = Hello(an_info(9), snapshot.cluster.generation, WIRE_MINOR)
    service = NodeService(
        SchedulerIdentity(an_id(8), hello.node.version),
        store=Mock(),
        snapshot=lambda: snapshot,
        wait_revision=Mock(),
        leadership=Mock(),
        read_content=Mock(),
        note_leader=Mock(),
        random_bits=random.Random(1).getrandbits,
        clock=SystemClock(),
        log=get_logger(__name__),
    )
    return await service._admit(hello, service.begin_term(EPOCH))


async def test_a_node_that_the_mirror_may_still_lack_is_told_to_retry():
    """It may have joined at the end of the last term, and a removed node stops all its tasks."""
    assert await admit_unknown_node(EPOCH.create_revision - 1) == NotLeader()


async def test_a_node_that_a_current_mirror_lacks_was_removed():
    """Every write of the last term is in it."""
    assert (await admit_unknown_node(EPOCH.create_revision)).reason is RefusedReason.REMOVED
