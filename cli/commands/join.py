"""Add this host to a cluster as a node.

An admin creates the token with `dray token`, or with `dray token --manager` for a node that also
runs a scheduler and an etcd member. A node that is already in the cluster gets a new certificate;
its containers keep running.
"""

from __future__ import annotations

import argparse
from dataclasses import replace
from typing import TYPE_CHECKING

from dray.addresses import parse_host_ports
from dray.cli.base.arguments import parse_duration_s
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.workflows.nodes.flags import DEFAULT_DOCKER_HOST, add_host_flags, add_nat_flag
from dray.cluster.ports import API_PORT
from dray.errors import InvalidRequest, UsageError

if TYPE_CHECKING:
    from dray.host.membership import LegacyNode
    from dray.host.setup import HostSetup
    from dray.host.steps import HostOptions


EXAMPLES = {
    "dray join 192.0.2.1 --token - < token.txt": "join as a worker, as root",
    "dray join 192.0.2.1 --manager": "join as a manager; prompts for the token",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "address",
        metavar="HOST[:PORT][,…]",
        help="any manager of the cluster; of several, the first that responds",
    )
    parser.add_argument(
        "--token",
        metavar="TOKEN",
        help="the token; - reads it from standard input (default: $DRAY_TOKEN, or you are asked)",
    )
    parser.add_argument(
        "--manager",
        action="store_true",
        help="also run a scheduler and etcd here; needs a token of `dray token --manager`",
    )
    parser.add_argument(
        "--wait",
        type=parse_duration_s,
        default=0.0,
        metavar="DURATION",
        help="how long to keep trying until the manager accepts the token (default: not at all)",
    )
    add_nat_flag(parser)
    add_host_flags(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Join the cluster, and print this node's role."""
    import asyncio

    from dray.cli.workflows.access.secret_input import read_token
    from dray.client.joining import choose_scheduler, wait_for_scheduler
    from dray.host.clone_guard import refuse_if_clone
    from dray.host.layout import HostLayout
    from dray.host.membership import read_legacy_node
    from dray.host.setup import JoinedNode

    if args.behind_nat and args.advertise:
        raise UsageError("a node behind NAT advertises no address of its own: omit --advertise")
    try:
        addresses = parse_host_ports(args.address, API_PORT)
    except InvalidRequest as error:
        raise UsageError(error.message, hint=error.hint) from error
    token = read_token(args.token, dict(context.settings.environment))

    async def join() -> JoinedNode:
        await refuse_if_clone(HostLayout())
        address = await choose_scheduler(addresses, token)
        if args.wait:
            await wait_for_scheduler(address, token, args.wait)
        legacy = read_legacy_node(HostLayout())
        setup, options = prepare_host_setup(args, context, legacy)
        options = replace(options, is_behind_nat=args.behind_nat)
        return await setup.join_cluster(
            address, token, options, is_manager=args.manager, former=legacy
        )

    joined = asyncio.run(join())
    if joined.is_certificate_renewal:
        if args.advertise or args.behind_nat:
            context.warn("warning: its address has not changed; `dray readdress` changes it")
        print(f"{joined.name} has a new certificate", file=context.out)
        return ExitCode.CONVERGED
    role = "manager" if joined.is_manager else "worker"
    print(f"{joined.name} has joined the cluster as a {role}", file=context.out)
    return ExitCode.CONVERGED


def prepare_host_setup(
    args: argparse.Namespace, context: Context, former: LegacyNode | None = None
) -> tuple[HostSetup, HostOptions]:
    """Return the host's setup, and the host options from the command line.

    Options that are not given keep their values, if the host is or was in a cluster.
    """
    import platform

    from dray.cli.workflows.dev.cluster import node_name_from_hostname
    from dray.host.layout import HostLayout
    from dray.host.membership import read_cluster_membership
    from dray.host.setup import HostSetup
    from dray.host.steps import HostOptions
    from dray.host.supervision.services import detect_service_manager

    layout = HostLayout()
    setup = HostSetup(layout, detect_service_manager(layout), context.warn)
    if former is not None:
        if args.name not in ("", former.name):
            context.warn(f"warning: this node's name in the cluster stays {former.name}")
        address = args.advertise or former.advertise_address
        return setup, HostOptions(former.name, address, args.docker_host or former.docker_host)
    member = read_cluster_membership(layout)
    name = args.name or member.name or node_name_from_hostname(platform.node())
    docker_host = args.docker_host or member.docker_host or DEFAULT_DOCKER_HOST
    return setup, HostOptions(name, args.advertise or member.address, docker_host)
