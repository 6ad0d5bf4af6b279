"""Set and list secrets, or rotate the key that encrypts them in etcd.

A value that is set stays in the cluster: `dray up` keeps it wherever the secret's file or variable
is absent, or still has an earlier value. It outlives `dray down`, until `dray secrets rm`
removes it. No command prints it.

To rotate the key, run `dray secrets rotate`. When `dray secrets show` reports that nothing needs
the old key, run `dray secrets rotate --finish`.
"""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Final

from dray.cli.base.arguments import add_actions, add_format_flag, add_wait_flags
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import add_project_flags, project_from_flags, resolve_project
from dray.errors import NotFound, Unimplemented

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import GetProjectResponse, StoredSecret


EXAMPLES = {
    "dray secrets set shop/db_password": "type a new value, and update the services that use it",
    "dray secrets set shop/tls_key --from-file key.pem": "take the value from a file",
    "dray secrets rm shop/old_key": "remove a secret that no service uses",
    "dray secrets ls -p shop": "see which services use each secret, and its age",
    "dray secrets show": "check the progress of a rotation",
    "dray secrets rotate": "re-encrypt all secrets with a new key",
    "dray secrets rotate --finish": "delete the old key",
}

CONCURRENT_REQUESTS_MAX: Final = 8


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the actions and their arguments."""
    actions = add_actions(parser)
    setting = actions.add_parser(
        "set", help="store a secret's value, from a prompt or standard input, and deploy it"
    )
    setting.add_argument("secret", metavar="[PROJECT/]SECRET", help="its key under `secrets:`")
    setting.add_argument("--from-file", metavar="PATH", help="read the value from a file, as it is")
    add_project_flags(setting)
    add_wait_flags(setting)
    add_format_flag(setting)
    removal = actions.add_parser("rm", help="remove a secret that no service uses")
    removal.add_argument("secret", metavar="[PROJECT/]SECRET", help="its key under `secrets:`")
    add_project_flags(removal)
    listing = actions.add_parser(
        "ls", help="list secrets, their ages and the services that use them; never their values"
    )
    add_project_flags(listing, default="all projects")
    add_format_flag(listing)
    add_format_flag(
        actions.add_parser("show", help="list the keys, and the progress of a replacement")
    )
    rotate = actions.add_parser("rotate", help="create a new key, and encrypt all secrets with it")
    rotate.add_argument(
        "--finish",
        action="store_true",
        help="remove the older keys; refused while one is needed or a manager is off",
    )


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Run the chosen action."""
    return _HANDLERS_BY_ACTION[args.action](args, context)


def _set_secret(args: argparse.Namespace, context: Context) -> ExitCode:
    import asyncio

    from dray.cli.base.connection import open_client
    from dray.cli.views.changes import ChangesView
    from dray.cli.workflows.access.secret_input import read_secret_value
    from dray.cli.workflows.wait.converged import report_changes_and_wait

    project, key = _parse_secret(args, context)
    content = read_secret_value(args.from_file)

    async def set_and_wait() -> ExitCode:
        async with open_client(context) as client:
            reply = await client.set_secret(project, key, content)
            remark = "" if reply.services else await _describe_unused(client, project, key)
            context.warn(f"{project}/{key} is stored{remark}")
            if not reply.services and context.is_table:
                return ExitCode.CONVERGED
            view = ChangesView(project, reply.revision, reply.services)
            return await report_changes_and_wait(client, context, args, view)

    return asyncio.run(set_and_wait())


async def _describe_unused(client: Client, project: str, key: str) -> str:
    """Return a remark if no service uses a secret: its name or project may be mistyped."""
    from dray.compose.stored_secrets import list_used_secrets

    spec = (await client.get_project(project, with_environment=False)).spec
    if spec is None or not spec.services:
        return f", but {project} has no services yet"
    used = sorted(list_used_secrets(spec.services))
    if key in used:
        return ""
    return f", but no service uses it; those of {project} use {', '.join(used) or 'no secret'}"


