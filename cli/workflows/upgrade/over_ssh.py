"""Moves nodes whose daemons cannot upgrade themselves to a bundle, over ssh."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
from collections.abc import Sequence
from typing import Final

from dray.bundle.manifest import check_platform
from dray.cli.base.context import Context
from dray.cli.workflows.remote.bundles import Bundle
from dray.cli.workflows.remote.core.facts import list_install_arguments
from dray.cli.workflows.remote.setup_steps import (
    Host,
    KnownNodes,
    RemoteSetup,
    open_remote_setup,
    raise_problems,
    run_on_each,
)
from dray.client import Client
from dray.cluster.mesh import is_mesh_address
from dray.cluster.upgrade_rules import (
    DEFAULT_READY_TIMEOUT_S,
    choose_batch,
    format_names,
)
from dray.errors import DrayError, FailedPrecondition
from dray.model import NodeCondition
from dray.utils.polling import poll
from dray.views import NodeUpgrade, NodeUpgradeState
from dray.wire_versions import WireMinor

HEALTH_TIMEOUT_S: Final = 60.0
POLL_INTERVAL_S: Final = 1.0
_CONNECTED: Final = (NodeCondition.READY, NodeCondition.ISOLATED)
_MANAGER_DIRECTORY: Final = "/var/lib/dray/manager"


async def list_old_nodes(client: Client) -> list[NodeUpgrade]:
    """Return the connected nodes that cannot upgrade themselves, with calls of every release."""
    leader, nodes = (await client.get_status()).leader, (await client.list_nodes()).nodes
    leader_host = leader.address.host if leader and leader.address else ""
    return [
        NodeUpgrade(
            node.record.name,
            NodeUpgradeState.TOO_OLD,
            info.version,
            info.platform.architecture,
            info.advertise_address,
            node.record.is_manager,
            info.advertise_address == leader_host,
        )
        for node in nodes
        if (info := node.info) is not None
        and node.condition in _CONNECTED
        and info.wire_minor < WireMinor.SELF_UPGRADE
    ]


async def upgrade_over_ssh(
    client: Client,
    nodes: Sequence[NodeUpgrade],
    bundles: Sequence[Bundle],
    args: argparse.Namespace,
    context: Context,
) -> None:
    """Install the bundle on all nodes, back up, then switch them in the order of any upgrade.

    Raises:
        DrayError: A node cannot be reached or has gone back; the rest are left alone.
    """
    await _wait_until_healthy(client, (), 0.0)
    known = KnownNodes(dict(context.settings.environment), client.cluster_id or "")
    destinations = await asyncio.to_thread(known.read)
    program = f"/opt/dray/{bundles[0].manifest.version}/bin/dray"
    timeout_s = args.ready_timeout or DEFAULT_READY_TIMEOUT_S
    switch = (program, "install", "--activate", f"--ready-timeout={timeout_s:g}s")
    async with open_remote_setup(argparse.Namespace(docker_host=None), context) as setup:
        hosts = await setup.inspect(
            [destinations.get(node.name) or _build_destination(node, args.ssh) for node in nodes]
        )
        await run_on_each(hosts, lambda host: _choose_bundle(host, bundles))
        raise_problems(hosts, "nothing was changed")
        host_by_name = {node.name: host for node, host in zip(nodes, hosts, strict=True)}
        # Unpacking can stall etcd's disk, so managers do it one at a time.
        managers = ([host_by_name[node.name]] for node in nodes if node.is_manager)
        for group in (*managers, [host_by_name[n.name] for n in nodes if not n.is_manager]):
            await run_on_each(group, lambda host: _install(setup, host))
            raise_problems(group, "nothing was restarted")
        await _back_up(setup, hosts, program)
        left, switched = list(nodes), list[str]()
        while batch := choose_batch(left, sum(not node.is_manager for node in nodes)):
            await _wait_until_healthy(client, switched, HEALTH_TIMEOUT_S)
            chosen = [host_by_name[node.name] for node in batch]
            await run_on_each(chosen, lambda host: setup.run(host, "run_to_end", *switch))
            raise_problems(
                chosen,
                f"the upgrade has stopped after {len(switched)} nodes; "
                "fix this, then run the command again",
            )
            left = [node for node in left if node not in batch]
            switched += [node.name for node in batch]
    await _wait_until_healthy(client, switched, HEALTH_TIMEOUT_S)


def _build_destination(node: NodeUpgrade, user: str) -> str:
    host = node.name if is_mesh_address(node.address) else node.address  # ssh's config may know it
    return f"{user}@{host}" if user else host


async def _choose_bundle(host: Host, bundles: Sequence[Bundle]) -> None:
    facts = host.facts
    if not facts.is_member:
        raise FailedPrecondition("it was not set up by `dray init` or `dray join`")
    matching = (bundle for bundle in bundles if bundle.manifest.architecture == facts.architecture)
    host.bundle = next(matching, bundles[0])
    check_platform(host.bundle.manifest, facts.machine, facts.glibc, "it")


async def _install(setup: RemoteSetup, host: Host) -> None:
    """Install the bundle, and the programs that unpack it; nothing that the node itself uses."""
    if arguments := list_install_arguments(host.facts.os_ids, ("tar", "zstd")):
        await setup.run(host, "run_to_end", "install_programs", *arguments)
    await setup.upload(host)


async def _back_up(setup: RemoteSetup, hosts: Sequence[Host], program: str) -> None:
    """Back up on the first of the hosts that runs a managed etcd."""
    if manager := next((h for h in hosts if "/etc/dray/etcd.yaml" in h.facts.files), None):
        directory = f"{_MANAGER_DIRECTORY}/backups/before-upgrade"
        await setup.run(manager, "mkdir", "-p", "-m", "700", directory)
        key = f"{_MANAGER_DIRECTORY}/secrets.key"
        await setup.run(manager, program, "backup", directory, "--key-file", key)


async def _wait_until_healthy(client: Client, switched: Sequence[str], timeout_s: float) -> None:
    async for _ in poll(client.clock, POLL_INTERVAL_S, timeout_s):
        if not (problem := await _find_health_problem(client, switched)):
            return
    raise FailedPrecondition(
        f"no further node can restart safely: {problem}", hint="see `dray status`"
    )


async def _find_health_problem(client: Client, switched: Sequence[str]) -> str:
    with contextlib.suppress(DrayError):  # reported below
        status, nodes = await client.get_status(), (await client.list_nodes()).nodes
        if unhealthy := [server.endpoint for server in status.etcd if not server.is_healthy]:
            return f"etcd members are not healthy: {format_names(unhealthy)}"
        if absent := [
            node.record.name
            for node in nodes
            if (node.record.is_manager or node.record.name in switched)
            and node.condition not in _CONNECTED
        ]:
            return f"nodes are not connected: {format_names(absent)}"
        return ""
    return "no scheduler responds"
