"""Interrupts the commands of a pool: by a crash of the daemon, or by a power cut of its disk."""

from __future__ import annotations

import fcntl
import inspect
import os
import struct
from pathlib import Path

import pytest

from dray.node.volumes.pool import conversion, records, replacement
from dray.node.volumes.pool.engine_volumes import EngineVolumes
from tests.integration.runtime.pool_node import Node
from tests.vms.shared_kernel_machine import EXT4_GOING_FLAGS_NOLOGFLUSH, EXT4_IOC_SHUTDOWN


def cut_power(mount_point: Path) -> None:
    """Drop the journal's open transaction and the page cache, and fail all further writes."""
    descriptor = os.open(mount_point, os.O_RDONLY)
    try:
        fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, struct.pack("I", EXT4_GOING_FLAGS_NOLOGFLUSH))
    finally:
        os.close(descriptor)


class Crash(BaseException):
    """Ends a command like SIGKILL: no handler of the pool catches it."""


class Crashes:
    """Interrupts a command after its n-th durable step."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.steps_left = -1
        for owner, name in (
            (records, "write_change"),
            (conversion, "_rename"),
            (replacement.Replacements, "move"),
            (EngineVolumes, "ensure"),
            (EngineVolumes, "remove"),
        ):
            monkeypatch.setattr(owner, name, self._wrap(getattr(owner, name)))

    def crash(self) -> None:
        """End the command."""
        raise Crash

    def _wrap(self, step):
        def count() -> None:
            self.steps_left -= 1
            if not self.steps_left:
                self.crash()

        def run_blocking(*arguments):
            step(*arguments)
            count()

        async def run(*arguments, **options):
            await step(*arguments, **options)
            count()

        return run if inspect.iscoroutinefunction(step) else run_blocking

    async def interrupt(self, node: Node, step: int, command) -> bool:
        """Return whether a command was interrupted; then start a task, as a new daemon would."""
        self.steps_left = step
        try:
            await command
        except Crash:
            await node.store.prepare_for_task([], [], ["shop_db"])
            return True
        finally:
            self.steps_left = -1
        return False
