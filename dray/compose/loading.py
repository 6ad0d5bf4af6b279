"""Implements `load`, which turns Compose files into a project spec."""

from __future__ import annotations

import posixpath
from dataclasses import replace
from typing import Final

from dray.compose.canonical.config import ReadResult, read_project
from dray.compose.project import ConversionResult, to_project
from dray.compose.results import Loaded, Rejected
from dray.compose.types import FileSystem, LoadRequest, Position, Problem, SecretResolver
from dray.compose.variables import select_compose_variables

_NO_POSITION: Final = Position("", 0, 0)


def load(
    request: LoadRequest, files: FileSystem, resolver: SecretResolver | None = None
) -> Loaded | Rejected:
    """Read Compose files and return the project, or every problem that was found.

    Never raises for invalid input. Time and memory are bounded; see `yaml_text` and `session`.

    Args:
        request: What to load, and how.
        files: Where files are read.
        resolver: Decrypts SOPS files and runs the commands of secrets; None: both are refused.
    """
    read_result = read_project(request, files, resolver)
    canonical = read_result.canonical
    if canonical is None or (read_result.problems and not request.interpolate):
        return Rejected(read_result.sorted_problems())
    converted = convert_to_project(read_result, request)
    if problems := collect_load_errors(read_result, converted):
        return Rejected(problems)
    return Loaded(
        converted.project,
        canonical.config,
        builds=converted.builds,
        refusals=collect_deploy_errors(converted),
        ignored=converted.ignored_keys,
        warnings=canonical.warnings,
        used_files=canonical.used_files,
        local_sources=canonical.local_sources,
        resolved_secrets=canonical.resolved_secrets,
        stand_ins=canonical.stand_ins,
        has_encrypted_variables=canonical.has_encrypted_variables,
        compose_variables=select_compose_variables(canonical.environment),
        default_platform=canonical.environment.get("DOCKER_DEFAULT_PLATFORM", ""),
        is_named_by_directory=canonical.is_named_by_directory,
        variables=canonical.environment,
        declared_services=frozenset(canonical.disabled_services).union(
            service.name for service in converted.project.services
        ),
    )


def convert_to_project(read_result: ReadResult, request: LoadRequest) -> ConversionResult:
    """Convert the canonical config to a project, for both `load` and `dray config`."""
    canonical, redact = read_result.canonical, read_result.redactor.redact
    assert canonical is not None
    directory = request.project_directory or posixpath.dirname(request.files[0])
    converted = to_project(
        canonical,
        allow_ignored=request.allow_ignored,
        awaited=canonical.jobs_awaited_by_disabled,
        disabled=canonical.disabled_services,
        is_local_path=lambda path: (
            path in canonical.local_sources or f"{path}/".startswith(posixpath.join(directory, ""))
        ),
    )
    return replace(
        converted,
        unsupported_keys=redact(converted.unsupported_keys),
        deploy_errors=redact(converted.deploy_errors),
        ignored_keys=redact(converted.ignored_keys),
        load_errors=redact(converted.load_errors),
    )


def collect_load_errors(
    read_result: ReadResult, converted: ConversionResult
) -> tuple[Problem, ...]:
    """Return all problems of files that are rejected; empty if they are accepted.

    Faults are reported along with them, unless they are only consequences. Unsupported keys do not
    count as problems.
    """
    problems = read_result.problems
    if not problems and not converted.load_errors:
        return ()
    problems.add_after_pruning((*converted.load_errors, *converted.deploy_errors))
    return read_result.sorted_problems()


def collect_deploy_errors(converted: ConversionResult) -> tuple[Problem, ...]:
    """Return the faults and unsupported settings, sorted by position."""
    return tuple(
        sorted((*converted.deploy_errors, *converted.unsupported_keys), key=_position_sort_key)
    )


def _position_sort_key(problem: Problem) -> tuple[bool, Position, str]:
    position = problem.position
    return (position is None, position or _NO_POSITION, problem.path)
