"""Loads, merges and validates Compose files into a canonical config with source positions."""

from __future__ import annotations

import posixpath
from collections import ChainMap
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from dray.compose.canonical.implied import normalise, project_name_of
from dray.compose.canonical.shape import shape
from dray.compose.canonical.short_syntax import seccomp_file
from dray.compose.checks.references import check_project
from dray.compose.merge.expansion_limits import count_env_files, count_repeats
from dray.compose.merge.files import Scope, load_tree
from dray.compose.parse.dotenv import ENV_BYTES_MAX
from dray.compose.parse.interpolate import InterpolationError, substitute
from dray.compose.parse.redaction import Redactor
from dray.compose.parse.tree import Keys, Map, Mark, Problems, Refused, Seq, mark_at
from dray.compose.session import MalformedEnvFallback, Session
from dray.compose.types import COMPLETED, FileSystem, LoadRequest, Position, Problem

__all__ = ["Canonical", "ReadResult", "read_project"]

_FALLBACK_PROJECT_NAME: Final = "project"  # placeholder while the project's name is invalid


@dataclass(frozen=True, slots=True)
class Canonical:
    """A project's canonical config, and what else loading has found.

    Attributes:
        config: The project in the shape that Docker Compose prints; extensions are kept.
        used_files: Every file that was read.
        contents: Contents of configs and secrets by ("configs" or "secrets", name), from a file, a
            variable or inline; and the seccomp profiles that `security_opt` names.
        disabled: Names of services that no active profile enables.
        awaited: Services whose completion those disabled services depend on.
        is_stack: Any service has a `deploy:`, even a disabled one.
        environment: The variables that were used, `.env` included.
        warnings: Unset variables and ignored entries.
        local_sources: Bind mount sources that were written relative to this host.
    """

    config: dict[str, Any]
    used_files: tuple[str, ...]
    contents: Mapping[Keys, bytes]
    disabled: tuple[str, ...]
    awaited: frozenset[str]
    is_stack: bool
    environment: Mapping[str, str]
    warnings: tuple[Problem, ...]
    local_sources: frozenset[str] = frozenset()

    @property
    def environments(self) -> Mapping[str, Mapping[str, str | None]]:
        """Variables that env files add to a service: none, `environment` already has them."""
        return {}

    def where(self, path: Keys) -> Position | None:
        """Return the source position of the value at a path of `config`, or of its parent.

        None if nothing of it came from a file.
        """
        mark = mark_at(self.config, path)
        return Position(*mark) if mark else None


@dataclass(frozen=True, slots=True)
class ReadResult:
    """The result of reading a project's files, possibly with problems.

    Attributes:
        canonical: The project without what was refused; None if loading ended early.
        problems: What is wrong; to be passed through `redactor` before it is shown.
        redactor: Knows where confidential values were used.
    """

    canonical: Canonical | None
    problems: Problems
    redactor: Redactor = field(default_factory=Redactor)

    def sorted_problems(self) -> tuple[Problem, ...]:
        """Return the problems by position, with confidential values redacted."""
        return self.redactor.redact(self.problems.sorted())


def read_project(request: LoadRequest, files: FileSystem) -> ReadResult:
    """Load, merge, check and normalise the files of a project.

    Problems in the files are returned together with the valid part of the project, never raised.

    Args:
        request: What to load, and how.
        files: Where files are read.
    """
    session = Session(request, files)
    try:
        canonical = _build_canonical_config(session)
    except Refused:
        canonical = None
    fallback = session.without_env_file
    if fallback is not None and fallback.is_needed:  # other problems may be consequences
        problems = Problems()
        problems.add(fallback.mark, "", fallback.message)
        return ReadResult(None, problems)
    return ReadResult(canonical, session.problems, session.redactor)


