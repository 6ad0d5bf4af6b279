"""Implements `dray cluster allow`: opens or closes the API's port in the managers' firewalls."""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Sequence

from dray.cli.base.connection import open_client
from dray.cli.base.context import Context
from dray.cli.terminal.confirm import require_confirmation
from dray.cli.workflows.remote.core.firewall import is_admitted, list_client_rules
from dray.cli.workflows.remote.setup_steps import (
    Host,
    KnownNodes,
    RemoteSetup,
    open_remote_setup,
    raise_problems,
    run_on_each,
)
from dray.cluster.ports import API_PORT
from dray.errors import DeadlineExceeded, FailedPrecondition, Unavailable


async def allow_clients(args: argparse.Namespace, context: Context) -> None:
    """Change the rules on every manager; this works while the firewalls block this computer.

    Raises:
        DrayError: A manager was not changed; the command can be retried.
    """
    cluster_id, managers = await _fetch_managers(context)
    known = await asyncio.to_thread(KnownNodes(dict(context.settings.environment), cluster_id).read)
    names = known if managers is None else [name for name in managers.values() if name in known]
    destinations = [*args.destinations, *filter(None, (known[name] for name in names))]
    async with open_remote_setup(args, context) as setup:
        hosts = await setup.inspect(list(dict.fromkeys(destinations)))
        for host in hosts:
            if not host.problems and cluster_id not in ("", host.facts.cluster_id):
                host.problems.append("it is not a node of this cluster")
        hosts = [host for host in hosts if host.problems or host.facts.is_manager]
        if args.remove:
            _confirm_lockout(args, context, hosts)
        await run_on_each(hosts, lambda host: _change_rules(setup, host, args))
    raise_problems(hosts, "not all managers were changed")
    changed = {host.facts.node_id for host in hosts}
    missed = [name for node_id, name in (managers or {}).items() if node_id not in changed]
    if missed or not hosts:
        raise FailedPrecondition(
            f"dray knows of no firewall on {', '.join(missed) or 'the managers'}",
            hint="if ufw or firewalld runs there, name each with --on [USER@]HOST; "
            f"in any other firewall, change the rule for TCP {API_PORT} yourself",
        )


async def _fetch_managers(context: Context) -> tuple[str, dict[str, str] | None]:
    """Return the cluster's id, and the managers' names by node id; None if none responds."""
    try:
        async with open_client(context) as client:
            response = await client.list_nodes()
    except Unavailable, DeadlineExceeded:  # the firewalls may block this computer
        context.warn("no manager responds, so only those that this computer knows are changed")
        saved = context.settings.context
        return (saved and saved.cluster_id) or "", None
    records = (node.record for node in response.nodes if node.record.is_manager)
    return response.header.cluster_id or "", {record.node_id: record.name for record in records}


def _confirm_lockout(args: argparse.Namespace, context: Context, hosts: Sequence[Host]) -> None:
    """Ask for confirmation if the removal shuts this computer out.

    Raises:
        UsageError: There is no terminal, and `--yes` was not given.
        FailedPrecondition: The user declined.
    """
    closing = [host for host in hosts if not host.problems and _locks_out(host, args.sources)]
    if not closing:
        return
    context.warn(
        f"warning: this removes dray's last rule that admits this computer "
        f"({closing[0].session.client_address}) on "
        f"{', '.join(host.session.destination for host in closing)}; "
        "`dray cluster allow` admits it again, over ssh"
    )
    require_confirmation(args, context, "Remove it?")


def _locks_out(host: Host, sources: Sequence[str]) -> bool:
    own, before = host.session.client_address, set(host.facts.api_clients)
    after = before - {rule.source for rule in list_client_rules(sources or [own])}
    return bool(host.facts.firewalls) and is_admitted(own, before) and not is_admitted(own, after)


async def _change_rules(setup: RemoteSetup, host: Host, args: argparse.Namespace) -> None:
    rules = list_client_rules(args.sources or [host.session.client_address])
    if not setup.has_firewall(host):
        setup.report(host, "neither ufw nor firewalld is active, so nothing was changed")
    elif not rules:
        raise FailedPrecondition("ssh does not show this computer's address", hint="name it")
    elif not args.remove:
        await setup.open_ports(host, rules)
        setup.report(host, f"opened TCP {API_PORT} to {', '.join(rule.source for rule in rules)}")
    elif unknown := [rule.source for rule in rules if rule.source not in host.facts.api_clients]:
        setup.report(host, f"dray has added no rule for {', '.join(unknown)}")
    if args.remove and (added := [rule for rule in rules if rule.source in host.facts.api_clients]):
        texts = (f"{rule.source} {rule.protocol} {rule.ports}" for rule in added)
        await setup.run(host, "run_to_end", "remove_rules", *texts)
        setup.report(host, f"closed TCP {API_PORT} to {', '.join(rule.source for rule in added)}")
