"""Messages state their cause once, name a remedy, and contain no text of asyncio."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from dray.cli.base.connection import _report_loop_error
from dray.cli.views.upgrades import describe_upgrade
from dray.views import UpgradePhase


@pytest.mark.parametrize("is_rollback", [False, True])
@pytest.mark.parametrize("phase", [UpgradePhase.STOPPED, UpgradePhase.DONE])
def test_a_failed_upgrades_description_suggests_the_upgrade_or_rollback_command(phase, is_rollback):
    """Whoever reads `dray status` has not seen the output of the upgrade."""
    upgrade = SimpleNamespace(
        title="it", is_running=False, phase=phase, failure="n1: full", is_rollback=is_rollback
    )
    argument = "--rollback" if is_rollback else "BUNDLE"
    assert f"`dray cluster upgrade {argument}`" in describe_upgrade(upgrade)


def test_event_loop_errors_are_logged_without_traceback_and_known_noise_is_dropped(caplog):
    """Broken connections are reported by the calls that they break."""
    _report_loop_error(None, {"message": "Fatal write error", "exception": BrokenPipeError()})
    _report_loop_error(None, {"message": "in PollerCompletionQueue", "exception": RuntimeError()})
    _report_loop_error(None, {"message": "Task was destroyed but it is pending!"})
    _report_loop_error(None, {"message": "never retrieved", "exception": ValueError("bad")})
    (record,) = caplog.records
    assert "ValueError: bad" in record.message
    assert record.exc_info is None
