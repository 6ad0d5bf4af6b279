"""Resolves which project, service or slot a command line means.

`PROJECT/SERVICE.N` names all of it. A part that is left out comes from `-p`, from
`$COMPOSE_PROJECT_NAME`, or from the Compose file here or above, as with `docker compose`.
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, cast

from dray.cli.base.arguments import add_compose_load_flags
from dray.cli.base.context import Context
from dray.errors import UsageError
lazy from dray.access.secret_sources import SecretSources
lazy from dray.cluster.notices import NoticeKind
lazy from dray.compose.canonical.config import CanonicalProject, read_project
lazy from dray.compose.canonical.naming import read_name_and_variables
lazy from dray.compose.types import LoadRequest, SecretScope
lazy from dray.compose.variables import find_ignored_variables
lazy from dray.deploy.files import FileSelection, build_load_request
lazy from dray.files import DiskFiles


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
    if "/" not in text:
        _peek_project_name(args, context)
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
    name = _get_given_project(args, context) or getattr(args, "peeked_project", "")
    return name or str(_read_compose_file(args, context).config["name"])


def _get_given_project(args: argparse.Namespace, context: Context) -> str:
    return args.project_name or dict(context.settings.environment).get("COMPOSE_PROJECT_NAME", "")


def _peek_project_name(args: argparse.Namespace, context: Context) -> None:
    """Let `resolve_project` name the project without loading its services, which takes 30 ms.

    If the name is in doubt, the whole load says why.
    """
    if _get_given_project(args, context) or is_named_by_file(args):
        return
    try:
        name, variables = read_name_and_variables(*_prepare_load(args, context))
    except NoProjectError:  # the caller's message is better
        return
    ignored = find_ignored_variables(variables, ())
    if name and not any(problem.kind is NoticeKind.UNKNOWN_VARIABLE for problem in ignored):
        args.peeked_project = name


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
    return sorted(_load_canonical(args, context).config["services"])


def read_variables(args: argparse.Namespace, context: Context) -> Mapping[str, str]:
    """Return the environment, with the project's env files if there is a Compose file."""
    try:
        return _read_compose_file(args, context).environment
    except UsageError:
        return dict(context.settings.environment)


def resolve_environment(args: argparse.Namespace, context: Context) -> tuple[str, ...]:
    """Return the variables of `-e`; a bare name takes its value from here, if it has one."""
    known = {} if all("=" in entry for entry in args.env) else read_variables(args, context)
    entries = (f"{entry}={known[entry]}" if entry in known else entry for entry in args.env)
    return tuple(entry for entry in entries if "=" in entry)


def find_compose_file(args: argparse.Namespace, context: Context) -> CanonicalProject | None:
    """Return the Compose file if it has named the project or `-f` names it, and it is valid."""
    if not is_named_by_file(args) and (not args.files or "-" in args.files):
        return None
    try:
        return _read_compose_file(args, context)
    except UsageError:
        return None


def get_declared_services(args: argparse.Namespace) -> Mapping[str, Any]:
    """Return the services of all profiles if the Compose file named the project; else none."""
    return args.canonical.config["services"] if "canonical" in args else {}


def is_named_by_file(args: argparse.Namespace) -> bool:
    """Return whether the Compose file has named the project."""
    return "canonical" in args or "peeked_project" in args


def load_declared_services(args: argparse.Namespace, context: Context) -> Mapping[str, Any]:
    """Return what `get_declared_services` does, also after `parse_replica`; blocks."""
    if is_named_by_file(args):
        find_compose_file(args, context)
    return get_declared_services(args)


def are_declared(services: Sequence[str], args: argparse.Namespace) -> bool:
    """Return whether the Compose file named the project, and has these services."""
    declared = get_declared_services(args)
    return bool(declared) and declared.keys() >= set(services)


def _read_compose_file(args: argparse.Namespace, context: Context) -> CanonicalProject:
    """Load the selected Compose file, once per command."""
    if "canonical" not in args:
        args.canonical = _load_canonical(args, context)
        for problem in args.canonical.warnings:
            # Such a variable may have been meant to choose the project.
            if problem.kind is NoticeKind.UNKNOWN_VARIABLE:
                context.warn(f"warning: {problem}")
    canonical: CanonicalProject = args.canonical
    return canonical


def _prepare_load(
    args: argparse.Namespace, context: Context
) -> tuple[LoadRequest, DiskFiles, SecretSources]:
    """Return the loader's arguments; the same ones each time, as a pipe can be read only once."""
    if "load_arguments" in args:
        return cast("tuple[LoadRequest, DiskFiles, SecretSources]", args.load_arguments)
    environment, files = dict(context.settings.environment), DiskFiles()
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
    args.load_arguments = request, files, sources
    return request, files, sources


def _load_canonical(args: argparse.Namespace, context: Context) -> CanonicalProject:
    request, files, sources = _prepare_load(args, context)
    canonical = read_project(request, files, sources).canonical
    if canonical is None:
        raise UsageError(
            f"{request.files[0]} has errors, so its project name is unknown",
            hint="see `dray config`, or name the project with -p",
        )
    return canonical
