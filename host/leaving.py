"""Runs the steps of `dray leave`, which removes this host from its cluster.

    check ─▶ drain, remove the node ─▶ leave etcd ─▶ stop daemons ─▶ clean up ─▶ remove files

Every step is idempotent, so the command can be retried after any failure. Files are removed last,
because they record what is left to do. With `--force` it is a local operation: nothing is checked
or drained, and a call to the cluster that fails is only a warning.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol

from dray.contexts.saved_context import NODE_LOGIN_DIRECTORY
from dray.errors import DeadlineExceeded, DrayError, FailedPrecondition
from dray.host.core.units import SEALS_LINK, SEALS_UNIT, VPN_DROP_IN
from dray.host.layout import HostLayout
from dray.host.supervision.services import has_custom_docker_api_unit
from dray.machine.compose_plugin import ComposePlugin
from dray.utils import strict_path
from dray.views.text import join_truncated, pluralize

POLL_INTERVAL_S: Final = 1.0
SERVICES_SHOWN_MAX: Final = 3
FORCED_REMOVAL_TIMEOUT_S: Final = 20.0  # longer than an election
_DAEMON_STOP_ORDER: Final = ("docker-api", "node", "scheduler", "etcd")
_FORCE_HINT: Final = "--force leaves anyway"
_REMOVE_HINT: Final = "If other managers remain, run `dray node rm` for it there"

_DAEMON_NAMES: Final = ("node", "docker-api", "scheduler", "etcd")


class LastManager(FailedPrecondition):
    """No other manager remains, so the cluster ends if this host leaves."""


class NodeRegistration(Protocol):
    """The operations on this host's node in the cluster's registry."""

    async def describe_unmovable_tasks(self) -> str:
        """Describe the tasks that cannot be rescheduled; empty if all can."""

    async def check_data(self) -> object:
        """Raise `FailedPrecondition` if the node has data that a drain does not move."""

    async def drain(self) -> None:
        """Drain the node, so that its tasks are rescheduled."""

    async def describe_withdrawal(self) -> str:
        """Return why visitors may still be sent to the node; empty: they are not."""

    async def list_task_service_names(self) -> Sequence[str]:
        """Return the services that still have tasks here, one for each task."""

    async def list_replicated_volumes(self) -> Sequence[str]:
        """Return the replicated volumes that have yet to move away."""

    async def remove(self, *, keep_data: bool) -> None:
        """Remove the node, which may be removed already."""


class EtcdMembership(Protocol):
    """This manager's membership in the cluster's etcd."""

    async def describe_quorum_risk(self) -> str:
        """Return why the cluster would lose quorum without this member; empty if it would not."""

    async def leave(self) -> None:
        """Remove the local etcd member; it may be removed already.

        Raises:
            LastManager: It is the only one.
        """


class CleanupResult(Protocol):
    """The result of `dray.node.commands.cleanup`."""

    @property
    def containers_removed(self) -> int:
        """How many containers were removed."""

    @property
    def volumes_kept(self) -> Sequence[str]:
        """Names of the cluster's volumes that are still there."""

    @property
    def volumes_removed(self) -> int:
        """How many volumes were removed."""

    @property
    def volumes_adopted(self) -> Sequence[str]:
        """Names of the kept volumes that dray has not created."""

    @property
    def server_files(self) -> Sequence[tuple[str, str]]:
        """The volumes that began as a file of this host, each with that file's path."""


@dataclass(frozen=True, slots=True)
class LeaveActions:
    """The operations that `leave_cluster` performs on the host and its cluster.

    Attributes:
        node_registration: None if the cluster is unreachable or the host has no node. A forced
            leave does not use it.
        etcd_membership: None if the host runs no etcd member.
        stop_daemon: Stops and disables a daemon, which may not exist.
        restore_engine_settings: Restores Docker's settings; returns why it could not, or "".
        remove_files: Removes settings, certificates and data; blocks.
        report_progress: Prints progress.
        list_local_data: Names the data on this host that the cluster may still need; None: it
            needs none, as on a clone.
        remove_node_by_force: Removes the node without checks; None: the host has no node.
        node_name: For the command that removes the node later.
    """

    node_registration: NodeRegistration | None
    etcd_membership: EtcdMembership | None
    stop_daemon: Callable[[str], Awaitable[None]]
    remove_containers_and_network: Callable[[], Awaitable[CleanupResult]]
    restore_engine_settings: Callable[[], Awaitable[str]]
    remove_files: Callable[[], None]
    report_progress: Callable[[str], None]
    list_local_data: Callable[[], Awaitable[Sequence[str]]] | None = None
    remove_node_by_force: Callable[[], Awaitable[None]] | None = None
    node_name: str = "NODE"


