"""Validate a Compose file, and print it in full.

With --deployed, print what a project runs in the cluster instead. The contents of secrets and
configs are never printed, and the values of variables, commands and labels only with --show-values.
"""

from __future__ import annotations

import argparse
import io
from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dray.cli.base.arguments import (
    add_compose_flags,
    add_format_flag,
    reports_as_compose,
    select_files,
)
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.settings import OutputFormat
from dray.cli.workflows.compose.config_filter import (
    drop_unused_resources,
    order_by_dependencies,
    select_services,
    shape_for_output,
)
from dray.errors import UsageError

if TYPE_CHECKING:
    from dray.compose import LoadRequest, Problem
    from dray.compose.canonical.config import CanonicalProject, ReadResult


EXAMPLES = {
    "dray config": "print the merged file, with variables replaced",
    "dray config -q": "only validate it, for example in CI",
    "dray config --deployed shop": "print shop as the cluster runs it",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "names", nargs="*", metavar="SERVICE", help="only these services and their dependencies"
    )
    add_compose_flags(parser)
    parser.add_argument("-o", "--output", metavar="FILE", help="write to this file")
    parser.add_argument(
        "--all-resources",
        action="store_true",
        help="also networks, volumes, configs and secrets that no service uses",
    )
    add_format_flag(parser, OutputFormat.YAML, OutputFormat.JSON)
    parser.add_argument("--no-interpolate", action="store_true", help="do not replace variables")
    parser.add_argument(
        "--no-env-resolution",
        action="store_true",
        help="print `env_file` instead of reading the files into `environment`",
    )
    parser.add_argument(
        "--deployed",
        nargs="?",
        const="",
        metavar="PROJECT",
        help="print a project as the cluster runs it (default: that of the Compose file)",
    )
    parser.add_argument(
        "--show-values",
        action="store_true",
        help="with --deployed: also print the values of variables, commands and labels",
    )
    parser.add_argument(
        "--trust",
        action="store_true",
        help="get secrets as `dray up` does: run their commands, and use all SOPS key services",
    )
    _add_output_modes(parser)


