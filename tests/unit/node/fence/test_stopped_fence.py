"""A daemon that has given up its leases does not take them again."""

from unittest.mock import Mock

import pytest

from dray.clock import SystemClock
from dray.daemon.log import get_logger
from dray.errors import Unavailable
from dray.node.fence.fence import Fence


async def test_a_stopped_fence_starts_no_new_process(tmp_path, monkeypatch):
    """Its loop goes on during the shutdown, and a new process would renew the leases."""
    start = Mock(return_value=False)
    monkeypatch.setattr("dray.node.fence.fence.start_detached", start)
    fence = Fence(tmp_path, tmp_path, "n1", "127.0.0.1", SystemClock(), get_logger(__name__))
    fence._may_have_leases.set()
    with pytest.raises(Unavailable, match="cannot start"):
        await fence._ensure_process()
    await fence.stop()
    await fence._ensure_process()
    start.assert_called_once()
