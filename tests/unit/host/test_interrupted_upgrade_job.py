"""A step of an upgrade whose process was killed is not begun a second time."""

from unittest.mock import AsyncMock, Mock

import pytest

from dray.cluster.upgrades import UpgradeStep
from dray.errors import FailedPrecondition
from dray.host.upgrade import job
from dray.machine.upgrade_job import INTERRUPTED_PROBLEM


async def test_a_restarted_job_reports_the_interruption(monkeypatch):
    """The step may be what has killed the process, and would do so for ever."""
    monkeypatch.setattr(job, "detect_service_manager", Mock(return_value=AsyncMock()))
    monkeypatch.setattr(job, "stage_release", stage := AsyncMock())
    order = Mock(version="0.2.0", step=UpgradeStep.STAGE)
    with pytest.raises(FailedPrecondition) as raised:
        await job._carry_out(Mock(), order, (), is_first=False)
    assert raised.value.message == INTERRUPTED_PROBLEM
    stage.assert_not_called()
