"""Resolves which project, service or slot a command line means.

`PROJECT/SERVICE.N` names all of it. A part that is left out comes from `-p`, from
`$COMPOSE_PROJECT_NAME`, or from the Compose file here or above, as with `docker compose`.
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dray.cli.base.arguments import add_compose_load_flags
from dray.cli.base.context import Context
from dray.errors import UsageError

if TYPE_CHECKING:
    from dray.compose.canonical.config import CanonicalProject


class NoProjectError(UsageError):
    """Neither the command line, the environment nor a Compose file names a project."""


@dataclass(frozen=True, slots=True)
class ServiceTarget:
    """A project, optionally one of its services, and optionally a slot (0 if none)."""

    project: str
    service: str = ""
    slot: int = 0


def add_project_flags(
    parser: argparse.ArgumentParser,
    *,
    has_short_file: bool = True,
    default: str = "that of the Compose file here or in a parent directory",
) -> None:
    """Add `-p` and the other flags that the project's name may depend on.

    Args:
        has_short_file: Whether `-f` is available as short for `--file`.
        default: The help's description of the default project.
    """
    parser.add_argument(
        "-p", "--project-name", metavar="NAME", help=f"name of the project (default: {default})"
    )
    parser.add_argument(
        *(["-f"] if has_short_file else []),
        "--file",
        dest="files",
        action="append",
        metavar="FILE",
        help="Compose file that has the project's name",
    )
    add_compose_load_flags(
        parser,
        directory="directory of that file, as given to `up`",
        profile="as given to `up`; services of other profiles are included too",
        env_file="variables for the project's name, as given to `up`",
    )


def add_service_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the optional names of services, and the flags that select their project."""
    parser.add_argument(
        "services",
        nargs="*",
        metavar="[PROJECT/]SERVICE",
        help="only these services (default: all)",
    )
    add_project_flags(parser)


def parse_target(
    text: str, args: argparse.Namespace, context: Context, *, has_slot: bool = True
) -> ServiceTarget:
    """Parse `[PROJECT/]SERVICE[.N]`, or without `has_slot` `[PROJECT/]SERVICE`.

    Raises:
        UsageError: It is malformed, or no project can be determined.
    """
    project, slash, rest = text.rpartition("/")
    service, dot, number = rest.rpartition(".")
    if not has_slot or not dot or not number.isdecimal():
        service, number = rest, "0"
    if not service or (slash and not project):
        slot = "[.N]" if has_slot else ""
        raise UsageError(f"{text!r} does not name a service", hint=f"write [PROJECT/]SERVICE{slot}")
    if not project:
        try:
            project = resolve_project(args, context)
        except NoProjectError as error:
            raise NoProjectError(
                f"cannot determine the project of the service {service!r}: there is no "
                "Compose file here",
                hint=f"write PROJECT/{rest}, or add -p PROJECT",
            ) from error
    return ServiceTarget(project, service, int(number))


def add_index_flag(parser: argparse.ArgumentParser) -> None:
    """Add `--index`, for `parse_replica`."""
    parser.add_argument(
        "--index", type=int, default=0, metavar="N", help="the replica to use, like SERVICE.N"
    )


def parse_replica(text: str, args: argparse.Namespace, context: Context) -> ServiceTarget:
    """Parse `[PROJECT/]SERVICE[.N]`, where `--index` may give the slot."""
    if not 0 <= args.index < 2**31:
        raise UsageError(f"--index takes the number of a replica, not {args.index}")
    return parse_target(f"{text}.{args.index}" if args.index else text, args, context)


def parse_services(
    texts: Sequence[str], args: argparse.Namespace, context: Context
) -> tuple[str, list[str]]:
    """Return the project that `[PROJECT/]SERVICE`s are of, and their names.

    Raises:
        UsageError: One is malformed, they are of several projects, or no project can be determined.
    """
    if not texts:
        return resolve_project(args, context), []
    targets = [parse_target(text, args, context, has_slot=False) for text in texts]
    projects = {target.project for target in targets}
    if len(projects) > 1:
        raise UsageError(
            f"services of {len(projects)} projects at once",
            hint="name the services of one project at a time",
        )
    return projects.pop(), [target.service for target in targets]


