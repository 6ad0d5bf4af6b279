"""Keep a project at what a git branch says (GitOps).

The leader polls the branch and deploys each commit that changes the project, with at most a
deployer's rights to that project. A commit that was rolled back is not retried. Manual changes are
shown as drift, and stay until the next deployment.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Final

from dray.cli.base.arguments import add_actions, add_format_flag, add_wait_flags, parse_duration_s
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import UsageError

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import SyncCredentials


EXAMPLES = {
    "dray sync add https://example.com/shop.git": "deploy shop from the branch main",
    "dray sync ls": "show commits, errors and drift",
    "dray sync run --force shop": "overwrite manual changes",
    "dray sync pause shop": "deploy no commits for now",
    "dray sync resume shop": "follow the branch again",
    "dray sync rm shop": "stop following the branch; the project keeps running",
}

_CREDENTIAL_CHARACTERS_MAX: Final = 65_536
# By field of `SyncCredentials`. All are files, since other users can read command lines.
_CREDENTIAL_FLAGS: Final = {
    "password": ("--password-file", "the password or access token for https"),
    "ca_certificates": ("--git-ca", "the CA of the https server, if it is a private one"),
    "ssh_key": ("--ssh-key", "a private ssh key without a passphrase"),
    "known_hosts": ("--known-hosts", "the ssh server's host keys"),
    "age_key": ("--age-key", "the age key that decrypts SOPS files"),
    "webhook_secret": ("--webhook-secret-file", "the secret that authenticates webhooks"),
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the actions and their arguments."""
    actions = add_actions(parser)
    adding = actions.add_parser("add", help="deploy a project from a branch, now and on each push")
    _add_source_flags(adding)
    _add_credential_flags(adding)
    listing = actions.add_parser("ls", help="list syncs with their commits, states and drift")
    listing.add_argument("project", metavar="PROJECT", nargs="?", default="", help="only this one")
    add_format_flag(listing)
    running = actions.add_parser("run", help="fetch the branch now, and wait for the result")
    running.add_argument(
        "--force",
        action="store_true",
        help="overwrite drift, and retry a commit that was rolled back",
    )
    pausing = actions.add_parser("pause", help="stop deploying new commits")
    resuming = actions.add_parser("resume", help="deploy new commits again")
    removing = actions.add_parser("rm", help="remove a sync; its project keeps running")
    for action in (running, pausing, resuming, removing):
        action.add_argument("project", metavar="PROJECT", help="the project")
    for action in (adding, running):
        add_wait_flags(action)


