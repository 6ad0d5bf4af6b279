"""Implements the `dray node` commands `run`, `config` and `doctor`."""

from __future__ import annotations

import asyncio
import gc
import sys
from collections.abc import Sequence
from typing import Final

from dray.daemon.heaps import limit_heaps, trim_heaps
from dray.daemon.log import configure_logging, get_logger
from dray.daemon.tasks import run_until_signal
from dray.errors import InvalidRequest
from dray.node.settings import NodeSettings
from dray.utils.priority import raise_daemon_priority

# New objects between collections. With Python's 700, a node that learns thousands of endpoints
# visits them all again and again, and gossip waits meanwhile.
GC_THRESHOLD: Final = 10_000
# Placeholders for required settings that the doctor does not use; a shell lacks the unit's
# variables.
DOCTOR_PLACEHOLDER_FLAGS: Final = (
    "--scheduler=127.0.0.1:7400",
    "--name=unused",
    "--advertise=127.0.0.1",
)


def main(action: str, arguments: Sequence[str]) -> int:
    """Run the node daemon until it is stopped, or `config` or `doctor`; return the exit status.

    Args:
        action: "run", "config" (print the effective settings) or "doctor" (check the host's
            network).
        arguments: The settings' flags.

    Raises:
        DrayError: A setting is wrong, or the daemon cannot go on; the message says what to do.
    """
    if action != "run":
        return _run_config_or_doctor(action, arguments)
    settings = NodeSettings.load(arguments)
    raise_daemon_priority()
    limit_heaps()
    configure_logging(level=settings.log_level, log_format=settings.log_format)
    asyncio.run(_serve(settings))
    return 0


def _run_config_or_doctor(action: str, arguments: Sequence[str]) -> int:
    """Print the settings, or diagnose the host's network."""
    try:
        settings = NodeSettings.load(arguments)
    except InvalidRequest:
        if action != "doctor":
            raise
        settings = NodeSettings.load([*DOCTOR_PLACEHOLDER_FLAGS, *arguments])
    if action == "config":
        for setting in settings.describe():
            print(f"{setting.name} = {setting.value}  # {setting.source}")
        return 0
    from dray.node.commands.doctor import diagnose

    return asyncio.run(diagnose(settings, sys.stdout))


async def _serve(settings: NodeSettings) -> None:
    from dray.node.session.early_renewal import renew_before_start

    await renew_before_start(settings)  # after a reboot it has nothing to do
    from dray.node.volumes.pool.boot_seals import restore_seals

    await asyncio.to_thread(restore_seals, settings.data_dir, get_logger("node"))
    from dray.node.server import Server  # slow, and the short commands do without it

    gc.collect()
    gc.freeze()  # the modules stay, so no collection needs to visit them
    gc.set_threshold(GC_THRESHOLD)
    trim_heaps()
    server = Server(settings, log=get_logger("node"))
    await run_until_signal(server.run(), log=get_logger("node"), grace_s=server.stop_grace_s)


if __name__ == "__main__":
    sys.exit(main("run", sys.argv[1:]))
