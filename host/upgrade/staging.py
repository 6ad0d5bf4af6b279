"""Fetches, verifies, installs and tests a release, without restarting anything."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import importlib
import random
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from dray import __version__
from dray.addresses import HostPort
from dray.bundle.archive import read_manifest, verify_bundle
from dray.bundle.running import list_bundled_etcd
from dray.client import ClientLimits
from dray.cluster.upgrades import UpgradeOrder
from dray.errors import (
    DeadlineExceeded,
    DrayError,
    FailedPrecondition,
    InvalidRequest,
    PermissionDenied,
    ResourceExhausted,
    Unavailable,
)
from dray.host import releases
from dray.host.layout import HostLayout
from dray.host.settings_files import read_node_settings, read_scheduler_settings
from dray.host.store.program import read_etcd_version, read_recorded_etcd_minor
from dray.host.supervision.services import run_command
from dray.host.upgrade.local_host import (
    list_daemon_names,
    open_node_client,
)
from dray.host.upgrade.switch import StepFailed, detect_trials
from dray.machine.upgrade_job import JOB_MODULE, UpgradeJob
from dray.units import format_bytes
from dray.wire_versions import find_version_gap

DOWNLOAD_ROUNDS: Final = 5  # over all schedulers, which may be restarting
DOWNLOAD_RETRY_INTERVAL_S: Final = 3.0
_VERSION_CHECK_LIMITS: Final = ClientLimits(call_s=3.0, attempt_s=3.0, unreachable_s=1.0)
_PRINT_WIRE_MINOR: Final = "from dray.convert import WIRE_MINOR; print(WIRE_MINOR)"  # any release
_NODE_MODULES: Final = (
    *("dray.cli.app", "dray.node.__main__", "dray.node.server", "dray.node.dns.child"),
    *("dray.node.fence.process", "dray.node.guard.process"),
)
_MANAGER_MODULES: Final = (
    "dray.scheduler.__main__",
    "dray.scheduler.server",
    "dray.host.store.start",
)


async def stage_release(
    layout: HostLayout, order: UpgradeOrder, schedulers: Sequence[HostPort]
) -> None:
    """Install the release of an order from its bundle, if it names one, and test it.

    Raises:
        DrayError: It cannot be fetched, is not what the order says, or does not work here.
    """
    await asyncio.to_thread(releases.prune_releases, layout, (order.version, order.kept_version))
    if order.sha256:
        archive = UpgradeJob(layout.root).archive
        try:
            if not await asyncio.to_thread(_link_received_bundle, layout, order, archive):
                await _download(layout, order, schedulers, archive)
            if (
                version := (await asyncio.to_thread(read_manifest, archive)).version
            ) != order.version:
                raise InvalidRequest(f"the bundle contains dray {version}, not {order.version}")
            await asyncio.to_thread(releases.install_release, layout, archive)
        except Unavailable:  # no manager has it any more, but a rollback's may be installed
            if order.version not in await asyncio.to_thread(releases.list_releases, layout):
                raise
            await asyncio.to_thread(verify_bundle, layout.releases_directory / order.version)
        finally:
            await asyncio.to_thread(archive.unlink, missing_ok=True)
    elif order.version in await asyncio.to_thread(releases.list_releases, layout):
        await asyncio.to_thread(verify_bundle, layout.releases_directory / order.version)
    else:
        raise FailedPrecondition(
            f"dray {order.version} is not installed here, and there is no bundle for this host",
            hint="run the command again with the bundle for its architecture",
        )
    await check_release(layout, order.version)


async def check_release(layout: HostLayout, version: str) -> None:
    """Check that this host can switch to an installed release, and run that release's self-test.

    Raises:
        DrayError: It cannot.
    """
    directory = layout.releases_directory / version
    if not await asyncio.to_thread(layout.node_settings_file.exists):
        raise FailedPrecondition("this host was not set up by `dray init` or `dray join`")
    trials = await asyncio.to_thread(detect_trials, layout)
    for name in await asyncio.to_thread(list_daemon_names, layout):
        await trials.check(name)
    minor = await asyncio.to_thread(read_recorded_etcd_minor, layout)
    if (
        minor
        and minor not in (await asyncio.to_thread(read_manifest, directory)).etcd_minor_versions
    ):
        raise FailedPrecondition(
            f"this manager runs etcd {minor}, which dray {version} does not contain, and etcd "
            "cannot go back to an earlier minor version"
        )
    python = str(directory / "bin/python")
    try:
        await _check_release_version(python, version)
        status, output = await run_command(python, "-P", "-m", JOB_MODULE, "self-test", version)
    except OSError as error:
        raise FailedPrecondition(f"cannot run {python}: {error.strerror}") from error
    if status:
        raise StepFailed(f"dray {version} failed its self-test; nothing was restarted", output)


async def _check_release_version(python: str, version: str) -> None:
    """Refuse a rollback to a release that cannot run beside this one.

    A release that does not print its version is left to its self-test, which explains more.
    """
    _, output = await run_command(python, "-P", "-c", _PRINT_WIRE_MINOR)
    hint = "a cluster cannot return to it"
    if output.isdecimal() and (error := find_version_gap(version, int(output), hint)):
        raise error


async def _check_cluster_version(layout: HostLayout) -> None:
    """Refuse a cluster that is too old for this release, which its own release cannot know.

    The client makes the check.
    """
    settings = await asyncio.to_thread(read_node_settings, layout)
    for address in settings.scheduler:
        # If no scheduler responds, the daemons check each other when they connect.
        with contextlib.suppress(Unavailable, DeadlineExceeded, PermissionDenied):
            async with open_node_client(settings, address, _VERSION_CHECK_LIMITS) as client:
                await client.get_cluster_info()
            return


def run_self_test(layout: HostLayout, version: str) -> None:
    """Load this release's daemons and their settings, which also fills the page cache. Blocks.

    Raises:
        DrayError: Something would keep a daemon from starting, or from joining the cluster.
    """
    if version != __version__:
        raise FailedPrecondition(f"its programs have the version {__version__}")
    asyncio.run(_check_cluster_version(layout))
    is_manager = "scheduler" in list_daemon_names(layout)
    for module in (*_NODE_MODULES, *(_MANAGER_MODULES if is_manager else ())):
        importlib.import_module(module)
    if is_manager:
        read_scheduler_settings(layout)
    for minor in list_bundled_etcd() if layout.etcd_settings_file.exists() else ():
        if not read_etcd_version(minor):
            raise FailedPrecondition(f"its etcd {minor} does not run")


def _link_received_bundle(layout: HostLayout, order: UpgradeOrder, archive: Path) -> bool:
    """Return whether the node daemon has an intact copy of the bundle, which is now `archive`."""
    with contextlib.suppress(OSError):  # the caller downloads it instead
        archive.unlink(missing_ok=True)
        archive.hardlink_to(UpgradeJob(layout.root).bundles_directory / order.sha256)
        with archive.open("rb") as file:
            if hashlib.file_digest(file, "sha256").hexdigest() == order.sha256:
                return True
        archive.unlink()
    return False


async def _download(
    layout: HostLayout, order: UpgradeOrder, schedulers: Sequence[HostPort], archive: Path
) -> None:
    """Download the bundle from any scheduler that has it intact.

    Raises:
        Unavailable: None has.
        ResourceExhausted: The disk is too full.
    """
    free_bytes = (await asyncio.to_thread(shutil.disk_usage, archive.parent)).free
    if free_bytes < order.size_bytes + releases.SPARE_BYTES:
        raise ResourceExhausted(
            f"{archive.parent} has only {format_bytes(free_bytes)} of free disk space",
            hint="free some space, for example with `docker image prune`",
        )
    problems = {}
    for _ in range(DOWNLOAD_ROUNDS):
        for address in random.sample(schedulers, len(schedulers)):  # spread the load
            try:
                return await _download_from(layout, order, address, archive)
            except DrayError as error:
                problems[address] = f"{address}: {error.message}"
        await asyncio.sleep(DOWNLOAD_RETRY_INTERVAL_S)
    raise Unavailable(f"cannot download the bundle: {'; '.join(problems.values())}")


async def _download_from(
    layout: HostLayout, order: UpgradeOrder, address: HostPort, archive: Path
) -> None:
    settings = await asyncio.to_thread(read_node_settings, layout)
    digest, size_bytes = hashlib.sha256(), 0
    with await asyncio.to_thread(archive.open, "wb") as file:
        async with (
            open_node_client(settings, address, ClientLimits()) as client,
            contextlib.aclosing(client.download_bundle(order.sha256)) as chunks,
        ):
            await client.get_cluster_info()  # fails quickly if it is unreachable
            async for chunk in chunks:
                size_bytes += len(chunk)
                if size_bytes > order.size_bytes:
                    break
                digest.update(chunk)
                await asyncio.to_thread(file.write, chunk)
    if (size_bytes, digest.hexdigest()) != (order.size_bytes, order.sha256):
        raise InvalidRequest("its copy does not have the SHA-256 that the upgrade names")
