"""Open a dashboard of the cluster, or have the cluster serve one to your team.

Without an action, it serves the dashboard on 127.0.0.1, with your certificate and role.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from dray.cli.base.arguments import add_actions, add_format_flag, add_wait_flags, parse_duration_s
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import DeployTimedOut, UsageError
from dray.utils.utf8 import NotUtf8, decode_text

if TYPE_CHECKING:
    from dray.client import Client

EXAMPLES = {
    "dray web --port 7480": "serve the dashboard on a fixed port, for an SSH tunnel",
    "dray web enable dray.example.com": "have the cluster serve it over HTTPS",
    "dray web enable dray.example.com --allow 192.0.2.0/24": "serve it only to these addresses",
    "dray web link": "print a link that logs you in there",
    "dray web oidc https://id.example.com --client-id dray": "add single sign-on",
    "dray web map oncall --group sre": "let a group of that provider log in as a user",
    "dray web unmap --group sre": "remove that mapping",
    "dray web status": "list the nodes that serve it, and the sessions",
    "dray web logout bob": "end a user's sessions",
    "dray web disable": "stop serving it",
}

PORT_MAX: Final = 65_535
_POLL_INTERVAL_S: Final = 0.5
_QUIET_S: Final = 5.0  # a shorter wait is not explained
_SECRET_BYTES_MAX: Final = 4_096


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments and actions."""
    parser.add_argument(
        "--port", type=int, default=0, help="the port to listen on (default: any free one)"
    )
    actions = add_actions(parser, required=False)
    enable = actions.add_parser("enable", help="serve it from every node with an ingress proxy")
    enable.add_argument("hostname", metavar="HOSTNAME", help="its name; no service may use it")
    enable.add_argument(
        "--session-ttl",
        type=parse_duration_s,
        metavar="DURATION",
        help="how long a login lasts (default: as before, or 12h)",
    )
    enable.add_argument(
        "--allow",
        action="append",
        metavar="CIDR,…",
        help="admit only these addresses and ranges; `any` admits all (default: as before, or any)",
    )
    add_wait_flags(enable)
    actions.add_parser("disable", help="stop serving it, and end all sessions")
    add_format_flag(actions.add_parser("status", help="list its nodes, mappings and sessions"))
    link = actions.add_parser("link", help="print a link that logs in once")
    link.add_argument(
        "--ttl",
        type=parse_duration_s,
        default=0.0,
        metavar="DURATION",
        help="how long it can be used (default: 15m)",
    )
    add_format_flag(link)
    logout = actions.add_parser("logout", help="end a user's sessions and unused links")
    for action in (link, logout):
        text = "only admins may name another user (default: you)"
        action.add_argument("user", nargs="?", default="", metavar="USER", help=text)
    _add_provider_actions(actions)


