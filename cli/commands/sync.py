"""Keep a project at what a git branch says (GitOps).

The leader polls the branch and deploys each commit that changes the project, with at most a
deployer's rights to that project. A node builds the services that have `build:`. A commit that was
rolled back is not retried. Manual changes are shown as drift, and stay until the next deployment.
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


EXAMPLES = {
    "dray sync add https://example.com/shop.git": "deploy shop from the branch main",
    "dray sync set shop --branch release": "change one option, and keep the others",
    "dray sync set shop --webhook": "print the URL and a new secret for a push webhook",
    "dray sync set shop --previews 'feature/*'": "give these branches projects of their own",
    "dray sync ls": "show commits, errors and drift",
    "dray sync logs -f shop": "follow the latest build",
    "dray sync run --force shop": "overwrite manual changes",
    "dray sync pause shop": "deploy no commits for now",
    "dray sync resume shop": "follow the branch again",
    "dray sync rm shop": "stop following the branch; the project keeps running",
}

_CREDENTIAL_CHARACTERS_MAX: Final = 65_536
_WEBHOOK_SECRET_BYTES: Final = 32
_NONE: Final = "none"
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
    add = adding.add_argument
    add("url", metavar="URL", help="the repository: https://HOST/PATH or USER@HOST:PATH")
    add("-p", "--project-name", metavar="NAME", help="the project (default: the repository's name)")
    add("--replace", action="store_true", help="take over an existing project, or replace its sync")
    setting = actions.add_parser(
        "set", help="change the given options of a sync; `none` clears a list or a credential"
    )
    setting.add_argument("--url", help="the repository; another server gets none of the old login")
    for action, switch in ((adding, "store_true"), (setting, argparse.BooleanOptionalAction)):
        _add_source_flags(action, switch)
        _add_credential_flags(action)
    listing = actions.add_parser("ls", help="list syncs with their commits, states and drift")
    listing.add_argument("project", metavar="PROJECT", nargs="?", default="", help="only this one")
    add_format_flag(listing)
    logging = actions.add_parser("logs", help="print the log of the latest build")
    logging.add_argument(
        "-f", "--follow", action="store_true", help="until it ends; exit with 1 unless it succeeds"
    )
    running = actions.add_parser("run", help="fetch the branch now, and wait for the result")
    running.add_argument(
        "--force",
        action="store_true",
        help="overwrite drift, and retry a commit that was rolled back",
    )
    pausing = actions.add_parser("pause", help="stop deploying new commits")
    resuming = actions.add_parser("resume", help="deploy new commits again")
    removing = actions.add_parser(
        "rm", help="remove a sync and its previews; its project keeps running"
    )
    for action in (setting, logging, running, pausing, resuming, removing):
        action.add_argument("project", metavar="PROJECT", help="the project")
    for action in (adding, setting, running):
        add_wait_flags(action)


def _add_source_flags(parser: argparse.ArgumentParser, switch: str | type[argparse.Action]) -> None:
    """Add a flag for each field of `SyncSpec`, stored under its name, and None if not given."""
    add = parser.add_argument
    add("--branch", metavar="NAME", help="the branch (at first: main)")
    for flags, name, metavar, text in (
        (("-f", "--file"), "files", "PATH", "a Compose file, from the repository's root"),
        (("--env-file",), "env_files", "PATH", "variables instead of .env, from that root"),
        (("--profile",), "profiles", "NAME", "activate a profile"),
        (("--previews",), "previews", "PATTERN", "give each matching branch a preview"),
        (("--preview-env-file",), "preview_env_files", "PATH", "the variables of previews"),
    ):
        add(*flags, dest=name, action="append", metavar=metavar, help=f"{text}; repeatable")
    add(
        "--max-previews",
        dest="previews_max",
        type=int,
        metavar="N",
        help="the most previews at a time (at first: 10)",
    )
    add(
        "--interval",
        dest="interval_s",
        type=parse_duration_s,
        metavar="DURATION",
        help="time between two polls (at first: 5s)",
    )
    for flag, text in (
        ("--remove-orphans", "remove services that a commit deletes"),
        ("--allow-ignored", "deploy although some keys have no effect"),
    ):
        add(flag, action=switch, default=None, help=text)
    add("--user", default="", metavar="NAME", help="deploy with this user's rights (admins only)")


def _add_credential_flags(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--username", metavar="NAME", help="the user for https")
    for name, (flag, text) in _CREDENTIAL_FLAGS.items():
        parser.add_argument(flag, dest=name, metavar="FILE", help=text)
    parser.add_argument(
        "--webhook",
        action="store_true",
        help="create a webhook secret, unless one is given, and print it with the webhook's URL",
    )
    parser.add_argument(
        "--registry-auth",
        dest="registry_logins",
        action="append",
        metavar="REGISTRY",
        help="pull images with your `docker login` for this registry; repeatable",
    )


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Run the chosen action."""
    handler = _HANDLERS_BY_ACTION[args.action]
    return context.call(lambda client: handler(client, args, context))


