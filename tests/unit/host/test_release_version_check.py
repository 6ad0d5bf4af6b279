"""A host does not switch to a release that cannot run beside its present one."""

from unittest.mock import AsyncMock

import pytest

from dray.errors import FailedPrecondition
from dray.host.upgrade import staging
from dray.wire_versions import WIRE_MINOR


async def test_a_rollback_goes_back_at_most_one_release(monkeypatch, capsys):
    """After a stopped upgrade, the previous bundle may be much older."""
    exec(staging._PRINT_WIRE_MINOR, {})  # noqa: S102
    assert capsys.readouterr().out == f"{WIRE_MINOR}\n"
    printed = [(0, str(WIRE_MINOR - 1)), (0, str(WIRE_MINOR - 2))]
    monkeypatch.setattr(staging, "run_command", AsyncMock(side_effect=printed))
    await staging._check_release_version("python", "0.0.9")
    with pytest.raises(FailedPrecondition, match=r"0\.0\.8 is more than one release"):
        await staging._check_release_version("python", "0.0.8")
