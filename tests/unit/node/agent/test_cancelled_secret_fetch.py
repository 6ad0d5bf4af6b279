"""A task goes on when the connection to the leader closes in the middle of one of its steps."""

from __future__ import annotations

import asyncio
import hashlib
import os

from dray.model import AttemptState, ContentKind, ContentRef, FileMount, ProjectParts
from dray.node.agent.tasks.contents import Content
from tests.support.clusters.node_agent import a_task, an_entry
from tests.unit.node.agent.agent_harness import FakeRig


async def test_a_cancelled_fetch_of_a_secret_is_retried(tmp_path):
    """A closed gRPC channel raises CancelledError: the step is repeated."""
    rig = await asyncio.to_thread(FakeRig, tmp_path / "node")
    ref = ContentRef(ContentKind.SECRET, "key", "shop_key", hashlib.sha256(b"secret").digest(), 6)
    failures = [asyncio.CancelledError()]

    async def fetch(*_):
        if failures:
            raise failures.pop()
        return Content(b"secret")

    rig.leader.fetch = fetch
    entry = an_entry(
        secrets=(FileMount("key", "/run/secrets/key", str(os.getuid()), str(os.getgid())),)
    )
    async with rig.daemon():
        await rig.assign(a_task(1), entries=(entry,), parts=ProjectParts("shop", contents=(ref,)))
        assert (await rig.reached(AttemptState.RUNNING)).attempt == 1
