"""Serves the commands for local directories, and removes their unused versions."""

from __future__ import annotations

from functools import partial
from typing import Final

from dray.daemon.failures import log_failure
from dray.errors import DrayError, InvalidRequest
from dray.node.daemon.node import Feature, Node
from dray.node.session.relays import Relay
from dray.node.system.signals import wait_at_most
from dray.node.volumes.local.directories import LocalDirectories
from dray.node.volumes.pool.runtime import unmark_moved_volume
from dray.views import DirectoryAction, DirectoryCommand, DirectoryReport

SWEEP_INTERVAL_S: Final = 3_600.0
HOST_PATH_INTERVAL_S: Final = 5.0


def declare_directories(node: Node) -> Feature:
    """Return what the feature contributes to the daemon."""
    sweeper = _Sweeper(node)
    return Feature(
        loops={
            "directory-sweep": sweeper.run,
            "host-paths": partial(_maintain_host_paths, node),
        },
        relays={"directory": partial(_serve, sweeper)},
    )


async def _maintain_host_paths(node: Node) -> None:
    host_paths, changed = node.directories.host_paths, node.agent.volumes_changed
    reported: object = ()
    while True:
        number, is_polling = changed.version, True
        with log_failure(node.log, "directories of the server not checked", DrayError):
            await host_paths.sync_all()
            is_polling = bool(await host_paths.list_records())
        if (reports := host_paths.list_reports()) != reported:
            reported = reports
            changed.notify()
        await wait_at_most(changed.wait(number), HOST_PATH_INTERVAL_S if is_polling else None)


class _Sweeper:
    """Removes versions that the leader no longer asks for.

    Their age counts only while it asks for others, or for a week: it may be away.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self.asked_unix_s = 0.0

    async def run(self) -> None:
        node, started_unix_s = self._node, self._node.clock.unix_s()
        while True:
            await node.clock.sleep(SWEEP_INTERVAL_S)
            unattended_unix_s = node.clock.unix_s() - 7 * 86_400
            if self.asked_unix_s or unattended_unix_s > started_unix_s:
                with log_failure(node.log, "unused directories not removed", DrayError):
                    await node.directories.sweep(max(self.asked_unix_s, unattended_unix_s))
                    await node.mirrors.sweep(max(self.asked_unix_s, unattended_unix_s))


async def _serve(sweeper: _Sweeper, node: Node, relay: Relay, command: DirectoryCommand) -> None:
    sweeper.asked_unix_s = node.clock.unix_s()
    directories = node.directories if command.mirror is None else node.mirrors.versions
    project, digest = command.project, command.digest
    if command.action is DirectoryAction.SEND:
        await relay.run_until_closed(_send(directories, relay, command))
        return
    if command.action is DirectoryAction.RECEIVE:
        await directories.receive(project, digest, relay.receive_archive())
    if command.action in (DirectoryAction.RECEIVE, DirectoryAction.LIST_MISSING):
        await relay.send(await directories.list_missing(project, digest))
    elif command.mirror is not None:
        state = await node.mirrors.execute(command, command.mirror, node.cluster_id)
        await relay.send(DirectoryReport(mirror=state))
    else:
        await relay.send(await _work_on_volume(node, command))


async def _send(directories: LocalDirectories, relay: Relay, command: DirectoryCommand) -> None:
    async for piece in directories.read(command.project, command.digest, command.wanted):
        await relay.send_in_chunks(piece)
        relay.copied_bytes += len(piece)


async def _work_on_volume(node: Node, command: DirectoryCommand) -> DirectoryReport:
    directories, project, volume = node.directories, command.project, command.volume
    if volume is None or volume.local is None:
        raise InvalidRequest("the command names no local directory")
    host_paths = directories.host_paths
    if command.action is DirectoryAction.LOCATE:
        try:
            return await directories.locate(project, volume, command.path)
        finally:  # it may have recorded a path of an earlier release
            node.agent.volumes_changed.notify()
    changes = {
        DirectoryAction.RETIRE: host_paths.retire,
        DirectoryAction.RESUME: host_paths.resume,
        DirectoryAction.RELEASE: host_paths.release,
    }
    if command.action in changes:
        await changes[command.action](volume.name)
        if not command.path and command.action is not DirectoryAction.RETIRE:
            await unmark_moved_volume(node.runtime, volume.name)
        node.agent.volumes_changed.notify()
        return DirectoryReport()
    with node.volume_transfers.lock(volume.name):
        if command.action is DirectoryAction.ADOPT:
            report = await directories.adopt(project, volume, command.path, node.cluster_id)
            node.agent.volumes_changed.notify()
            return report
        is_dry_run = command.action is DirectoryAction.CHECK
        return await directories.update(
            project, volume, is_dry_run=is_dry_run, overwrite=command.overwrite
        )
