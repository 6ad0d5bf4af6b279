"""Winds the node down when its daemon is stopped, or its host shuts down.

A host's shutdown has one budget, `shutdown_timeout_s`, because its hypervisor may cut the power:

    0          1/4          1/2          3/4           1
    ├ visitors ─┤
    ├ handover ──────────────┼ ─ ─ ─ ─ ─ ─ ─ ─ ─ ─ ─ ─ ┤
                             ├ in order ─┼ all at once ┤   containers stop; then their last writes

Each step begins as soon as those before it are done, so these are the latest times.

Google waits 120 s, but only 30 s for a spot VM (`Scheduling.skipGuestOsShutdown` in the Compute
Engine API). A Proxmox host that shuts down waits 180 s for a VM (`qm.adoc` in proxmox/pve-docs).
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import os
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Final

from dray.errors import DrayError
from dray.node.daemon.node import Node
from dray.node.system.signals import wait_at_most
from dray.utils.processes import run_process
from dray.utils.programs import DEVNULL
from dray.utils.timeouts import cancel_and_wait

REQUEST_TIMEOUT_S: Final = 10.0
# Shares of the budget. A DNS record outlasts any of them, so only a drain waits for it to expire.
VISITORS_SHARE: Final = 0.25
SERVING_SHARE: Final = 0.5
ORDERED_STOP_SHARE: Final = 0.75  # the rest of 40 s is Docker's default grace period
LAST_WRITES_TIMEOUT_MIN_S: Final = 5.0  # if a container's grace period has used up the budget

SYSTEMCTL_TIMEOUT_S: Final = 10.0
EXTEND_INTERVAL_S: Final = 10.0
STOP_TIMEOUT_EXTENSION_S: Final = 60.0  # from each request; then systemd kills the service


Withdraw = Callable[[float], Awaitable[None]]


async def shut_down(
    node: Node, is_upgrading: Callable[[], Awaitable[bool]], withdraw: Withdraw
) -> None:
    """Let tasks move away if configured, and stop them if the host stops; all loops still run.

    Args:
        withdraw: Returns once visitors are no longer sent to this node, or after a timeout.
    """
    drain_s = node.settings.drain_on_stop_s
    if drain_s > 0 and not await is_upgrading():
        node.log.info("waiting for tasks to move away", duration_ms=drain_s * 1000)
        await asyncio.gather(node.session.drain_and_leave(drain_s), withdraw(drain_s))
        await node.gossip.leave()
    if (stop := await detect_host_shutdown()) is not None:
        # In a new task, because this one is being cancelled.
        await asyncio.create_task(_stop_containers(node, stop, withdraw), name="host shutdown")
    elif node.session.connection is not None:
        await asyncio.create_task(node.agent.singletons.renew_before_exit(), name="leases")


async def _stop_containers(node: Node, stop: HostShutdownKind, withdraw: Withdraw) -> None:
    """Hand over what can move, stop the other containers, and replicate their last writes."""
    node.log.info("the host is shutting down: stopping its containers", reason=stop.name)
    node.is_stopping_containers = True
    is_reboot = stop is HostShutdownKind.RESTART
    began_s, budget_s = node.clock.monotonic_s(), node.settings.shutdown_timeout_s

    def get_remaining_s(share: float = 1.0) -> float:
        return max(0.0, began_s + share * budget_s - node.clock.monotonic_s())

    async with extend_stop_timeout(), _run_handover(node, is_reboot=is_reboot) as handover:
        await withdraw(get_remaining_s(VISITORS_SHARE))
        await asyncio.wait({handover}, timeout=get_remaining_s(SERVING_SHARE))
        has_leader = node.session.connection is not None
        has_stopped_all = True
        try:
            await node.agent.stop_all_containers(get_remaining_s(ORDERED_STOP_SHARE))
        except DrayError as error:
            has_stopped_all = False
            node.log.warning("not all containers were stopped", error=str(error))
        if is_reboot:
            node.session.announce_reboot()
            if not has_leader and node.session.connection is None:
                return  # as on the only manager, where any wait would prolong the outage
        timeout_s = max(get_remaining_s(), LAST_WRITES_TIMEOUT_MIN_S)
        behind = await _send_last_writes(node, timeout_s, is_reboot=is_reboot)
        await asyncio.wait({handover}, timeout=get_remaining_s())
        if behind := node.handover.select_remaining(behind):  # some may have moved meanwhile
            node.log.warning("replicas may lack the last writes", volume=", ".join(behind))
        elif has_stopped_all and node.awaits_last_snapshots:
            # If the shutdown hangs, further renewals would count as time in which it wrote.
            await node.fence.stop()


@contextlib.asynccontextmanager
async def _run_handover(node: Node, *, is_reboot: bool) -> AsyncIterator[asyncio.Task[None]]:
    """Yield the task that waits for the handover, which goes on while containers stop."""
    is_complete = False

    async def hand_over() -> None:
        nonlocal is_complete
        await _run_with_timeout(_request_handover(node), REQUEST_TIMEOUT_S)
        timeout_s = node.settings.shutdown_timeout_s
        is_complete = not node.handover.is_requested or await node.handover.wait(timeout_s)
        if is_complete and is_reboot:
            await node.session.wait_for_leader()  # while the containers still serve

    task = asyncio.create_task(hand_over(), name="handover")
    try:
        yield task
    finally:
        await cancel_and_wait(task)
        if node.handover.is_requested and not is_complete:
            node.log.warning("no leader has completed the handover of the replicated volumes")


async def _send_last_writes(node: Node, timeout_s: float, *, is_reboot: bool) -> list[str]:
    """Replicate the volumes that have stayed; return those whose replicas may be behind."""
    deadline_s = node.clock.monotonic_s() + timeout_s
    await _run_with_timeout(_request_last_snapshots(node), min(timeout_s, REQUEST_TIMEOUT_S))
    if is_reboot:
        await wait_at_most(node.session.wait_for_leader(), deadline_s - node.clock.monotonic_s())
    return await node.replicas.last_snapshots.wait(deadline_s - node.clock.monotonic_s())


async def _run_with_timeout(request: Coroutine[None, None, None], timeout_s: float) -> None:
    """Do not await a request's cancellation, since a stalled disk would delay even that."""
    task = asyncio.create_task(request, name="shutdown request")
    try:
        await asyncio.wait({task}, timeout=timeout_s)
    finally:
        task.cancel()