def _build_canonical_config(session: Session) -> Canonical:
    request, problems = session.request, session.problems
    if not request.files:
        problems.add(None, "", "no Compose file was given", "pass one with -f")
        raise Refused
    directory = request.project_directory or posixpath.dirname(request.files[0])
    environment = _load_environment(session, directory)
    session.project_name = environment["COMPOSE_PROJECT_NAME"] = _resolve_project_name(
        session, directory, environment
    )
    tree = load_tree(session, list(request.files), Scope(directory, environment))
    if not tree and not problems:
        problems.add((request.files[0], 1, 1), "", "is empty", "a Compose file needs `services:`")
    count_repeats(session, tree, environment)
    normalise(tree, session.project_name, environment)
    tree["name"] = session.project_name
    services: Mapping[str, Map] = tree.get("services") or {}
    is_stack = any(service.get("deploy") is not None for service in services.values())
    # A variable may hold HOST:ADDRESS.
    host_warnings = (
        list(_drop_hosts_without_address(services)) if is_stack and request.interpolate else []
    )
    config = shape(tree, problems, keep_templates=not request.interpolate)
    problems.settle(config)
    disabled, awaited = _apply_profiles(session, config, environment)
    if request.interpolate:
        check_project(config, frozenset(disabled), problems)
        problems.settle(config)
    _copy_scale_to_replicas(config)
    count_env_files(session, config)
    for name, service in config["services"].items():
        _read_env_files(session, name, service, environment)
        _read_label_files(session, name, service)
    problems.settle(config)
    warnings = [_unset_variable_warning(name, mark) for name, mark in session.unset.items()]
    warnings += [*session.env_warnings, *session.redactor.redact(host_warnings)]
    if (fallback := session.without_env_file) is not None:
        message = f"{fallback.message}; this file is skipped"
        warnings.append(Problem(Position(*fallback.mark), "", message))
    contents = _read_configs_and_secrets(session, config) | _read_seccomp_profiles(
        session, config, directory
    )
    return Canonical(
        config,
        tuple(session.used_files),
        contents,
        tuple(sorted(disabled)),
        awaited,
        is_stack,
        environment,
        tuple(warnings),
        frozenset(session.local_sources),
    )


def _drop_hosts_without_address(services: Mapping[str, Map]) -> Iterator[Problem]:
    """Drop `extra_hosts` entries without an address, as Swarm does; yield a warning for each."""
    for name, service in services.items():
        hosts = service.get("extra_hosts")
        if isinstance(hosts, Seq):
            kept = Seq(hosts.mark)
            for index, item in enumerate(hosts):
                mark = hosts.mark_of(index)
                if "=" in item or ":" in item:
                    kept.add(item, mark)
                    continue
                where = f"services.{name}.extra_hosts[{index}]"
                message = f"{item!r} has no address, and is ignored"
                yield Problem(
                    Position(*mark) if mark else None, where, message, "write HOST:ADDRESS"
                )
            service["extra_hosts"] = kept


def _unset_variable_warning(name: str, mark: Mark | None) -> Problem:
    position = Position(*mark) if mark else None
    return Problem(
        position,
        name,
        "is not set: an empty string is used",
        "set it, or write $$ for a dollar sign",
    )


def _load_environment(session: Session, directory: str) -> dict[str, str] | MalformedEnvFallback:
    """Return the variables: those of the request, and those that env files add."""
    request = session.request
    given = dict(request.environment)
    default = posixpath.join(directory, ".env")
    if request.env_files is not None:
        return session.with_env_files(given, list(request.env_files), None, "env file")
    return session.with_default_env_file(given, default) if session.is_file(default) else given


def _resolve_project_name(session: Session, directory: str, environment: Mapping[str, str]) -> str:
    request, problems = session.request, session.problems
    given = request.project_name or environment.get("COMPOSE_PROJECT_NAME")
    if given:
        if project_name_of(given) != given:
            nearest = project_name_of(given)
            hint = f"use {nearest!r}" if nearest else ""
            message = (
                f"{given[:80]!r} is not a project name: use only a-z, 0-9, - and _, "
                "and start with a letter or digit"
            )
            problems.add(None, "name", message, hint)
            return nearest or _FALLBACK_PROJECT_NAME
        return given
    declared, mark = _find_declared_project_name(session)
    if declared and request.interpolate:
        try:
            declared = substitute(declared, environment.get)
        except InterpolationError as error:
            problems.add(mark, ("name",), error.message, error.hint)
            return _FALLBACK_PROJECT_NAME
    name = project_name_of(declared or posixpath.basename(directory.rstrip("/")))
    if not name:
        problems.add(mark, "name", "the project has no name", "set one with --project-name")
        return _FALLBACK_PROJECT_NAME
    return name


def _find_declared_project_name(session: Session) -> tuple[str, Mark | None]:
    project_name, mark = "", None
    for path in session.request.files:
        for document in session.peek_documents(path, None, ""):
            name = document.root.get("name") if isinstance(document.root, Map) else None
            if isinstance(name, str) and name:
                project_name, mark = name, document.root.mark_of("name")
    return project_name, mark


