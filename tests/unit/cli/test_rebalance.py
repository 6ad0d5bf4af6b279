"""`dray cluster rebalance` waits for its moves and parses time windows."""

from __future__ import annotations

import argparse
import asyncio
import io
import json
from types import SimpleNamespace

import pytest

from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.settings import CliSettings
from dray.cli.commands.cluster import rebalance
from dray.cli.workflows.wait import rebalanced
from dray.errors import UsageError
from dray.model import RebalanceMode
from dray.names import RequestId
from dray.views import (
    GetRebalancingResponse,
    PlannedAction,
    PlannedActionKind,
    RebalanceGoal,
    RebalanceRun,
    RebalanceSettings,
)
from tests.support.builders import a_slot, an_id

MINE = RebalanceRun(RequestId(an_id(1)), RebalanceGoal.EVEN, started_unix_s=100.0)
OTHER = RebalanceRun(RequestId(an_id(2)), RebalanceGoal.EVEN)


def finished(monkeypatch, *runs, limit_s=10.0):
    """Wait for `MINE` while the cluster tells these runs; return the status and both outputs."""
    monkeypatch.setattr(rebalanced, "POLL_INTERVAL_S", 0.0)
    told = list(runs)

    async def get_rebalancing():
        await asyncio.sleep(0)
        return GetRebalancingResponse(run=told.pop(0) if len(told) > 1 else told[0])

    context = Context(CliSettings.load({"format": "json"}, {}), io.StringIO(), io.StringIO())
    client = SimpleNamespace(get_rebalancing=get_rebalancing)
    status = asyncio.run(rebalanced.wait_for_rebalancing(client, context, MINE.run_id, limit_s))
    return status, context.out.getvalue(), context.err.getvalue()


def ended(**changes):
    """Return the run when it is over."""
    return RebalanceRun(**{**_fields(MINE), "ended_unix_s": 130.0, **changes})


def _fields(run):
    return {name: getattr(run, name) for name in RebalanceRun.__dataclass_fields__}


def test_rebalance_prints_progress_until_its_own_run_finishes(monkeypatch):
    """The last run of somebody else is not ours; what came of it is the result."""
    move = PlannedAction(PlannedActionKind.MOVE, a_slot(), "n1", "n2")
    going = RebalanceRun(**{**_fields(MINE), "moved": 2, "moves": (move,)})
    status, out, err = finished(monkeypatch, None, OTHER, going, ended(moved=3))
    assert status is ExitCode.CONVERGED
    assert (json.loads(out)["moved"], json.loads(out)["failed"]) == (3, 0)
    assert "2 tasks moved, 1 still moving" in err


def test_failed_moves_a_superseding_run_and_a_timeout_have_different_exit_codes(monkeypatch):
    """As for a deployment that was put back; so is the end of the time to wait."""
    assert finished(monkeypatch, ended(failed=1))[0] is ExitCode.ROLLED_BACK
    assert finished(monkeypatch, MINE, OTHER)[0] is ExitCode.REFUSED
    assert finished(monkeypatch, MINE, limit_s=0.01)[0] is ExitCode.TIMED_OUT


@pytest.mark.parametrize(
    "text", ["2-5", "02:00-02:00", "24:00-05:00", "02:60-05:00", "٠٢:00-05:00"]
)
def test_an_invalid_time_window_is_refused(text):
    """It is refused before anything is sent."""
    given = argparse.Namespace(automatic="on", between=text)
    with pytest.raises(UsageError, match="is not a time of day"):
        rebalance._parse_automatic_settings(given, RebalanceGoal.EVEN)


def test_a_time_window_may_span_midnight():
    """It is told in minutes."""
    given = argparse.Namespace(automatic="suggest", between="23:30-4:05")
    found = rebalance._parse_automatic_settings(given, RebalanceGoal.COMPACT)
    assert found == RebalanceSettings(RebalanceMode.SUGGEST, RebalanceGoal.COMPACT, 1410, 245)
