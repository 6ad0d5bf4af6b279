"""Add certificates, users and encrypted secrets to a cluster that uses an external etcd.

Upgrade dray everywhere first, then run it as root on a host with a scheduler and a node daemon.
Containers keep running. The cluster moves to a managed etcd with this host as its first manager;
the external etcd is no longer used.
"""

from __future__ import annotations

import argparse

from dray.cli.base.arguments import add_format_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import FailedPrecondition

EXAMPLES = {"dray secure": "migrate a cluster from an external etcd to mTLS and managed etcd"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add only `--format`: the host's settings have everything that is needed."""
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Migrate the cluster, and list the nodes that did not follow."""
    import asyncio

    from dray.cli.commands.init import cluster_to_json, save_admin_context
    from dray.host.layout import HostLayout
    from dray.host.membership import read_legacy_node
    from dray.host.setup import ADMIN_USER_NAME, CreatedCluster, HostSetup
    from dray.host.steps import HostOptions
    from dray.host.supervision.services import detect_service_manager

    layout = HostLayout()
    legacy = read_legacy_node(layout)
    if legacy is None:
        raise FailedPrecondition(
            "this host is not a node of a cluster with an external etcd",
            hint="`dray init` creates a cluster that has certificates from the start",
        )
    contexts = context.saved_contexts
    contexts.check_writable()

    async def secure() -> tuple[CreatedCluster, str, str, tuple[str, ...]]:
        setup = HostSetup(layout, detect_service_manager(layout), context.warn)
        options = HostOptions(legacy.name, legacy.advertise_address, legacy.docker_host)
        created = await setup.migrate_to_managed_etcd(legacy, options)
        await asyncio.to_thread(save_admin_context, contexts, created, options.name)
        missing = await setup.wait_for_rejoined_nodes(created)
        tokens = await setup.create_join_tokens(created, is_for_migration=True)
        return created, *tokens, missing

    created, worker, manager, missing = asyncio.run(secure())
    lines = [
        "all connections use certificates now, and secrets are encrypted in etcd",
        f"you are {ADMIN_USER_NAME} here; to add others: dray user add NAME --role admin",
        "the old etcd is no longer used: stop it on all hosts, and remove its data",
    ]
    if missing:
        lines += [
            f"still missing: {', '.join(missing)}. Run on each of them, within a day:",
            f"  dray join {created.address} --token {worker}",
            "or, if it had a scheduler:",
            f"  dray join {created.address} --manager --token {manager}",
        ]
    fields = {**cluster_to_json(created, worker, manager), "missing_nodes": list(missing)}
    context.print_text("\n".join(lines), fields, args.format)
    return ExitCode.TIMED_OUT if missing else ExitCode.CONVERGED