async def _add_sync(client: Client, args: argparse.Namespace, context: Context) -> ExitCode:
    import asyncio

    from dray.utils.partial_update import set_fields
    from dray.views import SyncCredentials, SyncSpec

    repository = re.split("[/:@]", args.url.partition("?")[0].rstrip("/"))[-1]
    project = args.project_name or repository.removesuffix(".git").lower()
    options = await asyncio.to_thread(_read_options, args, context)
    spec, credentials = set_fields(SyncSpec(""), options), set_fields(SyncCredentials(), options)
    reply = await client.set_sync(project, spec, credentials, user=args.user, replace=args.replace)
    print(f"{project}: follows {spec.branch} of {spec.url}", file=context.out)
    return await _finish_setup(client, args, context, project, reply.revision, options)


async def _change_sync(client: Client, args: argparse.Namespace, context: Context) -> ExitCode:
    import asyncio

    options = await asyncio.to_thread(_read_options, args, context)
    if not options and not args.user:
        raise UsageError("name an option to change", hint="see `dray sync set --help`")
    reply = await client.update_sync(args.project, options, user=args.user)
    print(f"{args.project}: sync changed", file=context.out)
    return await _finish_setup(client, args, context, args.project, reply.revision, options)


async def _finish_setup(
    client: Client,
    args: argparse.Namespace,
    context: Context,
    project: str,
    revision: int,
    options: Mapping[str, object],
) -> ExitCode:
    """Wait, and print what the webhook needs. Its host name may come with the first deployment."""
    if args.webhook and args.webhook_secret is None:
        print(f"webhook secret: {options['webhook_secret']}", file=context.out, flush=True)
    status = await _wait_unless_detached(client, args, context, project, revision)
    if options.get("webhook_secret"):
        syncs = (await client.list_syncs(project)).syncs
        if url := next((sync.webhook_url for sync in syncs if sync.project == project), ""):
            print(f"webhook URL: {url}", file=context.out)
        else:
            context.warn(
                f"the ingress serves the webhook once {project} or the dashboard has an HTTPS "
                f"host name; `dray sync ls {project}` then shows its URL"
            )
    return status


def _read_options(args: argparse.Namespace, context: Context) -> dict[str, object]:
    """Return the fields of `SyncSpec` and `SyncCredentials` that the command line sets."""
    import dataclasses
    import secrets

    from dray.views import SyncCredentials, SyncSpec

    options: dict[str, object] = {}
    for field in (*dataclasses.fields(SyncSpec), *dataclasses.fields(SyncCredentials)):
        name, value = field.name, getattr(args, field.name, None)
        if args.action == "set" and value in (_NONE, [_NONE]) and field.default in ("", ()):
            options[name] = field.default
        elif value is None:
            continue
        elif name in _CREDENTIAL_FLAGS:
            options[name] = _read_credential(_CREDENTIAL_FLAGS[name][0], value)
        elif name == "registry_logins":
            options[name] = _read_registry_logins(set(value), context)
        else:
            options[name] = tuple(value) if isinstance(value, list) else value
    if options.get("password") == "":
        options.setdefault("username", "")
    if args.webhook:
        options.setdefault("webhook_secret", secrets.token_hex(_WEBHOOK_SECRET_BYTES))
    return options


def _read_registry_logins(registries: set[str], context: Context) -> tuple[tuple[str, str], ...]:
    from dray.access.registry_logins import read_registry_credentials

    logins = read_registry_credentials(registries, dict(context.settings.environment), context.warn)
    if missing := sorted(registry for registry in registries if not logins.get(registry)):
        raise UsageError(f"you have no login for {missing[0]}", hint="run `docker login` first")
    return tuple(sorted((registry, login.decode()) for registry, login in logins.items()))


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
    for sync in reply.syncs if args.project and context.is_table else ():
        if sync.webhook_url:
            print(f"\nwebhook URL: {sync.webhook_url}", file=context.out)
    return ExitCode.CONVERGED


async def _print_log(client: Client, args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.workflows.wait.git_synced import print_build_log

    return await print_build_log(client, context, args.project, follows=args.follow)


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
    previews = [s.project for s in (await client.list_syncs(args.project)).syncs if s.preview_of]
    await client.remove_sync(args.project)
    if args.project not in previews:
        print(f"{args.project}: sync removed; the project is unchanged", file=context.out)
    for project in previews:
        print(f"{project}: the preview is being removed, with its volumes", file=context.out)
    return ExitCode.CONVERGED


_HANDLERS_BY_ACTION: Final[
    Mapping[str, Callable[[Client, argparse.Namespace, Context], Awaitable[ExitCode]]]
] = {
    "add": _add_sync,
    "set": _change_sync,
    "ls": _list_syncs,
    "logs": _print_log,
    "run": _run_sync,
    "pause": _pause_or_resume,
    "resume": _pause_or_resume,
    "rm": _remove_sync,
}
