"""A step that is repeated after its container has started leaves no second one running."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from dray.model import AttemptState
from dray.node.runtime.interface import RefusalKind, Refused
from tests.support.clusters.checked_node import Machine
from tests.support.fakes.runtime import FakeRuntime


def set_back(file: Path, state: str) -> None:
    """Write an earlier state of the one task to its node's disk."""
    kept = json.loads(file.read_text())
    kept["states"][0] |= {"state": state, "started_unix_s": 0.0, "is_timed": True}
    if state == "CREATING":
        kept["states"][0]["container_id"] = ""
    file.write_text(json.dumps(kept))


@pytest.mark.parametrize(("stored", "call"), [("CREATING", "create"), ("STARTING", "start")])
async def test_a_create_or_start_refused_after_a_daemon_restart_leaves_one_container(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stored: str, call: str
) -> None:
    """The disk is behind the engine when a daemon is killed just after a start."""
    machine = await asyncio.to_thread(Machine, tmp_path / "node")
    async with machine.daemon():
        await machine.share(frozenset({1}))
        await machine.reached(AttemptState.RUNNING)
    await asyncio.to_thread(set_back, machine.folder / "tasks.json", stored)

    async def refuse_once(*_, **__):
        monkeypatch.undo()
        return Refused(RefusalKind.OTHER, "no")

    monkeypatch.setattr(FakeRuntime, call, refuse_once)
    async with machine.daemon():
        await machine.share(frozenset({1}))
        attempt = 1 if call == "create" else 2  # a container that exists is not created again
        await machine.reached(AttemptState.RUNNING, attempt=attempt)
    containers = machine.engine.containers.values()
    assert [each.request.identity.attempt for each in containers if each.is_running] == [attempt]
