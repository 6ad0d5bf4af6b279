"""Removing a node's containers without its daemon."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from dray.errors import Unavailable
from dray.node.agent.disk.data_directory import DataDirectory
from dray.node.commands import cleanup
from tests.support.builders import CLUSTER_ID


async def test_a_failed_stop_raises_its_error_instead_of_an_exception_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The CLI would print an exception group as a crash."""
    errors = ExceptionGroup("", [Unavailable("the engine hangs")])
    monkeypatch.setattr(cleanup, "stop_without_agent", AsyncMock(side_effect=errors))
    with pytest.raises(Unavailable, match="the engine hangs"):
        await cleanup.stop_and_remove_containers(AsyncMock(), CLUSTER_ID, DataDirectory(tmp_path))
