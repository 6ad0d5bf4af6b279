"""Create a cluster on a host that ssh reaches, or on this one.

It starts etcd, a scheduler and a node daemon, with certificates from a new CA. With a HOST it first
installs Docker and dray there, and afterwards logs you in; `dray node add` adds more nodes. With
`--etcd` it only creates the cluster in an external etcd, and you start the daemons yourself.
"""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from dray.addresses import HostPort
from dray.cli.base.arguments import add_format_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.commands.join import prepare_host_setup
from dray.cli.workflows.nodes.flags import add_host_flags
from dray.cli.workflows.remote.flags import add_ssh_flags
from dray.cluster.ports import API_PORT
from dray.contexts.store import ContextStore
from dray.errors import AlreadyExists, UsageError

if TYPE_CHECKING:
    from dray.host.setup import CreatedCluster
    from dray.host.steps import HostOptions


EXAMPLES = {
    "dray init root@192.0.2.1": "create a cluster on that host over ssh, and log in",
    "dray init --advertise 192.0.2.1": "create a cluster on this host, as root",
    "dray init --no-encryption": "create one whose containers exchange plain text",
}

ETCD_PASSWORD_VARIABLE = "DRAY_SCHEDULER_ETCD_PASSWORD"  # noqa: S105  (a name; the scheduler's own)

# Flags that apply only to an external etcd.
_EXTERNAL_ETCD_FLAGS = ("etcd_cert", "etcd_key", "etcd_ca", "etcd_user", "restored")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "destination",
        nargs="?",
        metavar="[USER@]HOST",
        help="where ssh logs in, as root or to sudo (default: this host, without ssh)",
    )
    add_ssh_flags(parser)
    parser.add_argument(
        "--etcd",
        metavar="URL[,URL…]",
        help="client URLs of all members of an external etcd; dray then starts no daemons",
    )
    add_host_flags(parser)
    parser.add_argument(
        "--range",
        dest="range_cidr",
        metavar="CIDR",
        help="address range of containers; nothing else in your network may use it "
        "(default: 10.192.0.0/11, or a free range if this host's network uses that)",
    )
    parser.add_argument(
        "--vip-range",
        dest="vip_range_cidr",
        metavar="CIDR",
        help="address range of services (default: 10.224.0.0/16, or a free range)",
    )
    parser.add_argument(
        "--node-prefix",
        dest="node_prefix_length",
        metavar="BITS",
        type=int,
        help="prefix length of one node's share of the range (default: 23, for 508 containers)",
    )
    parser.add_argument(
        "--encryption",
        action="store_const",
        const=True,
        help="encrypt the traffic between nodes, and fail if this host cannot (default: encrypt "
        "if it can, and warn otherwise; with --etcd, do not encrypt)",
    )
    parser.add_argument(
        "--no-encryption",
        dest="encryption",
        action="store_const",
        const=False,
        help="send the traffic between containers on different nodes as plain text",
    )
    parser.add_argument(
        "--restored",
        action="store_true",
        help="etcd was restored from a backup: raise the cluster's generation instead of making "
        "one",
    )
    parser.add_argument(
        "--if-absent", action="store_true", help="succeed if the cluster already exists"
    )
    for name, text in (("cert", "client certificate"), ("key", "its key"), ("ca", "etcd's CA")):
        parser.add_argument(f"--etcd-{name}", metavar="PATH", help=f"with --etcd: {text} (PEM)")
    parser.add_argument(
        "--etcd-user",
        metavar="USER",
        default="",
        help=f"user of etcd; its password is in ${ETCD_PASSWORD_VARIABLE}",
    )
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Create the cluster and print it."""
    if args.destination is None and (args.bundle or args.yes or args.no_firewall):
        raise UsageError("--bundle, --yes and --no-firewall: only with a HOST")
    if args.etcd is None:
        _refuse_external_etcd_flags(args, context)
        if args.destination is None:
            return _bootstrap_host(args, context)
        return _bootstrap_remote_host(args, context)
    if args.destination is not None:
        raise UsageError("--etcd sets up no host: omit it, or HOST")
    if args.advertise or args.name:
        raise UsageError("--advertise and --name require a managed etcd: omit --etcd")
    return _init_external_etcd(args, context)


def _refuse_external_etcd_flags(args: argparse.Namespace, context: Context) -> None:
    used = {f"--{name.replace('_', '-')}" for name in _EXTERNAL_ETCD_FLAGS if getattr(args, name)}
    if context.settings.insecure:
        used.add("--insecure")
    if used:
        raise UsageError(f"{', '.join(sorted(used))}: only with --etcd")


def _bootstrap_remote_host(args: argparse.Namespace, context: Context) -> ExitCode:
    """Run this command on another host, with the same flags."""
    import asyncio

    from dray.cli.workflows.remote.create_cluster import create_cluster

    values = {
        "--advertise": args.advertise,
        "--name": args.name,
        "--docker-host": args.docker_host,
        "--range": args.range_cidr,
        "--vip-range": args.vip_range_cidr,
        "--node-prefix": args.node_prefix_length,
    }
    flags = [f"{flag}={value}" for flag, value in values.items() if value not in (None, "")]
    if args.encryption is not None:
        flags.append("--encryption" if args.encryption else "--no-encryption")
    asyncio.run(create_cluster(args, context, flags))
    return ExitCode.CONVERGED


def _bootstrap_host(args: argparse.Namespace, context: Context) -> ExitCode:
    """Bootstrap a cluster on this host, and print how others join."""
    import asyncio

    contexts = context.saved_contexts
    contexts.check_writable()
    ranges = (args.range_cidr, args.vip_range_cidr, args.node_prefix_length)

    async def make() -> tuple[HostOptions, CreatedCluster, str, str]:
        setup, options = prepare_host_setup(args, context)
        created = await setup.init_cluster(options, ranges, encryption=args.encryption)
        await asyncio.to_thread(save_admin_context, contexts, created, options.name)
        return options, created, *await setup.create_join_tokens(created)

    options, created, worker, manager = asyncio.run(make())
    lines = (
        f'the cluster "{options.name}" is up, with this host as its first manager',
        "to add another node, within a day, run there (`dray token` creates more tokens):",
        f"  dray join {created.address} --token {worker}",
        "to add another manager:",
        f"  dray join {created.address} --manager --token {manager}",
    )
    context.print_text("\n".join(lines), cluster_to_json(created, worker, manager), args.format)
    return ExitCode.CONVERGED


def cluster_to_json(created: CreatedCluster, worker: str, manager: str) -> dict[str, object]:
    """Return a new cluster with its join tokens; the names are stable across versions."""
    return {
        "cluster_id": created.cluster_id,
        "address": created.address,
        "worker_token": worker,
        "manager_token": manager,
    }


def save_admin_context(contexts: ContextStore, made: CreatedCluster, name: str) -> None:
    """Save a context for the cluster's first admin on this host."""
    from dray.cli.workflows.access.saved_context import save_login_context
    from dray.host.setup import ADMIN_USER_NAME
    from dray.views import Role, User

    save_login_context(
        contexts,
        [HostPort(made.address, API_PORT)],
        made.admin_tls,
        user=ADMIN_USER_NAME,
        known=User(ADMIN_USER_NAME, Role.ADMIN),
        cluster_id=made.cluster_id,
        name=name,
    )