def _apply_profiles(
    session: Session, config: Map, environment: Mapping[str, str]
) -> tuple[list[str], frozenset[str]]:
    """Remove the services that no active profile enables.

    Returns:
        Their names, and the services whose completion they depend on.
    """
    active = set(session.request.profiles)
    if not active:
        active = {profile.strip() for profile in environment.get("COMPOSE_PROFILES", "").split(",")}
    if "*" in active:
        return [], frozenset()
    services: Map = config["services"]
    for name in session.request.services:
        profiles = set((services.get(name) or {}).get("profiles") or ())
        active |= profiles if not profiles & active else set()
    disabled = [
        name
        for name, service in services.items()
        if service.get("profiles") and not active.intersection(service["profiles"])
    ]
    awaited = frozenset(
        other
        for name in disabled
        for other, dependency in (services[name].get("depends_on") or {}).items()
        if dependency.get("condition") == COMPLETED
    )
    for name in disabled:
        services.drop(name)
    return disabled, awaited


def _copy_scale_to_replicas(config: Map) -> None:
    for service in config["services"].values():
        if "scale" in service and "deploy" in service:
            service["deploy"]["replicas"] = service["scale"]


def _read_env_files(
    session: Session, name: str, service: Map, environment: Mapping[str, str]
) -> None:
    """Add the variables of a service's env files; its `environment` wins."""
    files = service.get("env_file")
    if not files:
        return
    inline: Map = service.get("environment") or Map(None)
    variables = {key: value for key, value in inline.items() if value is not None}

    def lookup(variable: str) -> str | None:
        value = environment.get(variable)
        return inline.get(variable) if value is None else value

    marks: dict[str, Mark | None] = {}
    for index, file in enumerate(files):
        path, mark = file["path"], file.mark_of("path")
        where: Keys = ("services", name, "env_file", index)
        if file.get("required") is False and not session.exists(path):
            continue
        added: dict[str, str] = {}
        known = ChainMap(added, variables)
        session.env_file(path, known, lookup, mark, where, file.get("format", ""))
        session.redactor.note_env_file(mark)
        marks |= {key: mark for key, value in added.items() if variables.get(key) != value}
        variables |= added
    merged = Map(inline.mark)
    for key in sorted({*variables, *inline}):
        if key in inline:
            merged.take(key, inline)
        else:
            merged.put(key, variables[key], marks.get(key))
    if merged:
        service.put("environment", merged, service.marks.get("environment"))


def _read_label_files(session: Session, name: str, service: Map) -> None:
    files = service.get("label_file")
    if not files:
        return
    labels: dict[str, str] = {}
    inline: Map = service.get("labels") or Map(None)
    for index, path in enumerate(files):
        added: dict[str, str] = {}
        where: Keys = ("services", name, "label_file", index)
        session.env_file(path, added, labels.get, files.mark_of(index), where)
        labels |= added
    merged = Map(inline.mark)
    for key in sorted({*labels, *inline}):
        if key in inline:
            merged.take(key, inline)
        else:
            merged.put(key, labels[key], service.marks.get("label_file"))
    if merged:
        service.put("labels", merged, service.marks.get("labels"))


def _read_seccomp_profiles(session: Session, config: Map, directory: str) -> dict[Keys, bytes]:
    """Return the files that `security_opt: [seccomp=FILE]` names, skipping missing ones."""
    profiles: dict[Keys, bytes] = {}
    for name, service in config["services"].items():
        for index, option in enumerate(service.get("security_opt") or ()):
            if (path := seccomp_file(option)) is not None:
                content = session.peek(posixpath.join(directory, path), ENV_BYTES_MAX)
                if content is not None:
                    profiles["services", name, "security_opt", index] = content
    return profiles


def _read_configs_and_secrets(session: Session, config: Map) -> dict[Keys, bytes]:
    """Return the contents of configs and secrets, skipping missing or oversized files."""
    contents: dict[Keys, bytes] = {}
    for section in ("configs", "secrets"):
        for name, entry in (config.get(section) or {}).items():
            if entry.get("content"):
                contents[section, name] = str(entry["content"]).encode()
            elif (section, name) in session.contents and "environment" in entry:
                contents[section, name] = session.contents[section, name]
            elif entry.get("file"):
                content = session.peek(entry["file"], ENV_BYTES_MAX)
                if content is not None:
                    contents[section, name] = content
    return contents