@dataclass(frozen=True, slots=True)
class LeaveOptions:
    """The options of `dray leave`.

    Attributes:
        is_forced: Leave without checks or waiting, even if tasks or the cluster lose something.
        timeout_s: How long to wait for tasks to move away.
        removes_volumes: The user gives up the data on this host.
    """

    is_forced: bool = False
    timeout_s: float = 300.0
    removes_volumes: bool = False


async def check_can_leave(actions: LeaveActions, options: LeaveOptions) -> None:
    """Check that the tasks and the cluster can do without this host.

    Raises:
        FailedPrecondition: They cannot.
        DrayError: The cluster does not respond any more.
    """
    reason = (
        ""
        if actions.etcd_membership is None
        else await actions.etcd_membership.describe_quorum_risk()
    )
    if not reason and actions.node_registration is not None:
        reason = await actions.node_registration.describe_unmovable_tasks()
    if reason:
        raise FailedPrecondition(reason, hint=_FORCE_HINT)
    if options.removes_volumes:
        return
    if actions.node_registration is not None:
        await actions.node_registration.check_data()
    elif actions.list_local_data and (names := await actions.list_local_data()):
        raise FailedPrecondition(
            f"this node has the data of {join_truncated(names, SERVICES_SHOWN_MAX)}, and the "
            "cluster cannot be asked whether it has another copy",
            hint="run the command again when a manager responds; with --force the data stays on "
            "the host, but the cluster loses it",
        )


async def leave_cluster(actions: LeaveActions, options: LeaveOptions) -> CleanupResult:
    """Remove this host from its cluster, and return the result of the clean-up.

    Raises:
        FailedPrecondition: Tasks or the cluster cannot do without it. Nothing has changed.
        DeadlineExceeded: Tasks are still here; the node stays drained.
        DrayError: A step failed; the command can be retried.
    """
    await (_remove_node_by_force(actions) if options.is_forced else _remove_node(actions, options))
    if actions.etcd_membership is not None:
        await _leave_etcd(
            actions.etcd_membership, actions.report_progress, is_forced=options.is_forced
        )
    for name in _DAEMON_STOP_ORDER:
        await actions.stop_daemon(name)
    actions.report_progress("stopping containers, with their hooks and grace periods")
    result = await actions.remove_containers_and_network()
    if reason := await actions.restore_engine_settings():
        actions.report_progress(reason)
    await asyncio.to_thread(actions.remove_files)
    return result


async def _remove_node(actions: LeaveActions, options: LeaveOptions) -> None:
    """Check, drain and remove the node."""
    await check_can_leave(actions, options)
    if (registry := actions.node_registration) is None:
        return
    await registry.drain()
    await wait_until_drained(registry, options.timeout_s, actions.report_progress)
    await registry.remove(keep_data=not options.removes_volumes)


async def _remove_node_by_force(actions: LeaveActions) -> None:
    """Try to remove the node."""
    if actions.remove_node_by_force is None:
        return
    try:
        async with asyncio.timeout(FORCED_REMOVAL_TIMEOUT_S):
            await actions.remove_node_by_force()
        return
    except TimeoutError:
        reason = f"it did not respond within {FORCED_REMOVAL_TIMEOUT_S:g} s"
    except DrayError as error:
        reason = error.message
    hint = f"If other managers remain, run there: dray node rm {actions.node_name}"
    actions.report_progress(f"warning: the cluster may still list this node: {reason}. {hint}")


