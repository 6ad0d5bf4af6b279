"""Implements the process that carries out one upgrade order, and starts one for `dray install`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import sys
from collections.abc import Sequence
from typing import Final, assert_never

from dray.addresses import HostPort, parse_host_port
from dray.bundle.manifest import is_release_version
from dray.clock import SystemClock
from dray.cluster.upgrades import UpgradeOrder, UpgradeStep
from dray.errors import DrayError, FailedPrecondition, InvalidRequest
from dray.host import releases
from dray.host.installation import restart_daemons, switch_release
from dray.host.layout import HostLayout
from dray.host.supervision.services import detect_service_manager
from dray.host.upgrade.etcd import LocalEtcd, upgrade_etcd
from dray.host.upgrade.local_host import LocalHost, list_daemon_names
from dray.host.upgrade.staging import check_release, run_self_test, stage_release
from dray.host.upgrade.switch import StepFailed, detect_trials, switch_daemons
from dray.machine.upgrade_job import INTERRUPTED_PROBLEM, UpgradeJob

POLL_INTERVAL_S: Final = 0.2
_LOCAL_ID_PREFIX: Final = "local-"  # of an order that no leader gave


def main(arguments: Sequence[str]) -> None:
    """Run `run [SCHEDULER …]` or `self-test VERSION`. Other releases call the latter."""
    layout = HostLayout()
    try:
        match arguments:
            case ["run", *schedulers]:
                _run_job(layout, [parse_host_port(text) for text in schedulers])
            case ["self-test", version, *_]:
                run_self_test(layout, version)
            case _:
                sys.exit("dray: expected run or self-test")
    except (DrayError, OSError) as error:
        sys.exit(f"dray: {error}")


async def switch_node(layout: HostLayout, version: str, timeout_s: float) -> None:
    """Test an installed release and switch this node to it; the switch outlives the caller.

    Stopped daemons stay stopped, and get no trial: it needs a leader, which may be stopped too.

    Raises:
        DrayError: It has failed, and the node runs what it ran before.
    """
    trials = await asyncio.to_thread(detect_trials, layout)
    names = await asyncio.to_thread(list_daemon_names, layout)
    if all([await trials.is_stopped(name) for name in names]):
        await switch_release(layout, version)
        await restart_daemons(layout)  # the Docker API, which its socket starts
        return
    await check_release(layout, version)
    job, upgrade_id = UpgradeJob(layout.root), _LOCAL_ID_PREFIX + secrets.token_hex(8)
    order = UpgradeOrder(upgrade_id, UpgradeStep.SWITCH, version, timeout_s=timeout_s)
    await asyncio.to_thread(job.start, order)
    while (report := await asyncio.to_thread(job.poll)).is_running and report.order == order:
        await SystemClock().sleep(POLL_INTERVAL_S)
    if report.order == order and report.problem:
        raise StepFailed(report.problem, report.log_tail)
    if report.release != version:
        raise FailedPrecondition(f"the switch to dray {version} has failed")


def _run_job(layout: HostLayout, schedulers: Sequence[HostPort]) -> None:
    job = UpgradeJob(layout.root)
    lock = job.lock()
    try:
        report = job.read_report()
        if report.order is None or not report.is_running:
            return
        problem, log_tail = "it has crashed; see `journalctl -t dray-upgrade`", ""
        try:
            asyncio.run(_carry_out(layout, report.order, schedulers, is_first=job.mark_begun()))
            problem = ""
        except (DrayError, OSError) as error:
            problem, log_tail = str(error), getattr(error, "log_tail", "")
        finally:
            job.finish(report.order, problem, log_tail)
    finally:
        os.close(lock)


async def _carry_out(
    layout: HostLayout, order: UpgradeOrder, schedulers: Sequence[HostPort], *, is_first: bool
) -> None:
    if not is_release_version(order.version):
        raise InvalidRequest(f"{order.version[:100]!r} is not a version")
    services = await asyncio.to_thread(detect_service_manager, layout)
    if not is_first:  # the process before was killed
        if order.step is UpgradeStep.SWITCH:
            trials = await asyncio.to_thread(detect_trials, layout)
            for name in await asyncio.to_thread(list_daemon_names, layout):
                await trials.reset(name)
                await services.restart(name)
        raise FailedPrecondition(INTERRUPTED_PROBLEM)
    match order.step:
        case UpgradeStep.STAGE:
            await stage_release(layout, order, schedulers)
        case UpgradeStep.SWITCH:
            await _switch(layout, order)
            await services.restart_if_running("docker-api")
        case UpgradeStep.ETCD:
            await upgrade_etcd(
                layout, order.etcd_version, LocalEtcd(layout), services, SystemClock()
            )
        case _:
            assert_never(order.step)


async def _switch(layout: HostLayout, order: UpgradeOrder) -> None:
    previous = await asyncio.to_thread(releases.read_current_release, layout)
    etcd = LocalEtcd(layout)  # one that is unhealthy already must not prevent a rollback
    has_etcd = await asyncio.to_thread(layout.etcd_settings_file.exists) and await etcd.is_healthy()
    host = await asyncio.to_thread(LocalHost, layout, order, etcd if has_etcd else None)
    is_local = order.upgrade_id.startswith(_LOCAL_ID_PREFIX)
    plans = await asyncio.to_thread(host.plan, are_leases_extended=not is_local)
    python = layout.releases_directory / order.version / "bin/python"
    trials = await asyncio.to_thread(detect_trials, layout)
    await switch_daemons(plans, python, trials, host, SystemClock())
    await switch_release(layout, order.version)  # the command's link, and the units
    if not is_local:
        with contextlib.suppress(DrayError):  # the next upgrade prunes again
            await asyncio.to_thread(releases.prune_releases, layout, (previous, order.kept_version))