def _add_provider_actions(actions: Any) -> None:
    oidc = actions.add_parser("oidc", help="set the OpenID Connect provider for single sign-on")
    oidc.add_argument("issuer", metavar="ISSUER", help="its HTTPS URL; `none` removes it")
    oidc.add_argument("--client-id", default="", metavar="ID", help="the dashboard's client there")
    oidc.add_argument(
        "--client-secret-file",
        metavar="FILE",
        help="file with that client's secret; -: standard input (default: a public client)",
    )
    oidc.add_argument("--issuer-ca", type=Path, metavar="FILE", help="its private CA (PEM)")
    oidc.add_argument(
        "--groups-claim", default="", metavar="NAME", help="claim with groups (default: groups)"
    )
    add = actions.add_parser("map", help="let accounts of the provider log in as a user")
    add.add_argument("user", metavar="USER", help="the user; see `dray user add`")
    remove = actions.add_parser("unmap", help="remove mappings, and end their sessions")
    for action in (add, remove):
        for flag, metavar, text in (
            ("--email", "ADDRESS", "an address that the provider has verified"),
            ("--group", "NAME", "a group at the provider"),
        ):
            action.add_argument(
                flag, action="append", metavar=metavar, help=f"{text}; repeat for more"
            )


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Run the chosen action; without one, serve until Ctrl-C."""
    if args.action and args.port:
        raise UsageError("--port is only for `dray web` without an action")
    _HANDLERS_BY_ACTION[args.action](args, context)
    return ExitCode.CONVERGED


def _serve_locally(args: argparse.Namespace, context: Context) -> None:
    import asyncio
    import socket

    if not 0 <= args.port <= PORT_MAX:
        raise UsageError(f"--port takes 0 to {PORT_MAX}, not {args.port}")
    try:
        listener = socket.create_server(("127.0.0.1", args.port))
    except OSError as error:
        raise UsageError(
            f"cannot listen on port {args.port}: {error.strerror}",
            hint="choose another --port, or omit it",
        ) from error
    from dray.cli.web.serving import serve

    with listener:
        asyncio.run(serve(listener, context))


def _enable(args: argparse.Namespace, context: Context) -> None:
    from dray.cluster.ingress import is_public

    if not (host := args.hostname.lower()):
        raise UsageError("the host name is empty")
    allow = args.allow and [item.strip() for value in args.allow for item in value.split(",")]
    allow = [] if allow == ["any"] else allow
    reply = context.call(
        lambda client: client.update_web(host=host, session_ttl_s=args.session_ttl, allow=allow)
    )
    if reply.allow:
        context.warn(f"only {', '.join(reply.allow)} may reach it; `--allow any` admits all")
    if args.detach:
        context.warn("the dashboard is enabled; `dray web status` shows when it is served")
        return
    names = context.call(lambda client: _wait_until_served(client, context, args.timeout))
    print(f"https://{host} is served by {', '.join(names)}", file=context.out)
    if not is_public(host):
        context.warn("browsers must trust the cluster's own CA: `dray ingress root-cert >ca.pem`")
    context.warn("`dray web link` prints a link that logs you in")


async def _wait_until_served(client: Client, context: Context, timeout_s: float) -> list[str]:
    """Return the nodes that serve the dashboard, once all that are up do."""
    from dray.cli.views.dashboard_status import list_obstacles
    from dray.utils.polling import poll

    obstacles: list[str] = []
    shown: set[str] = set()
    async for elapsed_s in poll(client.clock, _POLL_INTERVAL_S, timeout_s):
        web = await client.get_web()
        obstacles = list_obstacles(web) if web.host else ["it was disabled meanwhile"]
        if not obstacles:
            return [node.name for node in web.nodes if not node.problem]
        if elapsed_s >= _QUIET_S and obstacles[0] not in shown:
            shown.add(obstacles[0])
            context.warn(f"waiting: {obstacles[0]}")
    raise DeployTimedOut(
        f"the dashboard is enabled, but not served everywhere: {'; '.join(obstacles[:3])}",
        hint="the cluster keeps trying; see `dray web status`",
    )


def _disable(_: argparse.Namespace, context: Context) -> None:
    context.call(lambda client: client.update_web(host=""))
    print("the dashboard is disabled, and its sessions have ended", file=context.out)


def _show_status(_: argparse.Namespace, context: Context) -> None:
    from dray.cli.views.dashboard_status import WebView

    context.print_result(WebView(context.call(lambda client: client.get_web())))


def _print_link(args: argparse.Namespace, context: Context) -> None:
    import secrets

    from dray.cli.views.text import format_timestamp
    from dray.cluster.web import format_login_url

    code = secrets.token_hex(16)
    reply = context.call(lambda client: client.create_web_link(code, args.user, ttl_s=args.ttl))
    link, expires = f"{format_login_url(reply.host)}#{code}", format_timestamp(reply.expires_unix_s)
    context.warn(f"this link logs in as {reply.user} once, until {expires}:")
    context.print_text(link, {"url": link, "user": reply.user, "expires": expires}, args.format)


def _log_out(args: argparse.Namespace, context: Context) -> None:
    reply = context.call(lambda client: client.remove_web_sessions(args.user))
    print(f"sessions and links ended: {reply.count}", file=context.out)


def _set_provider(args: argparse.Namespace, context: Context) -> None:
    from dray.cluster.web import format_login_url
    from dray.tls import read_authority
    from dray.views import WebProvider

    if args.issuer == "none":
        context.call(lambda client: client.update_web(provider=WebProvider()))
        print("the provider is removed, and its sessions have ended", file=context.out)
        return
    if not (args.issuer and args.client_id):
        raise UsageError("name the issuer, and the dashboard's client there with --client-id")
    ca = read_authority(args.issuer_ca).ca if args.issuer_ca else b""
    provider = WebProvider(args.issuer, args.client_id, ca, args.groups_claim)
    secret = _read_secret(args.client_secret_file) if args.client_secret_file else ""
    reply = context.call(lambda client: client.update_web(provider=provider, client_secret=secret))
    uri = format_login_url(reply.host or "HOSTNAME")
    print(f"the provider is set; its client needs the redirect URI {uri}", file=context.out)
    context.warn("`dray web map` says who may log in")


def _read_secret(name: str) -> str:
    """No message repeats the file's name: a user may have passed the secret in its place."""
    try:
        with (
            contextlib.nullcontext(sys.stdin.buffer) if name == "-" else Path(name).open("rb")
        ) as file:
            secret = decode_text(file.read(_SECRET_BYTES_MAX)).strip()
    except NotUtf8 as error:
        raise UsageError(f"the file of --client-secret-file: {error}") from None
    except OSError as error:
        raise UsageError(
            f"cannot read the file of --client-secret-file: {error.strerror}"
        ) from None
    if not secret:
        raise UsageError("the file of --client-secret-file is empty")
    return secret


def _change_mappings(args: argparse.Namespace, context: Context) -> None:
    from dray.views import WebMapping

    user = args.user if args.action == "map" else ""
    mappings = [
        *(WebMapping(email=email, user=user) for email in args.email or ()),
        *(WebMapping(group=group, user=user) for group in args.group or ()),
    ]
    if not mappings or (args.action == "map" and not user):
        raise UsageError("name the accounts with --email or --group")
    context.call(lambda client: client.update_web(mappings=mappings))
    for mapping in mappings:
        effect = f"logs in as {user}" if user else "is no longer mapped"
        print(f"{mapping.email or f'group {mapping.group}'} {effect}", file=context.out)


_HANDLERS_BY_ACTION: Final[Mapping[str | None, Callable[[argparse.Namespace, Context], None]]] = {
    None: _serve_locally,
    "enable": _enable,
    "disable": _disable,
    "status": _show_status,
    "link": _print_link,
    "logout": _log_out,
    "oidc": _set_provider,
    "map": _change_mappings,
    "unmap": _change_mappings,
}
