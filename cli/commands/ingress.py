"""Run proxies on the cluster's nodes that route host names to services.

`dray ingress enable` starts them; the host names are in the Compose files of the services.
"""

from __future__ import annotations

import argparse
import functools
import re
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final

from dray.cli.base.arguments import add_actions, add_format_flag, add_wait_flags
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.workflows.ingress.dns_names import add_dns_action, run_dns_action
from dray.errors import NotFound, UsageError

if TYPE_CHECKING:
    from dray.client import Client


EXAMPLES = {
    "dray ingress enable --email ops@example.com": "serve HTTPS with Let's Encrypt",
    "dray ingress status": "check which host names have a certificate",
    "dray ingress address add 192.0.2.10": "keep this address on a node that serves",
    "dray ingress dns ls": "show the DNS records that dray keeps",
    "dray ingress renew": "retry failed certificate orders now",
    "dray ingress renew shop.example.com": "replace a valid certificate",
    "dray ingress root-cert > ca.pem": "save the CA of internal host names",
    "dray ingress health-port 8404": "give each node a health URL for a load balancer",
    "dray ingress disable": "stop the proxies",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the actions and their arguments."""
    actions = add_actions(parser)
    enable = actions.add_parser(
        "enable",
        help="run proxies on the ports 80 and 443, or change the given settings; `none` clears one",
    )
    enable.add_argument(
        "--nodes",
        nargs="+",
        metavar="NODE",
        help="only on these nodes; `all`, as at first, includes later ones",
    )
    enable.add_argument(
        "--image", help="Caddy 2.6 or later (default: the image in use, or else caddy:2.11.9)"
    )
    enable.add_argument(
        "--email",
        help="contact address of a new ACME account; expiry warnings come from `dray status`, "
        "not by email",
    )
    enable.add_argument(
        "--acme-url",
        metavar="URL",
        help="directory URL of the certificate authority; using it accepts its terms "
        "(at first: that of Let's Encrypt)",
    )
    enable.add_argument(
        "--acme-authority",
        metavar="FILE",
        help="PEM file to check that server's own certificate with",
    )
    enable.add_argument(
        "--acme-eab-key-id",
        metavar="ID",
        help="key id for external account binding (EAB), which some CAs require",
    )
    enable.add_argument(
        "--acme-eab-key-file",
        metavar="FILE",
        help="file with the HMAC key for EAB; -: standard input",
    )
    enable.add_argument(
        "--access-log",
        action=argparse.BooleanOptionalAction,
        help="log every request: `dray logs -p dray-ingress`",
    )
    _add_proxy_flags(enable)
    add_wait_flags(enable)
    add_format_flag(
        actions.add_parser("status", help="list host names, certificates and entry nodes")
    )
    add_dns_action(actions)
    _add_address_action(actions)
    _add_renew_action(actions)
    health = actions.add_parser("health-port", help="give each node a URL for load balancers")
    health.add_argument(
        "port",
        metavar="PORT",
        help="its TCP port, or `off`; the URL fails before a node is drained",
    )
    actions.add_parser("root-cert", help="print the CA certificate of internal host names, as PEM")
    add_wait_flags(
        actions.add_parser("disable", help="stop the proxies; routes and certificates stay")
    )


def _add_proxy_flags(enable: argparse.ArgumentParser) -> None:
    add_list_flag = functools.partial(enable.add_argument, nargs="+", action="extend")
    add_list_flag(
        "--trusted-proxies",
        metavar="CIDR",
        help="take the client's address and scheme from the X-Forwarded- headers of these load "
        "balancers or CDN servers",
    )
    add_list_flag(
        "--proxy-protocol",
        dest="proxy_protocol_from",
        metavar="CIDR",
        help="accept the PROXY protocol from these TCP load balancers",
    )
    add_list_flag(
        "--keep-headers",
        dest="kept_headers",
        metavar="NAME",
        help="pass on these request headers, which Caddy drops for an underscore or a dot in the "
        "name",
    )


def _add_address_action(actions: Any) -> None:
    address = actions.add_parser(
        "address", help="add or remove a floating address, which moves to a node that serves"
    )
    address.add_argument("change", choices=("add", "rm"), help="add it, or remove it")
    address.add_argument(
        "floating_address", metavar="ADDRESS", help="an unused IP address of the nodes' network"
    )


def _add_renew_action(actions: Any) -> None:
    renew = actions.add_parser("renew", help="order certificates now")
    renew.add_argument(
        "hosts",
        nargs="*",
        metavar="HOST",
        help="replace its certificate, even a valid one (default: retry the failed orders)",
    )
    renew.add_argument(
        "--all", action="store_true", help="replace all certificates of public names"
    )
    add_wait_flags(renew)


def run(args: argparse.Namespace, context: Context) -> int:
    """Run the chosen action."""
    return _HANDLERS_BY_ACTION[args.action](args, context)


def _enable_ingress(args: argparse.Namespace, context: Context) -> int:
    import asyncio

    from dray.cli.workflows.ingress.proxy_options import parse_ingress_flags

    return asyncio.run(_deploy_proxies(args, context, parse_ingress_flags(args)))


async def _deploy_proxies(
    args: argparse.Namespace, context: Context, changes: dict[str, object]
) -> ExitCode:
    from dray.cli.base.connection import open_client
    from dray.cli.views.changes import ChangesView
    from dray.cli.workflows.ingress.auto_enable import clear_on_demand_label
    from dray.cli.workflows.ingress.certificate_renewal import warn_of_kept_certificates
    from dray.cli.workflows.ingress.proxy_options import check_caddy_version, choose_default_image
    from dray.cli.workflows.wait.converged import report_changes_and_wait
    from dray.cluster.ingress import FALLBACK_IMAGE, IMAGE, PROXY
    from dray.utils.partial_update import set_fields
    from dray.views import IngressSettings

    async with open_client(context) as client:
        is_enabled = (await client.get_ingress()).is_enabled
        if is_enabled:
            await check_caddy_version(client, set_fields(IngressSettings(), changes))
        elif not args.image:
            changes["image"] = await choose_default_image(client, context.warn)
        if changes.get("needs_node_label"):
            await _label_proxy_nodes(client, frozenset(args.nodes))
        reply = await client.update_ingress(changes)
        if is_enabled and changes:  # most of them leave the proxies' service unchanged
            context.warn("the settings are stored")
        if not args.image and (image := reply.settings.image) not in (IMAGE, FALLBACK_IMAGE):
            context.warn(f"the proxies keep {image}; `--image {IMAGE}` runs the tested version")
        await clear_on_demand_label(client)
        await warn_of_kept_certificates(client, context, reply.settings.acme_url)
        view = ChangesView(PROXY.project, reply.revision, reply.services)
        exit_code = await report_changes_and_wait(client, context, args, view)
        if "image" in changes:  # only a running proxy tells its version
            await check_caddy_version(client, reply.settings)
        return exit_code


async def _label_proxy_nodes(client: Client, names: frozenset[str]) -> None:
    """Label the nodes that are to run a proxy, and no others.

    Raises:
        NotFound: There is no node of that name; nothing was changed.
    """
    from dray.cluster.ingress import NODE_LABEL

    records = [node.record for node in (await client.list_nodes()).nodes]
    if missing := sorted(names - {record.name for record in records}):
        raise NotFound(f"there is no node {missing[0]}", hint="see `dray node ls`")
    for record in records:
        is_labelled = dict(record.labels).get(NODE_LABEL) == "true"
        if record.name in names and not is_labelled:
            await client.update_node(record.name, labels={NODE_LABEL: "true"})
        elif record.name not in names and is_labelled:
            await client.update_node(record.name, labels_removed=[NODE_LABEL])


def _show_status(_args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.base.settings import OutputFormat
    from dray.cli.views.entry_nodes import EntryNodesView
    from dray.cli.views.ingress import IngressView, describe_floating_address

    reply = context.call(lambda client: client.get_ingress())
    has_leader = reply.header.is_observed
    context.print_result(IngressView(reply, context.unix_s()))
    if reply.entry_nodes and context.settings.output_format in (None, OutputFormat.TABLE):
        print(file=context.out)
        context.print_result(EntryNodesView(reply.entry_nodes, reply.health_port))
    for status in reply.floating_addresses if context.is_table else ():
        unknown = f"floating address {status.address}: its node is unknown"
        print(describe_floating_address(status) if has_leader else unknown, file=context.out)
    if reply.entry_nodes and not has_leader:
        context.warn("no leader responds, so the nodes' states are those of its last decision")
    has_own_proxy = bool(reply.entry_nodes) and not reply.routes
    if not (reply.is_enabled or has_own_proxy):
        exception = "" if reply.routes else ", unless a project has its own proxy"
        context.warn(f"ingress is not enabled: run `dray ingress enable`{exception}")
    return ExitCode.CONVERGED


def _change_address(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.workflows.ingress.floating_addresses import add_address, remove_address

    change = add_address if args.change == "add" else remove_address
    return context.call(lambda client: change(client, context, args.floating_address))


def _renew_certificates(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.workflows.ingress.certificate_renewal import renew_certificates

    if args.hosts and args.all:
        raise UsageError("give either host names or --all")
    timeout_s = None if args.detach else args.timeout
    return context.call(
        lambda client: renew_certificates(
            client, context, args.hosts, is_all=args.all, timeout_s=timeout_s
        )
    )


def _set_health_port(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.workflows.ingress.health_port import set_health_port

    if not re.fullmatch(r"off|[1-9][0-9]{0,4}", args.port):
        raise UsageError("give a port number, or `off`")
    port = 0 if args.port == "off" else int(args.port)
    return context.call(lambda client: set_health_port(client, context, port))


def _print_ca(_args: argparse.Namespace, context: Context) -> ExitCode:

    reply = context.call(lambda client: client.get_ingress())
    if not reply.authority:
        raise NotFound(
            "the ingress CA does not exist yet",
            hint="it is created for the first internal host name",
        )
    context.out.write(reply.authority.decode())
    return ExitCode.CONVERGED


def _disable_ingress(args: argparse.Namespace, context: Context) -> int:
    from dray.cli.commands import down
    from dray.cli.workflows.ingress.auto_enable import clear_on_demand_label
    from dray.cluster.ingress import PROXY

    async def cancel_on_demand(client: Client) -> bool:
        return await clear_on_demand_label(client) and not (await client.get_ingress()).is_enabled

    if context.call(cancel_on_demand):
        print("ingress is disabled: `dray up` no longer enables it", file=context.out)
        return ExitCode.CONVERGED
    parser = argparse.ArgumentParser()  # for the defaults of the flags that only `down` has
    down.add_arguments(parser)
    down_args = parser.parse_args(["-p", PROXY.project])
    down_args.detach, down_args.timeout = args.detach, float(args.timeout)
    return down.run(down_args, context)


_HANDLERS_BY_ACTION: Final[Mapping[str, Callable[[argparse.Namespace, Context], int]]] = {
    "enable": _enable_ingress,
    "status": _show_status,
    "dns": run_dns_action,
    "address": _change_address,
    "renew": _renew_certificates,
    "health-port": _set_health_port,
    "root-cert": _print_ca,
    "disable": _disable_ingress,
}