def _init_external_etcd(args: argparse.Namespace, context: Context) -> ExitCode:
    """Create a cluster in an external etcd."""
    from dray.cli.views.init_and_version import CreatedClusterView
    from dray.scheduler.setup.init import run_init

    if args.restored and args.encryption is not None:
        raise UsageError(
            "a restored cluster keeps its encryption",
            hint="`dray cluster network encrypt` changes it",
        )
    settings = context.settings
    try:
        created = run_init(
            urls=args.etcd,
            files=(args.etcd_cert, args.etcd_key, args.etcd_ca),
            login=(args.etcd_user, dict(settings.environment).get(ETCD_PASSWORD_VARIABLE, "")),
            insecure=settings.insecure,
            ranges=(args.range_cidr, args.vip_range_cidr, args.node_prefix_length),
            is_restored=args.restored,
            is_encrypted=args.encryption,  # off by default: the nodes may be unable to
        )
    except AlreadyExists as error:
        if not args.if_absent:
            raise
        context.warn(error.message)
        if args.encryption is not None:
            context.warn(
                "warning: its encryption is unchanged; `dray cluster network status` shows it"
            )
        return ExitCode.CONVERGED
    if args.encryption is None and not args.restored:
        context.warn(
            "warning: traffic between containers on different nodes is not encrypted; once the "
            "nodes run, switch encryption on: dray cluster network encrypt"
        )
    view = CreatedClusterView(
        created.cluster_id,
        created.generation,
        created.range_cidr,
        created.vip_range_cidr,
        created.node_prefix_length,
    )
    context.print_result(view)
    return ExitCode.CONVERGED
