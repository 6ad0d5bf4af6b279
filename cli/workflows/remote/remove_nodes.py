"""Implements `dray node rm [USER@]HOST`, which undoes `dray node add`.

    check ─▶ drain ─▶ remove the node ─▶ `dray leave` ─▶ close ports ─▶ uninstall

The cluster drains and removes the node, with the user's rights, before anything stops on the host.
Every step can be repeated.
"""

from __future__ import annotations

import argparse
import asyncio
import shlex
from functools import partial
from typing import Final

from dray.cli.base.connection import open_client
from dray.cli.base.context import Context
from dray.cli.workflows.diagnostics.changed_files import list_drain_warnings
from dray.cli.workflows.nodes.deregistration import RegisteredNode
from dray.cli.workflows.remote.core.facts import find_removal_problem, parse_fact_lines
from dray.cli.workflows.remote.core.firewall import list_peer_rules
from dray.cli.workflows.remote.setup_steps import (
    Host,
    KnownNodes,
    RemoteSetup,
    open_remote_setup,
    raise_problems,
    run_on_each,
)
from dray.cli.workflows.wait.drained import describe_staying_tasks
from dray.client import Client, Write
from dray.errors import DrayError, FailedPrecondition
from dray.host.leaving import wait_until_drained
from dray.model import NodeCondition
from dray.views import Node

_NAMES_SHOWN_MAX: Final = 3


async def remove_host(args: argparse.Namespace, context: Context, destination: str) -> None:
    """Remove a host's node from the cluster, and dray from the host.

    Raises:
        DrayError: A check or a step failed; the command can be retried.
    """
    async with open_client(context) as client, open_remote_setup(args, context) as setup:
        listed = await client.list_nodes()
        cluster_id = listed.header.cluster_id
        assert cluster_id is not None, "every response names the cluster"
        context.warn(f"connecting to {destination}")
        (host,) = await setup.inspect([destination])
        if host.known_facts and (
            problem := find_removal_problem(host.facts, cluster_id, listed.nodes)
        ):
            host.problems.append(problem)
        raise_problems([host], "nothing was changed")
        node = next((n for n in listed.nodes if n.record.node_id == host.facts.node_id), None)
        if node is not None:
            await _remove_node(args, client, setup, host, node)
        if host.facts.has_cluster_state or host.facts.node_id or host.facts.leaving_cluster_id:
            # Never forced: it refuses to remove a member that etcd still needs.
            await setup.run(host, "run_to_end", "dray", "leave", "--yes")
        known = KnownNodes(dict(context.settings.environment), cluster_id)
        others = [other for other in listed.nodes if other is not node]
        await _close_ports_of_others(setup, host, node, others, await asyncio.to_thread(known.read))
        await setup.run(host, "run_to_end", "uninstall")
    result = f"node {node.record.name}: removed" if node else f"{destination} is not a node"
    print(f"{result}; Docker and the volumes' data stay on the host", file=context.out)


async def _remove_node(
    args: argparse.Namespace, client: Client, setup: RemoteSetup, host: Host, node: Node
) -> None:
    """Move the tasks away and remove the node; the scheduler refuses if etcd needs its member."""
    name, node_id = node.record.name, node.record.node_id
    report, registration = partial(setup.report, host), RegisteredNode(client, node_id)
    must_drain = node.condition is NodeCondition.READY and not args.force
    # The user's right and the quorum, before a task stops; without a drain, all rules of removal.
    await client.remove_node(node_id, Write(dry_run=True), force=must_drain or args.force)
    if must_drain:
        await registration.check_data()
        if stuck := await describe_staying_tasks(client, node_id):
            raise FailedPrecondition(f"node {name}: {stuck}", hint="--force removes it anyway")
        for warning in await list_drain_warnings(client, node_id):
            report(f"warning: {warning}")
        await registration.drain()
    elif args.force:
        report(
            "warning: nothing is moved first; the cluster loses this node's volumes, or if they "
            "are replicated, their last writes"
        )
    try:
        if must_drain:
            await wait_until_drained(registration, args.timeout, report)
        await setup.run(host, "mark_leaving", node.record.cluster_id)
        await registration.remove(keep_data=not args.force)
    except DrayError:
        if must_drain:
            report(f"to keep the node, end its drain: dray node activate {name}")
        raise


async def _close_ports_of_others(
    setup: RemoteSetup, host: Host, node: Node | None, others: list[Node], known: dict[str, str]
) -> None:
    """Remove the rules that admit the host, since a cloud gives its address to someone else."""
    destinations = [known[other.record.name] for other in others if known.get(other.record.name)]
    in_use = [other.info.advertise_address for other in others if other.info]
    address = node.info.advertise_address if node and node.info else ""
    if destinations and in_use and not address:
        lines = await host.session.run(shlex.join(("print_source_address", in_use[0])))
        address = parse_fact_lines(lines).get("source", "")
    rules = [f"{rule.source} {rule.protocol} {rule.ports}" for rule in list_peer_rules([address])]
    if not rules or address in in_use:
        return
    node_ids = {other.record.node_id for other in others}

    async def close(peer: Host) -> None:
        if peer.facts.node_id in node_ids:
            await setup.run(peer, "run_to_end", "remove_rules", *rules)

    if destinations:
        setup.report(host, "connecting to the other nodes, to update their firewalls")
    peers = await setup.inspect(destinations)
    await run_on_each(peers, close)
    for peer in peers:
        for problem in peer.problems:
            setup.report(peer, f"warning: its firewall may still admit {address}: {problem}")