async def _leave_etcd(
    store: EtcdMembership, report: Callable[[str], None], *, is_forced: bool
) -> None:
    try:
        await store.leave()
    except DrayError as error:
        if not is_forced:
            raise
        if isinstance(error, LastManager):
            report("this was the last manager: the cluster no longer exists")
        else:
            text = f"this host could not be removed from etcd: {error.message}"
            report(f"warning: {text}. {_REMOVE_HINT}")


async def wait_until_drained(
    registry: NodeRegistration, timeout_s: float, report: Callable[[str], None]
) -> None:
    """Wait until no task or replicated volume is left, reporting each change.

    Raises:
        DeadlineExceeded: Some are still there.
    """
    last_text = ""
    try:
        async with asyncio.timeout(timeout_s):
            while text := await _describe_remains(registry):
                if text != last_text:
                    report(f"waiting for {text} to move away")
                    last_text = text
                await asyncio.sleep(POLL_INTERVAL_S)
    except asyncio.CancelledError:
        report("the node stays drained: run the command again, or undo it: `dray node activate`")
        raise
    except TimeoutError:
        raise DeadlineExceeded(
            f"after {timeout_s:g} s the node still has {last_text or 'tasks'}; it stays drained",
            hint=(
                "`dray explain SERVICE` says why; run the command again to keep waiting; "
                f"{_FORCE_HINT}"
            ),
        ) from None


async def _describe_remains(registry: NodeRegistration) -> str:
    """Return what has yet to move. A volume's last changes are sent after its tasks have gone."""
    if wait := await registry.describe_withdrawal():
        return f"visitors ({wait})"
    if services := await registry.list_task_service_names():
        names = join_truncated(sorted(set(services)), SERVICES_SHOWN_MAX)
        return f"{pluralize(len(services), 'task')} ({names})"
    volumes = await registry.list_replicated_volumes()
    return f"the volume {volumes[0]} (see `dray volume ls`)" if volumes else ""


def is_removal_approved(layout: HostLayout) -> bool:
    """Return whether `dray node rm USER@HOST` has marked this host, after the cluster's checks."""
    return strict_path.exists(layout.settings_directory / "leaving")


def existing_dray_paths(layout: HostLayout) -> list[Path]:
    """Return the existing files and directories that belong to dray."""
    units = layout.root / "etc/systemd/system"
    paths = [layout.data_directory, layout.root / "var/lib/private/dray"]
    paths.append(layout.root / NODE_LOGIN_DIRECTORY.relative_to("/"))
    kinds = ("service", "service.d", "socket", "socket.d")
    names = [
        name
        for name in _DAEMON_NAMES
        if name != "docker-api" or not has_custom_docker_api_unit(units)
    ]
    paths += [units / f"dray-{name}.{kind}" for name in names for kind in kinds]
    paths += [(units / VPN_DROP_IN).parent, units / SEALS_LINK, units / SEALS_UNIT]
    return list(filter(strict_path.lexists, (*paths, layout.settings_directory)))


def unused_path_for_kept_data(layout: HostLayout) -> Path:
    """Return an unused path for data that is kept, where no later cluster will find it."""
    number, kept = 1, layout.data_directory.with_name("dray.kept")
    while strict_path.exists(kept):
        number += 1
        kept = layout.data_directory.with_name(f"dray.kept-{number}")
    return kept


def remove_dray_files(layout: HostLayout, data: Path, kept: Path | None) -> None:
    """Remove settings, certificates and data; settings last, since they say where the others are.

    Args:
        data: The node daemon's directory, if it is elsewhere.
        kept: Where data go that are kept; None: they are removed.

    Raises:
        OSError: Something cannot be removed.
    """
    ComposePlugin(layout.root).remove()
    if kept is not None and strict_path.exists(layout.data_directory):
        layout.data_directory.rename(kept)
    if kept is None:
        _remove_tree(data)
    for path in existing_dray_paths(layout):
        _remove_tree(path)


def _remove_tree(path: Path) -> None:
    if path.is_symlink() or not strict_path.isdir(path):
        path.unlink(missing_ok=True)
        return
    for child in path.iterdir():
        _remove_tree(child)
    try:
        path.rmdir()
    except OSError as error:
        if error.errno != errno.EBUSY:  # a mount point
            raise
