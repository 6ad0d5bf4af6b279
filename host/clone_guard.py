"""Keeps commands on a cloned host (a copy of a node's disk) from acting as the original node."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from dray.addresses import HostPort
from dray.errors import FailedPrecondition
from dray.host.layout import HostLayout
from dray.node.agent.disk.data_directory import DataDirectory
from dray.node.features.identity import clones
from dray.node.session import channels
from dray.utils.environment_file import read_environment_file

if TYPE_CHECKING:
    from dray.node.commands.cleanup import NodeInstallation


async def find_original_node_address(layout: HostLayout) -> str:
    """Return the address of the node that this host was cloned from; empty if not a clone."""
    node, host = await asyncio.to_thread(_read_node_and_host_record, layout)
    if node is None or host is None:
        return ""
    return host.original or await _ask_leader_for_original(node, ())


async def refuse_if_clone(layout: HostLayout) -> None:
    """Refuse to join if this host is a clone.

    A host that has lost its key cannot ask the leader. Unless it is a known clone it may try to
    join, since it then needs a token that an admin created for its node.

    Raises:
        FailedPrecondition: It is one.
    """
    node, host = await asyncio.to_thread(_read_node_and_host_record, layout)
    if node is None or host is None:
        return
    original = host.original
    if not original and not await asyncio.to_thread(_has_lost_credentials, node):
        original = await _ask_leader_for_original(node, ())
    if original:
        raise FailedPrecondition(clones.describe_clone(node.name, original), hint=clones.CLONE_HINT)


async def adopt_node_identity(layout: HostLayout, managers: Sequence[HostPort]) -> None:
    """Let this host run as its node, even if it is a clone, unless the original still runs.

    Raises:
        FailedPrecondition: The original runs.
    """
    node, host = await asyncio.to_thread(_read_node_and_host_record, layout)
    if node is None or host is None:
        return
    if original := await _ask_leader_for_original(node, managers):
        raise FailedPrecondition(
            f"this host is a copy of node {node.name}, which still runs at {original}",
            hint="to make it a node of its own: `dray leave`, then `dray join`",
        )
    if host.original:  # without a boot id, the daemon checks again
        await asyncio.to_thread(
            clones.write_host_record, node.data_dir, replace(host, boot_id="", original="")
        )


def _read_node_and_host_record(
    layout: HostLayout,
) -> tuple[NodeInstallation | None, clones.HostRecord | None]:
    """Return the node's files, and its host record unless the daemon has admitted this boot."""
    variables = read_environment_file(layout.settings_directory / "node.env")
    if not layout.node_settings_file.is_file() and "DRAY_NODE_SCHEDULER" not in variables:
        return None, None
    from dray.node.commands import (
        cleanup,  # needs the `node` extra, which the preflight checks ask for
    )

    node = cleanup.read_installation(variables, layout.node_settings_file)
    host = clones.read_host_record(node.data_dir) if node.node_id else None
    is_admitted = host is not None and not host.original and host.boot_id == _current_boot_id(node)
    return node, None if is_admitted else host


def _has_lost_credentials(node: NodeInstallation) -> bool:
    return node.tls is not None and not (node.tls.cert.exists() and node.tls.key.exists())


def _current_boot_id(node: NodeInstallation) -> str:
    return DataDirectory(node.data_dir).read_boot_id()


async def _ask_leader_for_original(node: NodeInstallation, managers: Sequence[HostPort]) -> str:
    original = await channels.query_original_host(
        tuple(dict.fromkeys((*managers, *node.schedulers))),
        None if node.tls is None else await asyncio.to_thread(node.tls.read),
        insecure=node.is_insecure,
        cluster_id=node.cluster_id,
        node_id=node.node_id,
        boot_id=await asyncio.to_thread(_current_boot_id, node),
    )
    return str(original or "")
