"""Implements `dray init HOST`: creates a cluster on another host, and logs in to it."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import shlex
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from dray.addresses import parse_host_port
from dray.cli.base.context import Context
from dray.cli.workflows.access.login import open_context_store, redeem_login_token
from dray.cli.workflows.ingress.port_probes import describe_port_remedy
from dray.cli.workflows.remote.setup_steps import (
    Host,
    KnownNodes,
    open_remote_setup,
    raise_problems,
    run_on_each,
)
from dray.cluster.ingress import NODE_LABEL, ON_DEMAND
from dray.cluster.mesh import PUBLIC_ADDRESS_LABEL
from dray.cluster.ports import API_PORT
from dray.contexts.saved_context import SavedContext
from dray.contexts.store import ContextStore
from dray.errors import DrayError, FailedPrecondition, Unavailable, UsageError


async def create_cluster(args: argparse.Namespace, context: Context, flags: Sequence[str]) -> None:
    """Create the cluster, or resume an earlier attempt.

    Args:
        flags: Those for `dray init` on the host.

    Raises:
        DrayError: A check or a step failed; the command can be retried.
    """
    context_name: str | None = getattr(args, "context", None)
    contexts = await asyncio.to_thread(open_context_store, context, context_name)
    async with open_remote_setup(args, context) as setup:
        hosts = await setup.inspect([args.destination])
        (host,) = hosts
        saved = None
        if host.known_facts is not None:
            saved = await asyncio.to_thread(_find_context, contexts, host.facts.cluster_id)
            _check_ownership(host, is_logged_in=saved is not None)
            if saved is None and context_name in await asyncio.to_thread(contexts.list_names):
                host.problems.append(
                    f"the context {context_name} is for another cluster: choose another name, or "
                    f"run `dray context rm {context_name}`"
                )
        await setup.check_installable(hosts)
        raise_problems(hosts, "nothing was changed")
        rules = setup.list_own_rules(host, is_manager=True)
        setup.confirm_firewalls(hosts if rules else (), [str(rule) for rule in rules])

        async def set_up(host: Host) -> None:
            await setup.install(host)
            await setup.open_ports(host, rules)
            if host.facts.is_member:
                ignored = f"; ignoring {shlex.join(flags)}" if flags else ""
                setup.report(host, f"its cluster exists already{ignored}")
            else:
                await setup.run(host, "run_to_end", "init_cluster", *flags)

        await run_on_each(hosts, set_up)
        raise_problems(hosts, "the cluster was not created; fix this, and run the command again")
        if saved is None:
            saved = await _log_in(host, context, contexts, context_name)
        else:
            await asyncio.to_thread(contexts.set_current, saved.name)
            print(f"commands now use this cluster, as the context {saved.name}", file=context.err)
        name = args.name or host.facts.name
        if not host.facts.is_member or host.facts.is_login_pending:
            known = KnownNodes(dict(context.settings.environment), saved.cluster_id)
            await asyncio.to_thread(known.add, {name: setup.get_firewall_destination(host)})
            labels = [f"{NODE_LABEL}={ON_DEMAND}"]
            if address := host.public_address:
                labels.append(f"{PUBLIC_ADDRESS_LABEL}={address}")
            await host.session.run(shlex.join(("dray", "node", "label", name, *labels)))
        await host.session.run("finish_login")
        await run_on_each(hosts, setup.run_doctor)
        raise_problems(hosts, "the cluster exists, and you are logged in")
        await _print_result(host, context, saved, args.format)


def _check_ownership(host: Host, *, is_logged_in: bool) -> None:
    """Refuse a host of a cluster, unless an earlier run of this command has created that."""
    facts = host.facts
    is_own = facts.is_login_pending or (is_logged_in and facts.is_manager)
    if facts.unfinished_command not in ("", "dray init") or (facts.is_member and not is_own):
        host.problems.append(
            "it belongs to a cluster already: to use that cluster, log in with a token from "
            "`dray user add` on one of its managers; to create a new one, run `dray leave` there"
        )


def _find_context(contexts: ContextStore, cluster_id: str) -> SavedContext | None:
    for name in (contexts.current_name(), *contexts.list_names()) if cluster_id else ():
        with contextlib.suppress(UsageError):  # damaged
            if (saved := contexts.read(name)).cluster_id == cluster_id:
                return saved
    return None


async def _create_token(host: Host, *flags: str) -> dict[str, Any]:
    """Return the JSON of `dray token` on the host, where root is logged in as the first admin."""
    lines = await host.session.run(shlex.join(("dray", "token", *flags, "--format", "json")))
    text = "\n".join(lines)
    try:
        token: dict[str, Any] = json.JSONDecoder().raw_decode(text, text.index("{"))[0]
    except ValueError:
        raise FailedPrecondition("`dray token` has printed no token there") from None
    return token


async def _log_in(
    host: Host, context: Context, contexts: ContextStore, name: str | None
) -> SavedContext:
    """Log in at the address that ssh uses, or else at the one that the manager advertises."""
    token = await _create_token(host, "--user", "admin", "--ttl", "1h")
    hostname = host.session.hostname
    failures = []
    quiet = replace(context, out=context.err)
    for text in dict.fromkeys((f"[{hostname}]" if ":" in hostname else hostname, token["address"])):
        try:
            address = parse_host_port(text, API_PORT)
            await asyncio.to_thread(
                redeem_login_token, quiet, contexts, address, token["token"], name
            )
            return await asyncio.to_thread(lambda: contexts.read(contexts.current_name()))
        except DrayError as error:
            failures.append(error.message)
    raise Unavailable(
        f"the cluster is up, but this computer cannot log in: {'; '.join(failures)}",
        hint=f"open TCP port {API_PORT} to it ({describe_port_remedy([API_PORT])}), and run this "
        "command again; behind a jump host, forward the port with "
        f"`ssh -L {API_PORT}:127.0.0.1:{API_PORT}`"
        ", and use `dray login 127.0.0.1` with a token from `sudo dray user add` there",
    )


async def _print_result(
    host: Host, context: Context, saved: SavedContext, format_flag: str | None
) -> None:
    fields: dict[str, object] = {}
    if format_flag not in (None, "table"):
        worker, manager = await _create_token(host), await _create_token(host, "--manager")
        fields = {
            "cluster_id": saved.cluster_id,
            "address": worker["address"],
            "worker_token": worker["token"],
            "manager_token": manager["token"],
        }
    lines = (
        f"the cluster is up, with {host.session.destination} as its first manager",
        "to add nodes: dray node add [--manager] [USER@]HOST…",
    )
    context.print_text("\n".join(lines), fields, format_flag)
