"""What becomes of a command whose call ends before it does."""

from __future__ import annotations

import asyncio
import contextlib
from unittest.mock import AsyncMock, Mock, call

import pytest

from dray.errors import Unavailable
from dray.node.features.containers.feature import declare_containers
from dray.views import ExecStart, TaskTarget


@pytest.mark.parametrize("hang_up", [True, False])
@pytest.mark.parametrize("ending", [None, Unavailable("lost"), asyncio.CancelledError()])
async def test_an_exec_gets_sighup_on_disconnect_only_if_requested(hang_up, ending):
    """A shell ends with its revoked call; a migration survives the loss of the leader."""

    async def end_call(*directions):
        for direction in directions:
            direction.close()
        if ending is not None:
            raise ending

    node, session, relay = Mock(), AsyncMock(), AsyncMock(run_until_closed=end_call)
    node.runtime.exec.return_value = contextlib.nullcontext(session)
    start = ExecStart(TaskTarget(None, "shop", "web"), ("sh",), tty=True, hang_up=hang_up)
    with pytest.raises(type(ending)) if ending else contextlib.nullcontext():
        await declare_containers(node).relays["exec"](node, relay, start)
    assert session.send_signal.await_args_list == [call("SIGHUP")] * hang_up
