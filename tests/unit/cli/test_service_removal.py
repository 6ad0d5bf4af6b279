"""`down -v SERVICE` and `rm -v` remove volumes once the cluster has forgotten the tasks."""

from __future__ import annotations

import io
from unittest.mock import AsyncMock

import pytest

from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.settings import CliSettings
from dray.cli.workflows.services import remove
from dray.views import ControlServicesResponse, WaitOutcome, WaitResult


@pytest.mark.parametrize(
    ("outcome", "status", "is_deleted"),
    [
        (WaitOutcome.CONVERGED, ExitCode.CONVERGED, True),
        (WaitOutcome.HOOK_FAILED, ExitCode.REFUSED, True),
        (WaitOutcome.TIMED_OUT, ExitCode.TIMED_OUT, False),
        (WaitOutcome.REPLACED, ExitCode.REFUSED, False),
    ],
)
async def test_volumes_go_only_with_their_services(monkeypatch, outcome, status, is_deleted):
    """After a failed hook the services are gone too, so the command could not be repeated."""
    context, remove_volumes = Context(CliSettings(), io.StringIO(), io.StringIO()), AsyncMock()
    monkeypatch.setattr(remove, "wait_and_report", AsyncMock(return_value=WaitResult(outcome)))
    monkeypatch.setattr(remove, "remove_volumes", remove_volumes)
    found = await remove.finish_removal(None, context, "shop", ControlServicesResponse(), [], 1.0)
    assert (found, remove_volumes.called) == (status, is_deleted)
