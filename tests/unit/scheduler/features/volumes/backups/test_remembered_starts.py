"""The backup loop remembers when runs started, for a limited number of them."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import AsyncMock

from dray.clock import ManualClock
from dray.scheduler.features.volumes.backups import loop
from dray.views import RunHistory


async def test_the_run_that_started_longest_ago_is_forgotten_at_the_limit(monkeypatch):
    """Volumes come and go. A run that is remembered is not repeated, even without a result."""
    monkeypatch.setattr(loop, "_REMEMBERED_RUNS_MAX", 2)
    operations = SimpleNamespace(environment=SimpleNamespace(clock=ManualClock()))
    backups = loop.BackupLoop(operations, None, None)
    for name in "abac":
        run = backups._running[name,] = loop._Run((name,), "s3", None, 0.0, AsyncMock())
        await backups._execute(run)
    due = [name for name in "abc" if backups._is_due((name,), "0 3 * * *", "", RunHistory(), 1.0)]
    assert due == ["b"]
