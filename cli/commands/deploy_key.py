"""Create, list and revoke deploy keys, with which CI jobs and other programs log in.

With a key in DRAY_DEPLOY_KEY, commands need no `dray login` and store nothing. A key created with
`--github` or `--gitlab` is no secret: it works only together with the OIDC token of a matching job.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dray.addresses import ADDRESSES_MAX, HostPort, is_loopback, parse_host_port, parse_host_ports
from dray.cli.base.arguments import add_actions, add_format_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cluster.ports import API_PORT
from dray.errors import InvalidRequest, UsageError

if TYPE_CHECKING:
    from dray.views import OidcRule, ResponseHeader


EXAMPLES = {
    "dray deploy-key add ci": "create a secret key that logs in as ci",
    "dray deploy-key add ci --github acme/shop --branch main": "let these jobs log in by OIDC",
    "dray deploy-key ls": "list the keys with their last use",
    "dray deploy-key rm ID": "revoke a key by its id in that list",
}

_RULE_FLAGS: Final = (
    "branch", "tag", "pull_requests", "environment", "event", "claim", "issuer", "issuer_ca",
)  # fmt: skip


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the actions and their arguments."""
    actions = add_actions(parser)
    add = actions.add_parser("add", help="create a key for a user, and print it once")
    add.add_argument("user", metavar="USER", help="user that it logs in as; see `dray user add`")
    add.add_argument("--description", default="", metavar="TEXT", help="what it is for")
    add.add_argument(
        "--address",
        type=_parse_addresses,
        metavar="HOST[,HOST…]",
        help="where jobs reach the managers (default: the addresses of all current managers)",
    )
    _add_rule_flags(add)
    add_format_flag(add)
    add_format_flag(actions.add_parser("ls", help="list the keys, and when each was last used"))
    remove = actions.add_parser("rm", help="revoke keys; running jobs lose access at once")
    remove.add_argument("ids", nargs="+", metavar="ID", help="id, as shown by `dray deploy-key ls`")


def _add_rule_flags(parser: argparse.ArgumentParser) -> None:
    providers = parser.add_mutually_exclusive_group()
    for flag, system in (("--github", "GitHub Actions"), ("--gitlab", "GitLab CI")):
        text = f"require the OIDC token of a {system} job of this repository, such as acme/shop"
        providers.add_argument(flag, metavar="REPOSITORY", help=text)
    for flag, metavar, text in (
        ("--branch", "PATTERN", "allow jobs of this branch, such as main or 'release/*'"),
        ("--tag", "PATTERN", "allow jobs of this tag, such as 'v*'"),
        ("--event", "NAME", "allow only this trigger (default: those that need write access)"),
        ("--claim", "NAME=VALUE", "require this claim, such as repository_id=74"),
    ):
        parser.add_argument(flag, action="append", metavar=metavar, help=f"{text}; repeat for more")
    parser.add_argument(
        "--pull-requests",
        action="store_const",
        const=True,
        help="allow jobs of pull or merge requests, which run unreviewed code",
    )
    parser.add_argument("--environment", metavar="NAME", help="require this CI environment")
    parser.add_argument("--issuer", metavar="URL", help="OIDC issuer of a self-hosted CI system")
    parser.add_argument("--issuer-ca", metavar="PATH", help="private CA of that issuer (PEM)")


def _parse_addresses(text: str) -> tuple[HostPort, ...]:

    try:
        return parse_host_ports(text, API_PORT)
    except InvalidRequest as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Run the chosen action."""
    _HANDLERS_BY_ACTION[args.action](args, context)
    return ExitCode.CONVERGED


def _add_key(args: argparse.Namespace, context: Context) -> None:
    from dray.access.deploy_key import DeployCredential
    from dray.access.token import Token
    from dray.cli.views.deploy_keys import describe_next_step, key_to_json
    from dray.cli.workflows.access.tokens import pin_ca, read_ca_public_key

    rule = _build_rule(args)
    token = Token.new(read_ca_public_key(context))
    certificate = token.derive_ca(context.unix_s()).pem
    reply = context.call(
        lambda client: client.create_deploy_key(
            certificate, args.user, description=args.description, oidc=rule
        )
    )
    assert reply.key is not None
    hosts = args.address or _choose_addresses(context, reply.header)
    credential = DeployCredential(pin_ca(token, reply.authority), hosts, rule is not None)
    addresses = [str(host) for host in hosts]
    context.warn(describe_next_step(reply.key, addresses))
    fields = {"key": credential.text, "addresses": addresses, **key_to_json(reply.key)}
    context.print_text(credential.text, fields, args.format)


def _choose_addresses(context: Context, header: ResponseHeader) -> tuple[HostPort, ...]:
    """Return the address that this user has typed, those of all managers, and the user's others."""
    first, *others = context.settings.hosts
    managers = map(parse_host_port, (*header.public_addresses, *header.scheduler_addresses))
    hosts = tuple(dict.fromkeys((first, *managers, *others)))
    return (tuple(host for host in hosts if not is_loopback(host.host)) or hosts)[:ADDRESSES_MAX]


def _build_rule(args: argparse.Namespace) -> OidcRule | None:

    from dray.tls import read_authority
    from dray.views import OidcProvider, OidcRule

    for name in ("github", "gitlab", *_RULE_FLAGS):
        flag, value = f"--{name.replace('_', '-')}", getattr(args, name)
        if value == "":  # an unset shell variable must not drop a restriction
            raise UsageError(f"{flag} is empty")
        if value is not None and not (args.github or args.gitlab):
            raise UsageError(f"{flag} needs --github or --gitlab")
    if not (args.github or args.gitlab):
        return None
    environment = [f"environment={args.environment}"] if args.environment else []
    return OidcRule(
        OidcProvider.GITHUB if args.github else OidcProvider.GITLAB,
        args.github or args.gitlab,
        refs=(
            *(f"refs/heads/{branch}" for branch in args.branch or ()),
            *(f"refs/tags/{tag}" for tag in args.tag or ()),
        ),
        allows_pull_requests=bool(args.pull_requests),
        events=tuple(args.event or ()),
        claims=(*environment, *(args.claim or ())),
        issuer=args.issuer or "",
        issuer_ca=read_authority(Path(args.issuer_ca)).ca if args.issuer_ca else b"",
    )


def _list_keys(_args: argparse.Namespace, context: Context) -> None:
    from dray.cli.views.deploy_keys import DeployKeysView

    reply = context.call(lambda client: client.list_deploy_keys())
    context.print_result(DeployKeysView(reply.keys, context.unix_s()))


def _revoke_keys(args: argparse.Namespace, context: Context) -> None:

    from dray.client import Client

    for key_id in args.ids:
        context.call(partial(Client.remove_deploy_key, key_id=key_id))
        print(f"deploy key {key_id}: revoked", file=context.out)


_HANDLERS_BY_ACTION: Final[Mapping[str, Callable[[argparse.Namespace, Context], None]]] = {
    "add": _add_key,
    "ls": _list_keys,
    "rm": _revoke_keys,
}
