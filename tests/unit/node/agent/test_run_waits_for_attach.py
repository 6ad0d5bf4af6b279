"""An attached run starts only with its client, and fails without it."""

from __future__ import annotations

import pytest

from dray.clock import SystemClock
from dray.errors import FailedPrecondition
from dray.node.agent.core.task_events import ContainerExited, StepFailed, StepRejected
from dray.node.agent.tasks import attach_gate
from tests.support.clusters.node_agent import task_id


@pytest.mark.parametrize(("timeout_s", "event"), [(60.0, StepFailed), (0.0, StepRejected)])
async def test_waiting_for_an_attach_is_retried_until_the_timeout_then_rejected(
    monkeypatch, timeout_s, event
):
    """It is retried until the timeout, and then rejected."""
    monkeypatch.setattr(attach_gate, "WAIT_STEP_S", 0.0)
    monkeypatch.setattr(attach_gate, "ATTACH_TIMEOUT_S", timeout_s)
    assert isinstance(
        await attach_gate.AttachGate(SystemClock()).wait_for_client(task_id(1)), event
    )


async def test_a_second_attach_is_refused_and_a_lost_client_gives_exit_code_137():
    """Its program may exit with 0 when it is stopped."""
    gate = attach_gate.AttachGate(SystemClock())
    client = gate.claim(task_id(1))
    client.connected.set()
    assert await gate.wait_for_client(task_id(1)) is None
    with pytest.raises(FailedPrecondition):
        gate.claim(task_id(1))
    assert gate.correct_exit(task_id(1), ContainerExited(0)).exit_code == 0
    client.is_lost = True
    assert gate.correct_exit(task_id(1), ContainerExited(0)).exit_code == 137
