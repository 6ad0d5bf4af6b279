"""Verifies and uploads bundles, starts an upgrade, and follows it to its end."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
from collections.abc import AsyncGenerator, Sequence
from pathlib import Path
from typing import Final

from dray.cli.base.context import Context
from dray.cli.views.upgrades import describe_progress, format_log_tail
from dray.cli.workflows.remote.bundles import Bundle, prepare_bundle, resolve_bundles
from dray.client import Client, Write
from dray.cluster.upgrade_rules import format_names
from dray.errors import (
    DeadlineExceeded,
    DrayError,
    ErrorCode,
    FailedPrecondition,
    Unavailable,
    UsageError,
)
from dray.utils.polling import poll
from dray.views import GetUpgradeResponse, NodeUpgradeState, Upgrade, UpgradeBundle, UpgradePhase

POLL_INTERVAL_S: Final = 0.5
OUTAGE_TIMEOUT_S: Final = 300.0
_CHUNK_BYTES: Final = 1024**2


async def run_upgrade(client: Client, args: argparse.Namespace, context: Context) -> None:
    """Carry out `dray cluster upgrade BUNDLE…` or `dray cluster upgrade --rollback`.

    Raises:
        DrayError: It was refused, or has stopped.
    """
    bundles = await asyncio.to_thread(_verify_bundles, await resolve_bundles(context, args.bundles))
    version = bundles[0].manifest.version if bundles else ""
    described = await asyncio.to_thread(lambda: [_describe(bundle) for bundle in bundles])
    options = {"rollback": args.rollback, "timeout_s": args.ready_timeout}
    await client.start_upgrade(version, described, Write(dry_run=True), **options)
    nodes = (await client.get_upgrade()).nodes
    if same := [node.name for node in nodes if version and node.version == version]:
        context.warn(f"dray {version} already runs on {format_names(same)}, and is not replaced")
    for bundle, description in zip(bundles, described, strict=True):
        context.warn(f"uploading {bundle.archive.name} ({description.size_bytes / 10**6:.0f} MB)")
        await upload_bundle(client, bundle.archive, description)
    started = await client.start_upgrade(version, described, **options)
    assert started.upgrade is not None
    context.warn(f"the {started.upgrade.title} has started; Ctrl-C does not stop it")
    await follow_upgrade(client, started.upgrade, context)


async def upload_bundle(client: Client, archive: Path, description: UpgradeBundle) -> None:
    """Store a bundle on a manager.

    Raises:
        DrayError: It was refused, or the connection broke.
    """
    try:
        async with contextlib.aclosing(_read_chunks(archive)) as chunks:
            await client.upload_bundle(description, chunks)
    except (Unavailable, DeadlineExceeded) as error:
        raise Unavailable(
            f"cannot upload {archive.name}: {error.message}",
            hint="nothing was started: run the command again",
        ) from error


async def follow_upgrade(client: Client, started: Upgrade, context: Context) -> None:
    """Print an upgrade's progress and its result.

    Raises:
        DrayError: It has stopped or was replaced, or the cluster does not respond.
    """
    shown, backup = "", ""
    while True:
        reply = await _poll(client)
        upgrade = reply.upgrade
        if upgrade is None or upgrade.upgrade_id != started.upgrade_id:
            raise FailedPrecondition(
                f"the {started.title} was replaced by another one",
                hint="see `dray cluster upgrade`",
            )
        if upgrade.backup != backup:
            backup = upgrade.backup
            context.warn(f"the backup is in {backup}")
        if not upgrade.is_running:
            break
        if (progress := describe_progress(upgrade)) not in (shown, ""):
            context.warn(shown := progress)
        await client.clock.sleep(POLL_INTERVAL_S)
    done = sum(node.version == upgrade.version for node in reply.nodes)
    summary = f"{done} of {len(reply.nodes)} nodes run dray {upgrade.version}"
    if upgrade.phase is UpgradePhase.STOPPED:
        for line in format_log_tail(upgrade.log_tail):
            print(line, file=context.err)
        undo = ", or `dray cluster upgrade --rollback`" if upgrade.previous_version and done else ""
        raise FailedPrecondition(
            f"the {upgrade.title} has stopped: {upgrade.failure}",
            hint=f"{summary}; fix the cause and run the command again{undo}",
        )
    if absent := [node.name for node in reply.nodes if node.state is not NodeUpgradeState.UPGRADED]:
        context.warn(f"warning: these nodes catch up when they return: {format_names(absent)}")
    if upgrade.is_rollback:
        context.warn("etcd keeps its version: it is never rolled back")
    print(summary, file=context.out)


async def _poll(client: Client) -> GetUpgradeResponse:
    """Return the latest upgrade; schedulers and etcd restart meanwhile."""
    async for _ in poll(client.clock, POLL_INTERVAL_S, OUTAGE_TIMEOUT_S):
        try:
            return await client.get_upgrade()
        except DrayError as error:
            if error.code is ErrorCode.PERMISSION_DENIED:
                raise
            last_error = error
    raise DeadlineExceeded(
        f"the cluster does not respond: {last_error.message}",
        hint="`dray cluster upgrade` shows how far the upgrade is",
    ) from last_error


def _verify_bundles(paths: Sequence[Path]) -> list[Bundle]:
    if directories := [path for path in paths if path.is_dir()]:
        raise UsageError(f"{directories[0]} is a directory", hint="name the .tar.zst archive")
    bundles = [prepare_bundle(path, path.parent) for path in paths]
    if len(versions := sorted({bundle.manifest.version for bundle in bundles})) > 1:
        raise UsageError(f"the bundles are of different releases: {', '.join(versions)}")
    if len({bundle.manifest.architecture for bundle in bundles}) < len(bundles):
        raise UsageError("name only one bundle for each architecture")
    return bundles


def _describe(bundle: Bundle) -> UpgradeBundle:
    manifest, size_bytes = bundle.manifest, bundle.archive.stat().st_size
    return UpgradeBundle(manifest.architecture, bundle.sha256, size_bytes, manifest.etcd_versions)


async def _read_chunks(path: Path) -> AsyncGenerator[bytes]:
    with await asyncio.to_thread(path.open, "rb") as file:
        while chunk := await asyncio.to_thread(file.read, _CHUNK_BYTES):
            yield chunk