def _add_source_flags(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("url", metavar="URL", help="the repository: https://HOST/PATH or USER@HOST:PATH")
    add("-p", "--project-name", metavar="NAME", help="the project (default: the repository's name)")
    add("--branch", default="main", metavar="NAME", help="the branch (default: main)")
    for flags, metavar, text in (
        (("-f", "--file"), "PATH", "a Compose file, from the repository's root"),
        (("--env-file",), "PATH", "variables instead of .env, from the repository's root"),
        (("--profile",), "NAME", "activate a profile"),
    ):
        add(*flags, action="append", default=[], metavar=metavar, help=f"{text}; repeatable")
    add(
        "--interval",
        type=parse_duration_s,
        default=5.0,
        metavar="DURATION",
        help="time between two polls (default: 5s)",
    )
    add("--remove-orphans", action="store_true", help="remove services that a commit deletes")
    add("--allow-ignored", action="store_true", help="deploy although some keys have no effect")
    add("--replace", action="store_true", help="take over an existing project, or replace its sync")
    add("--user", default="", metavar="NAME", help="deploy with this user's rights (admins only)")


def _add_credential_flags(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--username", default="", metavar="NAME", help="the user for https")
    for name, (flag, text) in _CREDENTIAL_FLAGS.items():
        parser.add_argument(flag, dest=name, metavar="FILE", help=text)
    parser.add_argument(
        "--registry-auth",
        action="append",
        default=[],
        metavar="REGISTRY",
        help="pull images with your `docker login` for this registry; repeatable",
    )


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Run the chosen action."""
    handler = _HANDLERS_BY_ACTION[args.action]
    return context.call(lambda client: handler(client, args, context))


async def _add_sync(client: Client, args: argparse.Namespace, context: Context) -> ExitCode:
    import asyncio

    from dray.views import SyncSpec

    repository = re.split("[/:@]", args.url.partition("?")[0].rstrip("/"))[-1]
    project = args.project_name or repository.removesuffix(".git").lower()
    spec = SyncSpec(
        args.url,
        args.branch,
        tuple(args.file),
        tuple(args.env_file),
        tuple(args.profile),
        args.interval,
        args.remove_orphans,
        args.allow_ignored,
    )
    credentials = await asyncio.to_thread(_read_credentials, args, context)
    reply = await client.set_sync(project, spec, credentials, user=args.user, replace=args.replace)
    print(f"{project}: follows {spec.branch} of {spec.url}", file=context.out)
    return await _wait_unless_detached(client, args, context, project, reply.revision)


def _read_credentials(args: argparse.Namespace, context: Context) -> SyncCredentials:
    from dray.access.registry_logins import read_registry_credentials
    from dray.views import SyncCredentials

    registries = set(args.registry_auth)
    logins = read_registry_credentials(registries, dict(context.settings.environment), context.warn)
    if missing := sorted(registry for registry in registries if not logins.get(registry)):
        raise UsageError(f"you have no login for {missing[0]}", hint="run `docker login` first")
    texts = {
        name: _read_credential(flag, path)
        for name, (flag, _) in _CREDENTIAL_FLAGS.items()
        if (path := getattr(args, name)) is not None
    }
    pairs = tuple(sorted((registry, login.decode()) for registry, login in logins.items()))
    return SyncCredentials(username=args.username, registry_logins=pairs, **texts)


def _read_credential(flag: str, path: str) -> str:
    """Read a file or a pipe. Errors omit the path, in case it is the secret itself."""
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            text = file.read(_CREDENTIAL_CHARACTERS_MAX + 1)
    except OSError as error:
        raise UsageError(f"cannot read the file of {flag}: {error.strerror}") from None
    if not text.strip() or len(text) > _CREDENTIAL_CHARACTERS_MAX:
        raise UsageError(f"the file of {flag} is empty, or larger than 64 KiB")
    return text.strip()


async def _list_syncs(client: Client, args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.views.git_syncs import SyncsView

    reply = await client.list_syncs(args.project)
    context.print_result(SyncsView(reply.syncs, client.clock.unix_s()))
    return ExitCode.CONVERGED


async def _run_sync(client: Client, args: argparse.Namespace, context: Context) -> ExitCode:
    reply = await client.run_sync(args.project, force=args.force)
    return await _wait_unless_detached(client, args, context, args.project, reply.revision)


async def _wait_unless_detached(
    client: Client, args: argparse.Namespace, context: Context, project: str, revision: int
) -> ExitCode:
    from dray.cli.workflows.wait.git_synced import wait_for_sync

    if args.detach:
        return ExitCode.CONVERGED
    is_forced = args.action == "run" and args.force
    return await wait_for_sync(
        client, context, project, revision, args.timeout, is_forced=is_forced
    )


async def _pause_or_resume(client: Client, args: argparse.Namespace, context: Context) -> ExitCode:
    is_paused = args.action == "pause"
    await client.pause_sync(args.project, is_paused=is_paused)
    print(f"{args.project}: sync {'paused' if is_paused else 'resumed'}", file=context.out)
    return ExitCode.CONVERGED


async def _remove_sync(client: Client, args: argparse.Namespace, context: Context) -> ExitCode:
    await client.remove_sync(args.project)
    print(f"{args.project}: sync removed; the project is unchanged", file=context.out)
    return ExitCode.CONVERGED


_HANDLERS_BY_ACTION: Final[
    Mapping[str, Callable[[Client, argparse.Namespace, Context], Awaitable[ExitCode]]]
] = {
    "add": _add_sync,
    "ls": _list_syncs,
    "run": _run_sync,
    "pause": _pause_or_resume,
    "resume": _pause_or_resume,
    "rm": _remove_sync,
}
