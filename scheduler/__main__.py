"""Implements `dray scheduler run` and `dray scheduler config`."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from dray.clock import SystemClock
from dray.daemon.heaps import limit_heaps, trim_heaps
from dray.daemon.log import configure_logging, get_logger
from dray.daemon.tasks import run_until_signal
from dray.scheduler.leader.gc_tuning import tune_gc
from dray.scheduler.settings import SchedulerSettings
from dray.utils.priority import raise_daemon_priority

if TYPE_CHECKING:
    from dray.scheduler.server import Server


THREAD_SWITCH_INTERVAL_S: Final = 0.001  # the planning thread yields to the event loop this often


def main(action: str, arguments: Sequence[str]) -> int:
    """Run a scheduler until it receives a signal, or print its settings; return the exit status.

    Args:
        action: "run" or "config".
        arguments: The settings' flags.

    Raises:
        DrayError: A setting is wrong, or the scheduler cannot go on; the message says what to do.
    """
    settings = SchedulerSettings.load(arguments)
    if action == "config":
        for setting in settings.describe():
            print(f"{setting.name} = {setting.value}  # {setting.source}")
        return 0
    raise_daemon_priority()
    from dray.scheduler.server import Server  # not needed for `config`

    configure_logging(level=settings.log_level, log_format=settings.log_format)
    limit_heaps()
    trim_heaps()
    sys.setswitchinterval(THREAD_SWITCH_INTERVAL_S)
    tune_gc(SystemClock().monotonic_s)
    asyncio.run(_serve(Server(settings, log=get_logger("scheduler"))))
    return 0


async def _serve(server: Server) -> None:
    await run_until_signal(server.run(), log=get_logger("scheduler"))


if __name__ == "__main__":
    sys.exit(main("run", sys.argv[1:]))