def _add_output_modes(parser: argparse.ArgumentParser) -> None:
    output_modes = parser.add_mutually_exclusive_group()
    output_modes.add_argument(
        "-q",
        "--quiet",
        action="store_true",
        help="only check whether `dray up` would accept the files",
    )
    output_modes.add_argument(
        "--services", action="store_true", help="only service names, one per line"
    )
    output_modes.add_argument("--images", action="store_true", help="only images, one per line")
    output_modes.add_argument("--volumes", action="store_true", help="only volumes, one per line")
    output_modes.add_argument("--networks", action="store_true", help="only networks, one per line")
    output_modes.add_argument(
        "--profiles", dest="lists_profiles", action="store_true", help="only profiles, one per line"
    )
    output_modes.add_argument(
        "--environment", action="store_true", help="only the variables for interpolation"
    )
    output_modes.add_argument(
        "--hash",
        metavar="SERVICES",
        help='only a digest of each service: names with commas between them, or "*"',
    )
    output_modes.add_argument(
        "--check",
        action="store_true",
        help="only check the files: print errors, and keys without support or effect",
    )


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Print the project of the files or of the cluster, or print all errors of the files."""
    if not args.output:
        return _print_project(args, context)
    if args.quiet or args.check:
        raise UsageError("--output cannot be combined with --quiet or --check")
    buffer = io.StringIO()  # the file may be an input, and an error must leave it intact
    status = _print_project(args, replace(context, out=buffer))
    if status is ExitCode.CONVERGED:
        Path(args.output).write_text(buffer.getvalue(), "utf-8", "replace")
    return status


def _print_project(args: argparse.Namespace, context: Context) -> ExitCode:
    if args.deployed is not None:
        return _print_deployed_project(args, context)
    if args.show_values:
        raise UsageError("--show-values needs --deployed", hint="dray config --deployed PROJECT")
    return _print_compose_files(args, context)


def _print_deployed_project(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.base.render import write_json_or_yaml
    from dray.cli.base.targets import resolve_project
    from dray.cli.workflows.compose.deployed_spec import fetch_deployed_spec
    from dray.compose.canonical.yaml_output import dump_config_yaml, escape_dollars
    from dray.compose.export import export_project, mark_hidden_values

    if args.quiet or args.check or args.hash is not None or args.no_interpolate:
        raise UsageError(
            "--deployed cannot be combined with --quiet, --check, --hash or --no-interpolate"
        )
    if args.names or args.lists_profiles or args.environment:
        raise UsageError("--deployed cannot be combined with services, --profiles or --environment")
    project = args.deployed or resolve_project(args, context)
    fetch = partial(fetch_deployed_spec, project=project, with_values=args.show_values)
    spec, notes = context.call(fetch)
    config = export_project(spec)
    if args.services or args.images or args.volumes or args.networks:
        _print_config(config, args, context)
    else:
        config = escape_dollars(config)
        if mark_hidden_values(config):
            reason = f"you may not deploy {project}" if args.show_values else "add --show-values"
            notes.append(f"the values of variables, commands and labels are hidden; {reason}")
        if context.settings.output_format is OutputFormat.JSON:
            write_json_or_yaml(config, OutputFormat.JSON, context.out)
        else:
            context.out.write(dump_config_yaml(config, escape=False))
    for note in notes:
        context.warn(note)
    return ExitCode.CONVERGED


def _print_compose_files(args: argparse.Namespace, context: Context) -> ExitCode:

    from dray.access.secret_sources import SecretSources
    from dray.compose.canonical.config import read_project
    from dray.compose.types import SecretScope
    from dray.deploy.files import build_load_request
    from dray.files import DiskFiles

    files = DiskFiles()
    environment = dict(context.settings.environment)
    if args.trust:
        sources, scope = SecretSources.for_deployment(environment), SecretScope.ALL
    else:
        sources, scope = SecretSources.for_inspection(environment), SecretScope.ENV_FILES
    request = build_load_request(select_files(args), environment, str(Path.cwd()), files, sources)
    request = replace(
        request, interpolate=not args.no_interpolate, secret_scope=scope, services=tuple(args.names)
    )
    request = replace(request, reads_env_files=not args.no_env_resolution)
    reading = read_project(request, files, sources)
    canonical = reading.canonical
    if canonical is None or (reading.problems and not request.interpolate):
        return _report_errors(reading.sorted_problems(), context)
    if request.interpolate:
        is_full = args.check or args.quiet
        says_ignored = not args.quiet and (args.check or request.allow_ignored)
        status = _validate_project(
            reading, canonical, request, context, is_full=is_full, says_ignored=says_ignored
        )
        if status is not ExitCode.CONVERGED or args.check:
            return status
    config = select_services(canonical.config, args.names) if args.names else canonical.config
    if request.interpolate and args.hash is None:  # digests stay those of earlier releases
        config = config if args.all_resources else drop_unused_resources(config)
        config = shape_for_output(config, has_env_files=args.no_env_resolution)
    if args.lists_profiles:
        _print_lines(context, sorted(canonical.profiles))
    elif args.environment:
        _print_lines(context, sorted(map("=".join, canonical.environment.items())))
    elif not args.quiet and not args.check:
        _print_config(config, args, context)
    return ExitCode.CONVERGED


def _report_errors(problems: Iterable[Problem], context: Context) -> ExitCode:
    for problem in problems:
        context.warn(str(problem))
    return ExitCode.REFUSED


def _validate_project(
    reading: ReadResult,
    canonical: CanonicalProject,
    request: LoadRequest,
    context: Context,
    *,
    is_full: bool,
    says_ignored: bool,
) -> ExitCode:
    """Print the project's errors and unsupported keys.

    Unsupported keys do not keep a project from being printed; only `--check` and `--quiet` fail on
    them.
    """
    from dray.compose.loading import collect_deploy_errors, collect_load_errors, convert_to_project

    projected = convert_to_project(reading, request)
    if problems := collect_load_errors(reading, projected):
        status = _report_errors(problems, context)
        if is_full:
            reported_paths = {problem.path for problem in problems}
            _print_refusals(
                (
                    refusal
                    for refusal in projected.unsupported_keys
                    if refusal.path not in reported_paths
                ),
                context,
            )
        return status
    for problem in canonical.warnings:
        context.warn(f"warning: {problem}")
    for problem in projected.ignored_keys if says_ignored else ():
        context.warn(f"ignored: {problem}")
    refused = collect_deploy_errors(projected) if is_full else ()
    if is_full and not refused:
        from dray.cli.workflows.compose.offline_checks import (
            find_mount_problems,
            find_request_problems,
        )

        refused = find_request_problems(projected.project, canonical)
        for problem in find_mount_problems(projected.project, canonical, request):
            context.warn(f"warning: unless the service runs on this host: {problem}")
    _print_refusals(refused, context)
    return ExitCode.REFUSED if refused else ExitCode.CONVERGED


def _print_refusals(refused: Iterable[Problem], context: Context) -> None:
    for problem in refused:
        context.warn(f"refused: {problem}")


def _print_config(config: Mapping[str, Any], args: argparse.Namespace, context: Context) -> None:
    if args.services:
        order = order_by_dependencies if reports_as_compose(args) else sorted
        _print_lines(context, order(config["services"]))
    elif args.images:
        name = config["name"]
        services = config["services"].items()
        _print_lines(
            context, [service.get("image") or f"{name}-{key}" for key, service in services]
        )
    elif args.volumes or args.networks:
        _print_lines(context, sorted(config.get("volumes" if args.volumes else "networks") or ()))
    elif args.hash is not None:
        _print_lines(context, _service_hash_lines(config, args.hash))
    else:
        from dray.cli.base.render import write_json_or_yaml
        from dray.compose.canonical.shape import json_view
        from dray.compose.canonical.yaml_output import dump_config_yaml, escape_dollars

        if context.settings.output_format is OutputFormat.JSON:
            view = json_view(config)
            view = view if args.no_interpolate else escape_dollars(view)
            write_json_or_yaml(view, OutputFormat.JSON, context.out)
        else:
            context.out.write(dump_config_yaml(config, escape=not args.no_interpolate))


def _print_lines(context: Context, lines: list[str]) -> None:
    context.out.writelines(f"{line}\n" for line in lines)


def _service_hash_lines(config: Mapping[str, Any], wanted: str) -> list[str]:
    """Return a line for each wanted service: its name and a digest of its spec."""
    import hashlib
    import json

    services = config["services"]
    names = sorted(services) if wanted == "*" else wanted.split(",")
    lines = []
    for name in names:
        if name not in services:
            raise UsageError(f"there is no service {name!r}", hint="see --services")
        text = json.dumps(services[name], sort_keys=True, separators=(",", ":"))
        lines.append(f"{name} {hashlib.sha256(text.encode()).hexdigest()}")
    return lines
