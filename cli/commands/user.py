"""Add, change and remove users of the cluster: people, CI jobs and other programs.

`dray user add` prints the command with which the new user logs in.
"""

from __future__ import annotations

import argparse
import dataclasses
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Final

from dray.cli.base.arguments import add_actions, add_format_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import AlreadyExists, InvalidRequest, NotFound, RevisionConflict, UsageError

if TYPE_CHECKING:
    from dray.cli.workflows.access.tokens import CreatedToken
    from dray.client import Client
    from dray.model import ContainerLimits
    from dray.views import Quota, User


EXAMPLES = {
    "dray user add eve --role deployer --project 'shop*'": "let eve deploy matching projects",
    "dray user set eve --cpus 8 --memory 16g": "give eve a quota",
    "dray user set ann --max-limit memory=4g": "cap each container of the tenant ann",
    "dray user ls": "list users with their roles and quotas",
    "dray user rm eve": "revoke eve's access",
}

_ROLES: Final = ("admin", "operator", "deployer", "tenant", "viewer")
_NO_LIMIT_WORD: Final = "any"
_NO_LIMIT: Final = -1  # the parsed value of that word


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the actions and their arguments."""
    actions = add_actions(parser)
    add = actions.add_parser("add", help="add a user, and print the command to log in with, once")
    change = actions.add_parser("set", help="change what a user may do, at once")
    for action in (add, change):
        action.add_argument("name", metavar="NAME")
        action.add_argument(
            "--role",
            choices=_ROLES,
            required=action is add,
            help="admin: everything; operator: manage nodes, and view projects; deployer: "
            "change the projects that match; tenant: see and change only those, without access "
            "to the nodes; viewer: read-only",
        )
        action.add_argument(
            "--project",
            dest="projects",
            action="append",
            metavar="PATTERN",
            help="project of a deployer or tenant, for example shop or 'shop*'; repeat for more",
        )
        action.add_argument(
            "--cpus",
            type=_parse_cpu_quota,
            metavar="N",
            help=(
                "quota: CPUs that their projects can reserve together, for example 8 or 0.5; "
                f"{_NO_LIMIT_WORD}: no limit"
            ),
        )
        action.add_argument(
            "--memory",
            type=_parse_memory_quota,
            metavar="SIZE",
            help="quota: memory, for example 16g",
        )
        action.add_argument(
            "--replicas",
            type=_parse_replica_quota,
            metavar="N",
            help="quota: replicas, whatever they reserve",
        )
        action.add_argument(
            "--allow",
            action="append",
            metavar="ITEM",
            help="let a tenant use one thing that reaches the node, for example "
            "cap_add=NET_ADMIN, host_path=/srv/media:ro or device=/dev/dri; repeat for more",
        )
        _add_limit_flags(action)
    change.add_argument(
        "--disallow",
        action="append",
        metavar="ITEM",
        help="withdraw an item of --allow; running containers are not stopped",
    )
    add_format_flag(add)
    add_format_flag(actions.add_parser("ls", help="list the users; only admins see others"))
    remove = actions.add_parser("rm", help="remove users; they lose access at once")
    remove.add_argument("names", nargs="+", metavar="NAME")


def _add_limit_flags(parser: argparse.ArgumentParser) -> None:
    for flag, text in (
        (
            "--default-limit",
            "limit for a tenant's containers that set none: cpus=1, memory=512m or pids=1000; "
            f"repeat for more; NAME={_NO_LIMIT_WORD} removes it",
        ),
        ("--max-limit", "highest limit that a tenant can set for a container, in the same form"),
    ):
        parser.add_argument(
            flag, type=_parse_limit, action="append", metavar="NAME=AMOUNT", help=text
        )


def _parse_limit(text: str) -> tuple[str, int | None]:
    """Return a field of `ContainerLimits` and its amount; None removes the limit."""
    match text.partition("="):
        case ("cpus", "=", value):
            field, amount = "cpu_millis", _parse_cpu_quota(value)
        case ("memory", "=", value):
            field, amount = "memory_bytes", _parse_memory_quota(value)
        case ("pids", "=", value):
            field, amount = "pids", _parse_count(value, "processes")
        case _:
            raise argparse.ArgumentTypeError(f"{text[:40]!r} is not cpus=N, memory=SIZE or pids=N")
    return field, None if amount == _NO_LIMIT else amount


def _parse_cpu_quota(text: str) -> int:
    from dray.units import parse_cpus

    return _parse_quota_amount(text, parse_cpus)


def _parse_memory_quota(text: str) -> int:
    from dray.units import parse_bytes

    return _parse_quota_amount(text, parse_bytes)


def _parse_replica_quota(text: str) -> int:
    return _parse_count(text, "replicas")


def _parse_count(text: str, noun: str) -> int:
    if text != _NO_LIMIT_WORD and not (text.isascii() and text.isdecimal() and len(text) <= 9):
        raise argparse.ArgumentTypeError(f"{text[:40]!r} is not a number of {noun}")
    return _parse_quota_amount(text, int)


def _parse_quota_amount(text: str, parse: Callable[[str], int]) -> int:
    """Return an amount; `_NO_LIMIT` for "any", which removes the limit."""
    try:
        return _NO_LIMIT if text == _NO_LIMIT_WORD else parse(text)
    except InvalidRequest as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Run the chosen action."""
    return _HANDLERS_BY_ACTION[args.action](args, context)


