"""Remove this node from its cluster, and undo what joining changed on the host."""

from __future__ import annotations

import argparse
import os
import sys
from functools import partial
from typing import TYPE_CHECKING

from dray.cli.base.arguments import add_timeout_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.terminal.confirm import require_confirmation
from dray.errors import FailedPrecondition

if TYPE_CHECKING:
    from dray.cli.workflows.nodes.departure import VolumeFacts
    from dray.host.export.core import LeftVolume
    from dray.host.layout import HostLayout
    from dray.host.leaving import CleanupResult, LeaveActions, NodeRegistration
    from dray.node.commands.cleanup import NodeInstallation


EXAMPLES = {"dray leave": "move this node's tasks away, then leave the cluster"}
_FIREWALL_TIMEOUT_S = 900.0  # each other node has two rules, and each takes about a second
_EXPORT_HINT = (
    "Docker Compose may not find the data of ./paths and anonymous volumes. Before you start a "
    "project with it, run this in the project's directory: dray export compose"
)
_PURPOSE = (
    "`dray leave` removes the node that it runs on; `dray node rm USER@HOST` removes another one, "
    "and `dray context rm NAME` makes this computer forget a cluster"
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "--force",
        action="store_true",
        help="leave without waiting for tasks to move, even if this ends the cluster",
    )
    add_timeout_flag(parser, "how long to wait for tasks to move to other nodes")
    parser.add_argument(
        "--volumes",
        action="store_true",
        help="also remove the cluster's volumes on this node; their data is lost",
    )
    parser.add_argument(
        "--keep-data",
        action="store_true",
        help="rename /var/lib/dray instead of removing it; it has etcd's data and a manager's keys",
    )
    parser.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Inspect the node, ask for confirmation, and remove it from the cluster."""
    import asyncio
    from importlib.util import find_spec

    from dray.host.layout import HostLayout

    layout = HostLayout()
    is_root = sys.platform == "linux" and os.geteuid() == 0
    if any(map(os.path.lexists, (layout.settings_directory, layout.data_directory))):
        if not is_root:
            raise FailedPrecondition("only root can change this host", hint="sudo dray leave")
    elif not is_root or not all(map(find_spec, ("psutil", "structlog"))):  # only the command
        raise FailedPrecondition("this computer is not a node", hint=_PURPOSE)
    from dray.host.clone_guard import find_original_node_address
    from dray.host.export.record import record_returned_files
    from dray.host.leaving import existing_dray_paths, is_removal_approved
    from dray.node.commands import cleanup
    from dray.utils.environment_file import read_environment_file

    node = cleanup.read_installation(
        read_environment_file(layout.settings_directory / "node.env"), layout.node_settings_file
    )
    if not node.node_id and not existing_dray_paths(layout):
        _remove_firewall_rules()  # an earlier run may have failed at this last step
        print("this host is not in a cluster", file=context.out)
        context.warn(_PURPOSE)
        return ExitCode.CONVERGED
    original = asyncio.run(find_original_node_address(layout))
    leaving = _LeavingNode(context, layout, node, args, is_copy=bool(original))
    is_drained = not (original or args.force)
    is_unreachable = is_drained and not asyncio.run(leaving.check_can_drain()) and node.node_id
    if original:
        context.warn(
            f"this host is a copy of node {node.name}: the original at {original} stays in the "
            "cluster"
        )
    if is_unreachable:
        context.warn(
            "the cluster does not respond, or does not let this node drain itself. Its "
            "tasks stop here, and start elsewhere half a minute later. To move them first, "
            f"run on another node: dray node drain {node.name}"
        )
    is_given_up = original or args.volumes or is_removal_approved(layout)
    saves_secrets = args.force and node.node_id and not is_given_up
    if sys.stdin.isatty() or not args.force:  # in a script, --force says that it is meant
        lost = " and volumes" if args.volumes else ""
        saved = " save secrets unencrypted for Compose," if saves_secrets else ""
        question = f"Stop dray's containers{lost} here,{saved} and leave the cluster?"
        require_confirmation(args, context, question)
    can_ask = bool(node.node_id) and not (original or is_unreachable)
    facts = _record_volumes(context, layout, node, can_ask=can_ask)
    if saves_secrets:
        _save_belongings(context, layout, node)
    result = asyncio.run(leaving.leave())
    volumes = asyncio.run(_list_left_volumes(node)) if result.volumes_kept else []
    _print_cleanup_result(context, result, volumes, facts)
    record_returned_files(layout, volumes, dict(result.server_files))
    if is_unreachable:
        context.warn(f"the cluster still lists this node; run elsewhere: dray node rm {node.name}")
    _remove_firewall_rules()
    return ExitCode.CONVERGED


class _LeavingNode:
    """The local node, with the steps that remove it from its cluster."""

    def __init__(
        self,
        context: Context,
        layout: HostLayout,
        former: NodeInstallation,
        args: argparse.Namespace,
        *,
        is_copy: bool = False,
    ) -> None:
        from dray.host.leaving import LeaveOptions, is_removal_approved, unused_path_for_kept_data
        from dray.host.store.departure import find_local_etcd_member

        self._context = context
        self._layout = layout
        self._node = former
        self._args = args
        self._options = LeaveOptions(args.force, args.timeout, args.volumes)
        self._is_clone = is_copy  # then the node and the etcd member are the original's
        self._is_approved = is_removal_approved(layout)
        managers = [scheduler.host for scheduler in former.schedulers]
        self._etcd_member = None if is_copy else find_local_etcd_member(layout, managers)
        self._kept_data_directory = unused_path_for_kept_data(layout) if args.keep_data else None

    async def check_can_drain(self) -> bool:
        """Return whether the cluster lets this node drain itself.

        Raises:
            FailedPrecondition: Tasks or the cluster cannot do without this node.
        """
        from dray.cli.workflows.nodes.deregistration import open_registered_node
        from dray.host.leaving import check_can_leave

        async with open_registered_node(self._context, self._node) as registration:
            await check_can_leave(self._build_leave_actions(registration), self._options)
            return registration is not None

    async def leave(self) -> CleanupResult:
        """Remove the node from the cluster."""
        from dray.cli.workflows.nodes.deregistration import open_registered_node
        from dray.host.leaving import leave_cluster

        if self._is_clone or self._args.force:
            return await leave_cluster(self._build_leave_actions(None), self._options)
        async with open_registered_node(self._context, self._node) as registration:
            return await leave_cluster(self._build_leave_actions(registration), self._options)

    def _build_leave_actions(self, registry: NodeRegistration | None) -> LeaveActions:
        from dray.cli.workflows.nodes.deregistration import remove_node_by_force
        from dray.host.leaving import LeaveActions, remove_dray_files
        from dray.host.live_restore import undo_live_restore
        from dray.host.supervision.services import detect_service_manager
        from dray.node.commands.cleanup import clean_up
        from dray.node.commands.local_data import list_local_data

        layout, former = self._layout, self._node
        has_node = bool(former.node_id) and not self._is_clone
        may_have_data = not (self._is_clone or self._is_approved)
        return LeaveActions(
            node_registration=registry,
            etcd_membership=self._etcd_member,
            stop_daemon=detect_service_manager(layout).stop,
            remove_containers_and_network=partial(
                clean_up, former, remove_volumes=self._args.volumes
            ),
            restore_engine_settings=partial(undo_live_restore, layout),
            remove_files=partial(
                remove_dray_files, layout, former.data_dir, self._kept_data_directory
            ),
            report_progress=self._context.warn,
            list_local_data=partial(list_local_data, former) if may_have_data else None,
            remove_node_by_force=(
                partial(remove_node_by_force, self._context, former) if has_node else None
            ),
            node_name=former.name,
        )


def _record_volumes(
    context: Context, layout: HostLayout, node: NodeInstallation, *, can_ask: bool
) -> VolumeFacts:
    """Store which data is on other nodes, while the cluster can still be asked."""
    import asyncio

    from dray.cli.workflows.nodes.departure import VolumeFacts, fetch_volume_facts
    from dray.host.export.record import (
        DepartureRecord,
        add_retired_paths,
        read_record,
        write_record,
    )

    facts, record = VolumeFacts(), read_record(layout)
    if can_ask:
        facts = asyncio.run(fetch_volume_facts(context, node.cluster_id, node.name))
    if node.node_id not in ("", record.node_id):  # otherwise this is a retry
        record = DepartureRecord(node.node_id)
    if facts.is_known:
        record.current_nodes, record.bind_paths = facts.current_nodes, facts.bind_paths
        record.hostnames = facts.hostnames | record.hostnames  # for services that ran elsewhere
    else:
        add_retired_paths(record, node.data_dir)
    write_record(layout, record)
    return facts


def _save_belongings(context: Context, layout: HostLayout, node: NodeInstallation) -> None:
    """Save the secrets and host names without which the data that stays here is of no use."""
    import asyncio

    from dray.host.export.record import read_record, write_record
    from dray.host.export.saving import read_belongings
    from dray.host.export.secret_files import locate_secrets, save_secret_files

    found, record = asyncio.run(read_belongings(layout, node)), read_record(layout)
    for warning in found.warnings:
        context.warn(f"warning: {warning}")
    # A retry may find only containers, whose values can be older than those of the store.
    kept = record.saved_secrets if found.warnings else ()
    save_secret_files(layout, {n: file for n, file in found.secrets.items() if n not in kept})
    record.node_id, record.saved_secrets = (
        node.node_id,
        sorted({*record.saved_secrets, *found.secrets}),
    )
    for project, hostnames in found.hostnames.items():
        record.hostnames.setdefault(project, {}).update(hostnames)
    write_record(layout, record)
    if projects := sorted({name.partition("/")[0] for name in record.saved_secrets}):
        context.warn(
            f"saved the secrets of {', '.join(projects)} for `dray export compose` in "
            f"{locate_secrets(layout)}, unencrypted and only for root; delete it unless Compose is "
            "to run these projects here"
        )


def _remove_firewall_rules() -> None:
    """Remove the rules that setup over ssh has added to ufw or firewalld."""
    from dray.cli.workflows.remote.ssh import read_steps
    from dray.utils.programs import run_program

    script = f"{read_steps()}\nset -e\nremove_all_rules\n"
    result = run_program(("sh", "-c", script), timeout_s=_FIREWALL_TIMEOUT_S)
    if result.status:
        raise FailedPrecondition(
            f"dray's firewall rules were not removed: {(result.text or result.errors).strip()}",
            hint="fix that, and run `dray leave` again",
        )


async def _list_left_volumes(former: NodeInstallation) -> list[LeftVolume]:
    from dray.host.export.project import list_left_volumes
    from dray.node.runtime.core.volumes import LABEL_VOLUME_CLUSTER
    from dray.node.runtime.docker.adapter import DockerRuntime

    runtime = DockerRuntime(former.engine_socket)
    try:
        return await list_left_volumes(runtime, (LABEL_VOLUME_CLUSTER, former.cluster_id))
    finally:
        await runtime.close()


def _print_cleanup_result(
    context: Context, result: CleanupResult, volumes: list[LeftVolume], facts: VolumeFacts
) -> None:
    """Print what was removed and what remains."""
    from dray.cli.workflows.nodes.departure import describe_left_volumes
    from dray.views.text import pluralize

    removed = [pluralize(result.containers_removed, "container")]
    if result.volumes_removed:
        removed.append(pluralize(result.volumes_removed, "volume"))
    print(f"this host has left its cluster: {' and '.join(removed)} removed", file=context.out)
    if adopted := ", ".join(result.volumes_adopted):
        print(f"kept the volumes that dray did not create: {adopted}", file=context.out)
    if lines := describe_left_volumes(volumes, facts):
        print("these Docker volumes stay here:", *lines, _EXPORT_HINT, sep="\n", file=context.out)