def _remove_secret(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.model import ProjectSpec

    project, key = _parse_secret(args, context)

    async def remove(client: Client) -> None:
        if await _is_deployed_secret(client, project, key):
            removed = [f"secrets.{key}"]
            await client.apply_project(ProjectSpec(project), is_partial=True, removed=removed)
            return
        try:
            await client.remove_kept_secret(project, key)
        except Unimplemented:  # a scheduler of wire version 20 keeps none
            text = f"project {project} has no secret {key}"
            raise NotFound(text, hint="see `dray secrets ls`") from None

    context.call(remove)
    context.warn(f"{project}/{key} is removed")
    return ExitCode.CONVERGED


async def _is_deployed_secret(client: Client, project: str, key: str) -> bool:
    try:
        reply = await client.get_project(project, with_environment=False)
    except NotFound:
        return False
    if reply.spec is None or (reply.project and reply.project.is_removing):
        return False
    return any(secret.key == key for secret in reply.spec.secrets)


def _parse_secret(args: argparse.Namespace, context: Context) -> tuple[str, str]:
    project, _, key = args.secret.rpartition("/")
    return project or resolve_project(args, context), key


def _list_secrets(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.views.secrets import SecretsView, list_secrets

    project = project_from_flags(args, context)
    projects, kept = context.call(lambda client: _fetch_secrets(client, project))
    context.print_result(SecretsView(list_secrets(projects, kept), context.unix_s()))
    return ExitCode.CONVERGED


async def _fetch_secrets(
    client: Client, project: str
) -> tuple[list[GetProjectResponse], list[StoredSecret]]:
    """Return the deployed projects, and the secrets that are kept outside them."""
    kept: list[StoredSecret] = []
    with contextlib.suppress(Unimplemented):  # a scheduler of wire version 20 keeps none
        kept = [secret for secret in (await client.list_secrets(project)).secrets if secret.is_kept]
    try:
        return await _fetch_projects(client, project), kept
    except NotFound:
        if not kept:
            raise
        return [], kept


async def _fetch_projects(client: Client, project: str) -> list[GetProjectResponse]:
    """Return one project with the times of its secrets; for an empty name, all projects."""
    import asyncio

    fetch = partial(client.get_project, with_environment=False, with_secret_times=True)
    if project:
        return [await fetch(project)]
    names = [listed.name for listed in (await client.list_projects()).projects]
    replies = []
    for start in range(0, len(names), CONCURRENT_REQUESTS_MAX):
        batch = names[start : start + CONCURRENT_REQUESTS_MAX]
        for reply in await asyncio.gather(*map(fetch, batch), return_exceptions=True):
            if not isinstance(reply, BaseException):
                replies.append(reply)
            elif not isinstance(reply, NotFound):  # NotFound: it was removed meanwhile
                raise reply
    return replies


def _show_encryption_keys(_args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.views.secrets import SecretsKeysView

    reply = context.call(lambda client: client.get_secrets_keys())
    context.print_result(SecretsKeysView(reply, context.unix_s()))
    return ExitCode.CONVERGED


def _rotate_encryption_key(args: argparse.Namespace, context: Context) -> ExitCode:

    if args.finish:
        kept = context.call(lambda client: client.retire_secrets_keys()).keys[0]
        print(f"key {kept.number:08x}: the only key now", file=context.out)
        return ExitCode.CONVERGED
    new = context.call(lambda client: client.rotate_secrets_key()).keys[0]
    print(f"key {new.number:08x}: encrypts as soon as all schedulers have it", file=context.out)
    context.warn(
        "when `dray secrets show` says that nothing is left: `dray secrets rotate "
        "--finish`, then make a new backup"
    )
    return ExitCode.CONVERGED


_HANDLERS_BY_ACTION: Final[Mapping[str, Callable[[argparse.Namespace, Context], ExitCode]]] = {
    "set": _set_secret,
    "rm": _remove_secret,
    "ls": _list_secrets,
    "show": _show_encryption_keys,
    "rotate": _rotate_encryption_key,
}