def _add_user(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.views.access import describe_permissions
    from dray.cli.views.text import format_age
    from dray.cli.workflows.access.tokens import create_token, read_ca_public_key
    from dray.client import Write
    from dray.views import Role, TokenKind, User

    ca_key = read_ca_public_key(context)
    role, projects = Role[args.role.upper()], tuple(args.projects or ())
    user = User(
        args.name,
        role,
        projects,
        quota=_updated_quota(args, None),
        allowed=_merge_allowances((), args.allow, None),
        default_limits=_merge_limits(None, args.default_limit),
        max_limits=_merge_limits(None, args.max_limit),
    )

    async def add(client: Client) -> tuple[CreatedToken, User]:
        try:
            stored = (await client.set_user(user, Write(if_revision=0))).user or user
        except RevisionConflict as error:
            raise AlreadyExists(
                f"the user {user.name} already exists",
                hint=f"`dray user set {user.name}` changes what they may do, "
                f"`dray token --user {user.name}` lets them log in again",
            ) from error
        hosts = context.settings.hosts
        created = await create_token(client, ca_key, TokenKind.USER, user=user.name, hosts=hosts)
        return created, stored

    created, stored = context.call(add)
    validity = format_age(created.token.created_unix_s, created.token.expires_unix_s)
    permissions = describe_permissions(stored)
    context.warn(f"{user.name} may {permissions}. To log in, once, within {validity}:")
    context.print_text(created.command, created.to_json(), args.format)
    return ExitCode.CONVERGED


def _update_user(args: argparse.Namespace, context: Context) -> ExitCode:

    from dray.views import Role

    flags = (args.role, args.projects, args.allow, args.disallow, _updated_quota(args, None))
    if all(value is None for value in (*flags, args.default_limit, args.max_limit)):
        raise UsageError(
            "nothing to change",
            hint="--role, --project, --allow, --disallow, --cpus, --memory, --replicas, "
            "--default-limit or --max-limit",
        )

    async def change(client: Client) -> User:
        users = (await client.list_users()).users
        current = next((user for user in users if user.name == args.name), None)
        if current is None:
            raise NotFound(
                f"there is no user {args.name}",
                hint=f"`dray user add {args.name} --role ROLE` adds them",
            )
        role = Role[args.role.upper()] if args.role else current.role
        kept = current.projects if role.is_project_scoped else ()
        projects = kept if args.projects is None else tuple(args.projects)
        quota = _updated_quota(args, current.quota if role.keeps_quota_of(current.role) else None)
        allowed = _merge_allowances(
            current.allowed if role is current.role else (), args.allow, args.disallow
        )
        wanted = dataclasses.replace(
            current,
            role=role,
            projects=projects,
            quota=quota,
            allowed=allowed,
            default_limits=_merge_limits(current.default_limits, args.default_limit),
            max_limits=_merge_limits(current.max_limits, args.max_limit),
        )
        return (await client.set_user(wanted)).user or wanted

    user = context.call(change)
    print(_describe_user(user), file=context.out)
    _warn_if_still_allowed(user, args.disallow or [], context)
    if args.default_limit or args.max_limit:
        context.warn("a deployed service keeps its limits until it is changed or restarted")
    return ExitCode.CONVERGED


def _warn_if_still_allowed(user: User, withdrawn: list[str], context: Context) -> None:
    from dray.access.allowances import is_allowed, normalize_item

    for item in withdrawn:
        for wider in user.allowed:
            if is_allowed(normalize_item(item), [wider]):
                context.warn(
                    f"warning: {user.name} can still use {item}, because {wider} is allowed"
                )


def _merge_allowances(
    current: tuple[str, ...], added: list[str] | None, removed: list[str] | None
) -> tuple[str, ...]:
    """Return the new allowances; a misspelled withdrawal must not look like a success."""
    from dray.access.allowances import normalize_item

    for item in removed or ():
        if normalize_item(item) not in map(normalize_item, current):
            raise InvalidRequest(
                f"{item} is not among the user's allowed items",
                hint=f"they are: {', '.join(current) or 'none'}",
            )
    withdrawn = set(map(normalize_item, removed or ()))
    items = sorted({*current, *(added or ())})
    return tuple(item for item in items if normalize_item(item) not in withdrawn)


def _merge_limits(
    current: ContainerLimits | None, changes: list[tuple[str, int | None]] | None
) -> ContainerLimits | None:
    """Return the limits to send; None leaves a tenant's as they are."""
    from dray.model import ContainerLimits

    return dataclasses.replace(current or ContainerLimits(), **dict(changes)) if changes else None


def _describe_user(user: User) -> str:
    from dray.cli.views.access import describe_permissions

    return f"user {user.name}: may {describe_permissions(user)}"


def _updated_quota(args: argparse.Namespace, current: Quota | None) -> Quota | None:
    """Return a quota updated from the command line; None if neither sets a limit."""
    from dray.views import Quota

    flags = {
        "cpu_millis": args.cpus,
        "memory_bytes": args.memory,
        "replicas": args.replicas,
    }
    changes = {
        name: None if amount == _NO_LIMIT else amount
        for name, amount in flags.items()
        if amount is not None
    }
    return dataclasses.replace(current or Quota(), **changes) if changes else current


def _list_users(_args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.views.access import UsersView

    reply = context.call(lambda client: client.list_users())
    context.print_result(UsersView(reply.users, context.unix_s()))
    return ExitCode.CONVERGED


def _remove_users(args: argparse.Namespace, context: Context) -> ExitCode:

    from dray.client import Client

    for name in args.names:
        context.call(partial(Client.remove_user, user=name))
        print(f"user {name}: removed", file=context.out)
    return ExitCode.CONVERGED


_HANDLERS_BY_ACTION: Final[Mapping[str, Callable[[argparse.Namespace, Context], ExitCode]]] = {
    "add": _add_user,
    "set": _update_user,
    "ls": _list_users,
    "rm": _remove_users,
}
