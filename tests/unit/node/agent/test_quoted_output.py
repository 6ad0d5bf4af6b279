"""Output that is quoted in reports and alerts shows no secret of its task."""

from __future__ import annotations

import asyncio
import hashlib
import os
from types import SimpleNamespace

import pytest

from dray.model import (
    AttemptState,
    ContentKind,
    ContentRef,
    EnvVar,
    FileMount,
    ProjectParts,
    RestartCondition,
    RestartPolicy,
)
from dray.node.agent.tasks.contents import Content
from dray.node.features.containers.feature import declare_containers
from dray.node.runtime.interface import LogStream
from dray.views import LogQuery
from tests.support.clusters.node_agent import a_task, an_entry
from tests.unit.node.agent.agent_harness import FakeRig

LINE = b"login failed with hunter2 and s3cr3t-file"
HIDDEN = b"login failed with (hidden) and (hidden)"


@pytest.mark.parametrize(("hides_secrets", "expected"), [(True, HIDDEN), (False, LINE)])
async def test_a_crash_is_reported_without_the_secrets_that_it_logged(
    tmp_path, hides_secrets, expected
):
    """`dray logs` still shows what the program wrote."""
    rig, sent = await asyncio.to_thread(FakeRig, tmp_path / "node"), []
    content = rig.leader.contents["key"] = Content(b"s3cr3t-file\n")
    ref = ContentRef(ContentKind.SECRET, "key", "k", hashlib.sha256(content.content).digest(), 12)
    entry = an_entry(
        restart=RestartPolicy(RestartCondition.NONE),
        environment=(EnvVar("DB_PASSWORD", "hunter2"),),
        secrets=(FileMount("key", "/run/secrets/key", str(os.getuid()), str(os.getgid())),),
    )

    async def send(message):
        sent.extend(line.line for line in message.lines)

    async with rig.daemon():
        await rig.assign(a_task(1), entries=(entry,), parts=ProjectParts("shop", contents=(ref,)))
        container_id = (await rig.reached(AttemptState.RUNNING)).container_id
        rig.engine.write_log(container_id, LogStream.STDERR, LINE)
        rig.engine.end(container_id, 1)
        assert HIDDEN.decode() in (await rig.reached(AttemptState.FAILED)).reason
        relay = SimpleNamespace(send=send, run_until_closed=lambda serving: serving)
        query = LogQuery("shop", hides_secrets=hides_secrets)
        await declare_containers().relays["logs"](SimpleNamespace(agent=rig.agent), relay, query)
    assert sent == [expected]