async def _request_handover(node: Node) -> None:
    """Have the leader move the node's replicated volumes; it reads that in the next Hello."""
    with contextlib.suppress(DrayError):  # a broken pool sends nothing
        if await node.replicas.list_replicated():
            node.handover.is_requested = True
            await node.session.reconnect()


async def _request_last_snapshots(node: Node) -> None:
    """Have the leader replicate the node's volumes now; it reads that in the next Hello."""
    with contextlib.suppress(DrayError):  # a broken pool sends nothing
        if names := node.handover.select_remaining(await node.replicas.list_replicated()):
            node.replicas.last_snapshots.begin(names)
            node.awaits_last_snapshots = True
            await node.session.reconnect()


class HostShutdownKind(enum.Enum):
    """The kind of host shutdown."""

    RESTART = 1
    OFF = 2


_SHUTDOWN_KIND_BY_TARGET: Final = {
    "reboot.target": HostShutdownKind.RESTART,
    "kexec.target": HostShutdownKind.RESTART,
    "soft-reboot.target": HostShutdownKind.RESTART,
    "poweroff.target": HostShutdownKind.OFF,
    "halt.target": HostShutdownKind.OFF,
}


async def detect_host_shutdown() -> HostShutdownKind | None:
    """Return the kind of host shutdown; None if there is none or systemd does not respond."""
    argv = ("systemctl", "list-jobs", "--plain", "--no-legend", "--no-pager")
    try:
        jobs = await run_process(argv, timeout_s=SYSTEMCTL_TIMEOUT_S, stderr=DEVNULL)
    except OSError:  # includes the timeout
        return None
    return parse_shutdown_job(jobs.text)


def parse_shutdown_job(jobs: str) -> HostShutdownKind | None:
    """Find a shutdown in systemd's list of jobs, with lines such as `12 reboot.target start …`."""
    for line in jobs.splitlines():
        match line.split():
            case [_, unit, "start", *_] if unit in _SHUTDOWN_KIND_BY_TARGET:
                return _SHUTDOWN_KIND_BY_TARGET[unit]
    return None


@contextlib.asynccontextmanager
async def extend_stop_timeout() -> AsyncIterator[None]:
    """Extend systemd's stop timeout for this service while the block runs."""
    address = os.environ.get("NOTIFY_SOCKET", "")  # noqa: TID251 - systemd's, not a setting
    extending = asyncio.create_task(
        _extend_timeout_periodically(address), name="extend stop timeout"
    )
    try:
        yield
    finally:
        await cancel_and_wait(extending)


async def _extend_timeout_periodically(address: str) -> None:
    if not address:
        return
    if address.startswith("@"):  # an abstract socket
        address = "\0" + address[1:]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify:
        notify.setblocking(False)
        while True:
            with contextlib.suppress(OSError):  # repeated after the interval
                notify.sendto(
                    f"EXTEND_TIMEOUT_USEC={STOP_TIMEOUT_EXTENSION_S * 1e6:.0f}".encode(), address
                )
            await asyncio.sleep(EXTEND_INTERVAL_S)
