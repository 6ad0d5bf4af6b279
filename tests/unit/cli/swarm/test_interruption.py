"""An interrupted Swarm migration shuts down cleanly."""

from __future__ import annotations

import asyncio
import importlib
import os
import signal

import pytest

from tests.unit.cli.swarm.fakes import a_context


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
async def test_a_signal_cancels_the_import_and_a_second_one_does_not_interrupt_cleanup(
    number: signal.Signals, request
) -> None:
    """A second one does not disturb that."""
    # A test run in the background inherits ignored signals, which the command leaves ignored.
    previous = signal.signal(number, signal.SIG_DFL)
    request.addfinalizer(lambda: signal.signal(number, previous))
    command = importlib.import_module("dray.cli.commands.import")
    ended: list[signal.Signals] = []

    async def move() -> None:
        command._end_in_order(a_context())
        try:
            os.kill(os.getpid(), number)
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            os.kill(os.getpid(), number)
            await asyncio.to_thread(ended.append, number)
            raise

    moving = asyncio.create_task(move())
    with pytest.raises(asyncio.CancelledError):
        await moving
    assert ended == [number]