def resolve_project(args: argparse.Namespace, context: Context) -> str:
    """Return the project's name from the flags, the environment or the Compose file.

    Raises:
        UsageError: None of them names a project.
    """
    environment = dict(context.settings.environment)
    name: str = args.project_name or environment.get("COMPOSE_PROJECT_NAME", "")
    return name or str(_read_compose_file(args, context).config["name"])


def project_from_flags(args: argparse.Namespace, context: Context) -> str:
    """Return the project that the flags select; empty if no such flag is given.

    Raises:
        UsageError: The flags are given but identify no project.
    """
    has_flags = args.project_name or args.files or args.env_files or args.project_directory
    return resolve_project(args, context) if has_flags else ""


def select_listed_project(args: argparse.Namespace, context: Context) -> str:
    """Return the project that the flags or their variables select; empty: all projects."""
    environment = dict(context.settings.environment)
    is_named = any(
        map(environment.get, ("COMPOSE_PROJECT_NAME", "COMPOSE_FILE", "COMPOSE_ENV_FILES"))
    )
    return (resolve_project if is_named else project_from_flags)(args, context)


def note_difference_for_scripts(context: Context, text: str) -> None:
    """Say how a table differs from Compose's, if a script beside a Compose file reads it."""
    if context.is_table and not context.out.isatty() and any(Path().glob("*compose.y*ml")):
        context.warn(f"note: unlike `docker compose`, {text}")


def list_compose_file_services(context: Context) -> list[str]:
    """Return the services of the Compose file here or above.

    Raises:
        UsageError: There is none, or it has errors.
    """
    args = argparse.Namespace(files=None, project_directory=None, env_files=None)
    return sorted(_load_canonical(args, dict(context.settings.environment)).config["services"])


def read_variables(args: argparse.Namespace, context: Context) -> Mapping[str, str]:
    """Return the environment, with the project's env files if there is a Compose file."""
    try:
        return _read_compose_file(args, context).environment
    except UsageError:
        return dict(context.settings.environment)


def find_compose_file(args: argparse.Namespace, context: Context) -> CanonicalProject | None:
    """Return the Compose file if it has named the project or `-f` names it, and it is valid."""
    if "canonical" not in args and (not args.files or "-" in args.files):
        return None
    try:
        return _read_compose_file(args, context)
    except UsageError:
        return None


def get_declared_services(args: argparse.Namespace) -> Mapping[str, Any]:
    """Return the services of all profiles if the Compose file named the project; else none."""
    return args.canonical.config["services"] if "canonical" in args else {}


def are_declared(services: Sequence[str], args: argparse.Namespace) -> bool:
    """Return whether the Compose file named the project, and has these services."""
    declared = get_declared_services(args)
    return bool(declared) and declared.keys() >= set(services)


def _read_compose_file(args: argparse.Namespace, context: Context) -> CanonicalProject:
    """Load the selected Compose file, once per command."""
    from dray.cluster.notices import NoticeKind

    if "canonical" not in args:
        args.canonical = _load_canonical(args, dict(context.settings.environment))
        for problem in args.canonical.warnings:
            # Such a variable may have been meant to choose the project.
            if problem.kind is NoticeKind.UNKNOWN_VARIABLE:
                context.warn(f"warning: {problem}")
    canonical: CanonicalProject = args.canonical
    return canonical


def _load_canonical(args: argparse.Namespace, environment: dict[str, str]) -> CanonicalProject:
    from dray.access.secret_sources import SecretSources
    from dray.compose.canonical.config import read_project
    from dray.compose.types import SecretScope
    from dray.deploy.files import (
        FileSelection,
        build_load_request,  # brings the loader of Compose files: 30 ms
    )
    from dray.files import DiskFiles

    files = DiskFiles()
    sources = SecretSources.for_inspection(environment)
    selection = FileSelection(
        args.files or (),
        None,
        args.project_directory,
        args.env_files or (),
        ["*"],
        allow_ignored=True,
    )
    try:
        request = build_load_request(selection, environment, str(Path.cwd()), files, sources)
    except UsageError as error:
        raise NoProjectError(
            "cannot determine the project: there is no Compose file here",
            hint="name it with -p PROJECT, or write PROJECT/SERVICE",
        ) from error
    request = replace(request, secret_scope=SecretScope.INTERPOLATION)
    canonical = read_project(request, files, sources).canonical
    if canonical is None:
        raise UsageError(
            f"{request.files[0]} has errors, so its project name is unknown",
            hint="see `dray config`, or name the project with -p",
        )
    return canonical
