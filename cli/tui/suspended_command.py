"""Runs a dray command in the terminal while the full-screen TUI is suspended."""

from __future__ import annotations

import asyncio
import contextlib
import shlex
import signal
import sys
from collections.abc import Sequence

from dray.utils.processes import start_process
from dray.utils.terminal_text import escape_line


async def run_in_terminal(arguments: Sequence[str], access: Sequence[str]) -> None:
    """Run a command in this terminal, then wait for the user to press Enter.

    Args:
        arguments: The command line after `dray`.
        access: The flags that select the cluster; they are not displayed.
    """
    print(f"$ dray {escape_line(shlex.join(arguments))}", flush=True)
    command = (sys.executable, "-P", "-m", "dray.cli", *access, *arguments)
    old_handler = signal.signal(signal.SIGINT, lambda *_: None)  # Ctrl-C stops only the child
    try:
        process = await start_process(command, stdin=None)
        await process.wait()
        with contextlib.suppress(EOFError):
            await asyncio.to_thread(input, "\nPress Enter to return to dray ui. ")
    finally:
        signal.signal(signal.SIGINT, old_handler)
