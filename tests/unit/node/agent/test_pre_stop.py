"""A failed pre_stop hook is reported, and does not keep its container from stopping."""

from unittest.mock import AsyncMock

import pytest

from dray.clock import ManualClock
from dray.errors import Unavailable
from dray.model import ContainerSpec, Hook, ImageOptions
from dray.node.agent.core.stop_gate import StopCause, decide_stop
from dray.node.agent.tasks import lifecycle


@pytest.mark.parametrize(
    ("results", "failure"),
    [
        (["", ""], ""),
        (["failed", "failed too"], "pre_stop `a` failed"),
        (["", TimeoutError()], "pre_stop `b` did not finish within 10 s; raise stop_grace_period"),
        ([Unavailable("no engine")], "pre_stop `a` could not run: no engine"),
    ],
)
async def test_the_first_hook_failure_is_returned_and_the_container_still_stops(
    monkeypatch, results, failure
):
    """The container gets its whole grace period afterwards."""
    monkeypatch.setattr(lifecycle, "run_hook", AsyncMock(side_effect=results))
    spec = ContainerSpec(ImageOptions("app"), stop_grace_s=2, pre_stop=(Hook(("a",)), Hook(("b",))))
    runtime, decision = AsyncMock(), decide_stop(StopCause.ORDERED)
    assert await lifecycle.stop_container(runtime, ManualClock(), "c", spec, decision) == failure
    runtime.stop.assert_awaited_once_with("c", signal="", grace_s=2)
