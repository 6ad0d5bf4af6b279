"""Reboots the host through systemd, once for each boot id that the leader names."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

from dray.cluster.relay_messages import RebootOrder
from dray.errors import FailedPrecondition
from dray.machine.upgrade_job import UpgradeJob
from dray.node.daemon.node import Feature, Node
from dray.node.session.relays import Relay
from dray.utils.processes import run_process
from dray.utils.programs import STDOUT

SYSTEMCTL_TIMEOUT_S: Final = 20.0
SYSTEMD_DIRECTORY: Final = Path("/run/systemd/system")


def declare_reboots() -> Feature:
    """Return what the feature contributes to the daemon."""
    return Feature(relays={"reboot_host": _reboot_host})


async def _reboot_host(node: Node, _: Relay, order: RebootOrder) -> None:
    if node.settings.data_dir != UpgradeJob().directory.with_name("node"):  # such as `dray dev`
        raise FailedPrecondition("it was not set up by `dray init` or `dray join`")
    if not await asyncio.to_thread(SYSTEMD_DIRECTORY.is_dir):
        raise FailedPrecondition("it does not run systemd")
    if order.boot_id != await asyncio.to_thread(node.host.disk.read_boot_id):
        return
    node.log.info("the leader has ordered a reboot of this host")
    try:
        result = await run_process(
            ("systemctl", "--no-block", "reboot"), timeout_s=SYSTEMCTL_TIMEOUT_S, stderr=STDOUT
        )
    except OSError as error:  # includes the timeout
        raise FailedPrecondition(f"systemctl reboot has failed: {error!r}") from error
    if result.status:
        raise FailedPrecondition(f"systemctl reboot has failed: {result.text.strip()[:300]}")
