"""Observes and restarts the real daemons of this host during a switch."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dray.client import Client, ClientLimits
from dray.clock import SystemClock
from dray.cluster.upgrade_rules import DEFAULT_READY_TIMEOUT_S
from dray.cluster.upgrades import UpgradeOrder
from dray.errors import DrayError
from dray.host.layout import HostLayout
from dray.host.releases import activate_release
from dray.host.settings_files import (
    read_node_settings,
    read_scheduler_settings,
)
from dray.host.supervision.processes import IdleTimeout
from dray.host.supervision.services import detect_service_manager
from dray.host.upgrade.core import TrialSample
from dray.host.upgrade.etcd import LocalEtcd
from dray.host.upgrade.switch import TrialPlan
from dray.machine.upgrade_job import UpgradeJob

if TYPE_CHECKING:
    from dray.addresses import HostPort
    from dray.node.settings import NodeSettings


SCHEDULER_EXTRA_TIMEOUT_S: Final = 10.0  # for an election; no task moves meanwhile
WAY_BACK_S: Final = 8.0  # of a lease, for the restart of the previous release
_PROBE_LIMITS: Final = ClientLimits(call_s=1.0, attempt_s=1.0, unreachable_s=0.2)


def list_daemon_names(layout: HostLayout) -> tuple[str, ...]:
    """Return the daemons to switch; the node first, since it shows whether there is a leader."""
    return ("node", "scheduler") if layout.scheduler_settings_file.exists() else ("node",)


def open_node_client(settings: NodeSettings, address: HostPort, limits: ClientLimits) -> Client:
    """Return a client of one scheduler, with the node's certificate."""
    tls = None if settings.tls_files is None else settings.tls_files.read()
    return Client([address], tls=tls, insecure=settings.insecure, limits=limits)


class LocalHost:
    """The `SwitchHost` of one order. Creating it blocks."""

    def __init__(self, layout: HostLayout, order: UpgradeOrder, etcd: LocalEtcd | None) -> None:
        """Read the settings; `etcd` is a member that must stay healthy."""
        self._layout = layout
        self._order = order
        self._job = UpgradeJob(layout.root)
        self._services = detect_service_manager(layout)
        self._node = read_node_settings(layout)
        has_scheduler = "scheduler" in list_daemon_names(layout)
        self._scheduler = read_scheduler_settings(layout).advertise if has_scheduler else None
        self._etcd = etcd
        self._timers: dict[str, IdleTimeout] = {}

    def plan(self, *, are_leases_extended: bool) -> list[TrialPlan]:
        """Return the trials. A longer timeout than the default is meant as given. Blocks."""
        from dray.node.guard.guard import Guard

        timeout_s = self._order.timeout_s
        may_hurry = timeout_s <= DEFAULT_READY_TIMEOUT_S
        needed_until_s = SystemClock().boottime_s() + timeout_s + WAY_BACK_S
        singletons = Guard(self._node.run_dir / "singletons").read()
        is_lease_short = any(task.expires_at_s < needed_until_s for task in singletons)
        plans = [TrialPlan("node", timeout_s, may_hurry and is_lease_short)]
        if self._scheduler is not None:  # it may be the only one that can renew leases
            is_urgent = may_hurry and not are_leases_extended
            plans.append(TrialPlan("scheduler", timeout_s + SCHEDULER_EXTRA_TIMEOUT_S, is_urgent))
        return plans

    async def sample(self, name: str, pids: dict[str, int]) -> TrialSample:
        """Observe the daemon that was started last."""
        timer = self._timers.setdefault(name, IdleTimeout(0.0, lambda: (pids[name],)))
        is_serving = is_ready = await asyncio.to_thread(self._job.is_daemon_ready, pids["node"])
        if name == "scheduler":
            is_serving = await self._is_scheduler_serving()
            is_ready = is_ready and is_serving
            if is_ready and self._etcd is not None:
                is_ready = await self._etcd.is_healthy()
        await timer.has_expired()
        is_alive, counter = await self.is_alive(pids[name]), timer.counter
        return TrialSample(counter.elapsed_s, counter.idle_s, is_alive, is_serving, is_ready)

    async def is_alive(self, pid: int) -> bool:
        """Return whether a process runs; a zombie has no program."""
        return await asyncio.to_thread(Path(f"/proc/{pid}/exe").exists)

    async def kill(self, pid: int) -> None:
        """Kill a process, if it still runs."""
        if await self.is_alive(pid):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    async def restart(self, name: str) -> None:
        """Restart a daemon from the host's current release."""
        await self._services.restart(name)

    async def activate(self) -> None:
        """Make the order's release the current one."""
        await asyncio.to_thread(activate_release, self._layout, self._order.version)

    async def _is_scheduler_serving(self) -> bool:
        """Return whether the new scheduler responds, which it does once it has read etcd."""
        assert self._scheduler is not None
        try:
            async with open_node_client(self._node, self._scheduler, _PROBE_LIMITS) as client:
                return (await client.get_cluster_info()).version == self._order.version
        except DrayError:  # still starting; the caller polls
            return False
