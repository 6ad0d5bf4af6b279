"""Loads, merges and validates Compose files into a canonical config with source positions."""

from __future__ import annotations

import itertools
import posixpath
from collections import ChainMap
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from dray.cluster.notices import NoticeKind
from dray.compose.canonical.contents import find_mounted_entries, read_configs_and_secrets
from dray.compose.canonical.implied import fill_implied_values
from dray.compose.canonical.naming import load_environment, resolve_project_name
from dray.compose.canonical.shape import convert_to_canonical_types
from dray.compose.canonical.short_syntax import seccomp_profile_path
from dray.compose.checks.references import check_project_references, drop_unmeetable_dependencies
from dray.compose.merge.files import LoadContext, load_merged_tree
from dray.compose.parse.dotenv import ENV_FILE_BYTES_MAX
from dray.compose.parse.redaction import Redactor
from dray.compose.parse.tree import (
    LoadAborted,
    MarkedDict,
    MarkedList,
    ProblemCollector,
    SourceMark,
    count_characters,
    count_values,
    mark_at,
)
from dray.compose.schema.near_misses import find_near_misses
from dray.compose.session import FILES_MAX, LoadSession
from dray.compose.types import (
    PROBLEMS_MAX,
    SERVICE_COMPLETED_CONDITION,
    FileSystem,
    KeyPath,
    LoadRequest,
    Position,
    Problem,
    SecretResolver,
)
from dray.compose.variables import find_ignored_variables

# Of the env and label files of all services, each as often as a service names it.
ENV_LINES_MAX: Final = 1_000_000
ENV_TOTAL_BYTES_MAX: Final = 268_435_456


@dataclass(frozen=True, slots=True)
class CanonicalProject:
    """A project's canonical config, and what else loading has found.

    Attributes:
        config: The project in the shape that Docker Compose prints; extensions are kept.
        used_files: Every file that was read.
        contents: Contents of configs and secrets by ("configs" or "secrets", name), from a file, a
            variable or inline; and the seccomp profiles that `security_opt` names.
        disabled_services: Names of services that no active profile enables.
        jobs_awaited_by_disabled: Services whose completion those disabled services depend on.
        environment: The variables that were used, `.env` included.
        warnings: Unset variables and ignored entries.
        local_sources: Bind mount sources that were written relative to this host.
        resolved_secrets: Keys of the secrets that were decrypted, generated or came from a command.
        stand_ins: As in `Loaded`.
        skipped_contents: Entries of inactive profiles that would need a key or a command.
        read_failures: The reason and a hint for each entry whose file exists, but was not read.
        has_encrypted_variables: Whether an env file was encrypted.
        profiles: The profiles that services name, active or not.
        directory: The project directory.
        is_named_by_directory: No flag, variable or `name:` gives the project's name.
    """

    config: dict[str, Any]
    used_files: tuple[str, ...]
    contents: Mapping[KeyPath, bytes]
    disabled_services: tuple[str, ...]
    jobs_awaited_by_disabled: frozenset[str]
    environment: Mapping[str, str]
    warnings: tuple[Problem, ...]
    local_sources: frozenset[str] = frozenset()
    resolved_secrets: frozenset[str] = frozenset()
    stand_ins: Mapping[str, bytes | None] = field(default_factory=dict, repr=False)
    skipped_contents: frozenset[KeyPath] = frozenset()
    has_encrypted_variables: bool = False
    read_failures: Mapping[KeyPath, tuple[str, str]] = field(default_factory=dict)
    profiles: frozenset[str] = frozenset()
    directory: str = ""
    is_named_by_directory: bool = False

    @property
    def environments(self) -> Mapping[str, Mapping[str, str | None]]:
        """Variables that env files add to a service: none, `environment` already has them."""
        return {}

    def position_of(self, path: KeyPath) -> Position | None:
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

    canonical: CanonicalProject | None
    problems: ProblemCollector
    redactor: Redactor = field(default_factory=Redactor)

    def sorted_problems(self) -> tuple[Problem, ...]:
        """Return the problems by position, with confidential values redacted."""
        return self.redactor.redact(self.problems.sorted_by_position())


def read_project(
    request: LoadRequest, files: FileSystem, resolver: SecretResolver | None = None
) -> ReadResult:
    """Load, merge, check and normalise the files of a project.

    Problems in the files are returned together with the valid part of the project, never raised.

    Args:
        request: What to load, and how.
        resolver: Decrypts SOPS files and runs the commands of secrets; None: both are refused.
    """
    session = LoadSession(request, files, resolver)
    try:
        canonical = _build_canonical_config(session)
    except LoadAborted:
        canonical = None
    fallback = session.malformed_env_fallback
    if fallback is not None and fallback.was_env_file_needed:  # other problems may be consequences
        problems = ProblemCollector()
        problems.add(fallback.mark, "", fallback.message)
        return ReadResult(None, problems)
    return ReadResult(canonical, session.problems, session.redactor)


def read_service_names(request: LoadRequest, files: FileSystem) -> set[str] | None:
    """Return the services that the files mention, without loading them; None: that is unknown."""
    session = LoadSession(request, files, None)
    try:
        roots = [
            doc.root for path in request.files for doc in session.peek_documents(path, None, "")
        ]
    except LoadAborted:
        return None
    if not all(isinstance(root, MarkedDict) and "include" not in root for root in roots):
        return None
    sections = (root.get("services") for root in roots)
    return {name for section in sections if isinstance(section, MarkedDict) for name in section}


def _build_canonical_config(session: LoadSession) -> CanonicalProject:
    request, problems = session.request, session.problems
    if not request.files:
        problems.add(None, "", "no Compose file was given", "pass one with -f")
        raise LoadAborted
    directory = request.project_directory or posixpath.dirname(request.files[0])
    environment = load_environment(session, directory)
    session.project_name = environment["COMPOSE_PROJECT_NAME"] = resolve_project_name(
        session, directory, environment
    )
    tree = load_merged_tree(session, list(request.files), LoadContext(directory, environment))
    if not tree and not problems:
        problems.add((request.files[0], 1, 1), "", "is empty", "a Compose file needs `services:`")
    check_expanded_size(session, tree, environment)
    services: Mapping[str, MarkedDict] = tree.get("services") or {}
    has_deploy = any(service.get("deploy") is not None for service in services.values())
    stack_warnings: list[Problem] = []
    if has_deploy and request.interpolate:  # a variable may hold HOST:ADDRESS, or a service's name
        stack_warnings += _drop_hosts_without_address(services)
        stack_warnings += drop_unmeetable_dependencies(tree)
    fill_implied_values(tree, session.project_name, environment)
    tree["name"] = session.project_name
    config = convert_to_canonical_types(tree, problems, keep_templates=not request.interpolate)
    problems.prune_rejected(config)
    ignored_input = _find_ignored_input(session, config, environment)
    mounted = find_mounted_entries(config)
    disabled, awaited = _apply_profiles(session, config, environment)
    inactive = mounted - find_mounted_entries(config) if disabled else set()
    if request.interpolate:
        check_project_references(config, frozenset(disabled), problems)
        problems.prune_rejected(config)
    _copy_scale_to_replicas(config)
    check_env_files_size(session, config)
    unused = _find_unused_services(request, config["services"])
    for name, service in config["services"].items():
        if request.reads_env_files:
            _read_env_files(session, name, service, environment, is_used=name not in unused)
        _read_label_files(session, name, service)
    problems.prune_rejected(config)
    warnings = [
        _unset_variable_warning(name, mark) for name, mark in session.unset_variables.items()
    ]
    warnings += [*session.env_warnings, *session.redactor.redact(stack_warnings), *ignored_input]
    if (fallback := session.malformed_env_fallback) is not None:
        message = f"{fallback.message}; this file is skipped"
        warnings.append(Problem(Position(*fallback.mark), "", message))
    contents = read_configs_and_secrets(session, config, directory, inactive)
    contents |= _read_seccomp_profiles(session, config, directory)
    return CanonicalProject(
        config,
        tuple(session.used_files),
        contents,
        tuple(sorted(disabled)),
        awaited,
        environment,
        tuple(warnings),
        frozenset(session.local_sources),
        frozenset(session.resolved_secrets),
        session.stand_ins,
        frozenset(session.skipped_contents),
        session.has_encrypted_variables,
        session.read_failures,
        frozenset(name for service in services.values() for name in service.get("profiles") or ()),
        directory,
        session.is_named_by_directory,
    )


def _find_ignored_input(
    session: LoadSession, config: MarkedDict, environment: Mapping[str, str]
) -> list[Problem]:
    """Return warnings about files, extensions and `COMPOSE_*` variables that have no effect."""
    request = session.request
    used = session.used_variables | request.applied_variables
    for service in config["services"].values():
        used.update(
            service.get("environment") or (), (service.get("build") or {}).get("args") or ()
        )
    return [
        *request.warnings,
        *itertools.islice(find_near_misses(config, session.anchored_keys), PROBLEMS_MAX),
        *(find_ignored_variables(environment, used) if request.interpolate else ()),
    ]


def _drop_hosts_without_address(services: Mapping[str, MarkedDict]) -> Iterator[Problem]:
    """Drop `extra_hosts` entries without an address, as Swarm does; yield a warning for each."""
    for name, service in services.items():
        hosts = service.get("extra_hosts")
        if isinstance(hosts, MarkedList):
            kept = MarkedList(hosts.mark)
            for index, item in enumerate(hosts):
                mark = hosts.get_mark(index)
                if "=" in item or ":" in item:
                    kept.add(item, mark)
                    continue
                where = f"services.{name}.extra_hosts[{index}]"
                message = f"{item!r} has no address, and is ignored"
                yield Problem(
                    Position(*mark) if mark else None, where, message, "write HOST:ADDRESS"
                )
            service["extra_hosts"] = kept


def _unset_variable_warning(name: str, mark: SourceMark | None) -> Problem:
    position = Position(*mark) if mark else None
    return Problem(
        position,
        name,
        "is not set: an empty string is used",
        "set it, or write $$ for a dollar sign",
        NoticeKind.UNSET_VARIABLE,
    )


def _apply_profiles(
    session: LoadSession, config: MarkedDict, environment: Mapping[str, str]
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
    services: MarkedDict = config["services"]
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
        if dependency.get("condition") == SERVICE_COMPLETED_CONDITION
    )
    for name in disabled:
        services.drop(name)
    return disabled, awaited


def _copy_scale_to_replicas(config: MarkedDict) -> None:
    for service in config["services"].values():
        if "scale" in service and "deploy" in service:
            service["deploy"]["replicas"] = service["scale"]


def _find_unused_services(request: LoadRequest, services: MarkedDict) -> set[str]:
    """Return the services that a partial request neither names nor depends on."""
    unused, pending = set(services), list(request.services)
    if not (request.is_partial and pending and unused.issuperset(pending)):
        return set()
    for name in pending:
        if name in unused:
            unused.remove(name)
            pending.extend(services[name].get("depends_on") or ())
    # The conversion adds dependencies for references such as `network_mode: container:NAME`.
    keys = ("network_mode", "ipc", "pid", "volumes_from")
    references = [services[name].get(key) for name in services.keys() - unused for key in keys]
    return set() if "container:" in repr(references) else unused


def _read_env_files(
    session: LoadSession,
    name: str,
    service: MarkedDict,
    environment: Mapping[str, str],
    *,
    is_used: bool,
) -> None:
    """Add the variables of a service's env files; its `environment` wins."""
    files = service.get("env_file")
    if not files:
        return
    inline: MarkedDict = service.get("environment") or MarkedDict(None)
    variables = {key: value for key, value in inline.items() if value is not None}

    def lookup(variable: str) -> str | None:
        value = environment.get(variable)
        return inline.get(variable) if value is None else value

    marks: dict[str, SourceMark | None] = {}
    for index, file in enumerate(files):
        path, mark = file["path"], file.get_mark("path")
        where: KeyPath = ("services", name, "env_file", index)
        if (file.get("required") is False or not is_used) and not session.exists(path):
            continue
        added: dict[str, str] = {}
        known = ChainMap(added, variables)
        session.load_env_file(path, known, lookup, mark, where, file.get("format", ""))
        session.redactor.record_env_file_position(mark)
        marks |= {key: mark for key, value in added.items() if variables.get(key) != value}
        variables |= added
    merged = MarkedDict(inline.mark)
    for key in sorted({*variables, *inline}):
        if key in inline:
            merged.copy_entry(key, inline)
        else:
            merged.put(key, variables[key], marks.get(key))
    if merged:
        service.put("environment", merged, service.marks.get("environment"))


def _read_label_files(session: LoadSession, name: str, service: MarkedDict) -> None:
    files = service.get("label_file")
    if not files:
        return
    labels: dict[str, str] = {}
    inline: MarkedDict = service.get("labels") or MarkedDict(None)
    for index, path in enumerate(files):
        added: dict[str, str] = {}
        where: KeyPath = ("services", name, "label_file", index)
        session.load_env_file(path, added, labels.get, files.get_mark(index), where)
        labels |= added
    merged = MarkedDict(inline.mark)
    for key in sorted({*labels, *inline}):
        if key in inline:
            merged.copy_entry(key, inline)
        else:
            merged.put(key, labels[key], service.marks.get("label_file"))
    if merged:
        service.put("labels", merged, service.marks.get("labels"))


def _read_seccomp_profiles(
    session: LoadSession, config: MarkedDict, directory: str
) -> dict[KeyPath, bytes]:
    """Return the files that `security_opt: [seccomp=FILE]` names, skipping missing ones."""
    profiles: dict[KeyPath, bytes] = {}
    for name, service in config["services"].items():
        for index, option in enumerate(service.get("security_opt") or ()):
            if (path := seccomp_profile_path(option)) is not None:
                where = ("services", name, "security_opt", index)
                full_path = posixpath.join(directory, path)
                content = session.read_optional(full_path, ENV_FILE_BYTES_MAX, where)
                if content is not None:
                    profiles[where] = content
    return profiles


def check_expanded_size(
    session: LoadSession, tree: MarkedDict, environment: Mapping[str, str]
) -> None:
    """Charge the size budget for inherited variables and for the services that `pre_start` adds.

    Raises:
        LoadAborted: They make the project too large.
    """
    for name, service in (tree.get("services") or {}).items():
        path, mark = ("services", name), service.mark
        for values in (service.get("environment"), (service.get("build") or {}).get("args")):
            named = (
                key
                for key in values or ()
                if not isinstance(values, MarkedDict) or values[key] is None
            )
            length = sum(len(environment.get(key, "")) for key in named if "=" not in key)
            session.charge_size_budget(0, mark, path, length)
        if steps := service.get("pre_start"):
            values, length = (
                count_values(service) - count_values(steps),
                count_characters(service) - count_characters(steps),
            )
            session.charge_size_budget(
                len(steps) * values, mark, (*path, "pre_start"), len(steps) * length
            )


def check_env_files_size(session: LoadSession, config: MarkedDict) -> None:
    """Count the env and label files of all services, without parsing them.

    Raises:
        LoadAborted: They make the project too large.
    """
    sizes: dict[str, tuple[int, int]] = {}
    lines = size_bytes = 0
    for name, service in config["services"].items():
        paths = [file["path"] for file in service.get("env_file") or ()]
        copies = 1 + len(service.get("pre_start") or ())
        for path in (*paths, *(service.get("label_file") or ())):
            if path not in sizes:
                if len(sizes) >= FILES_MAX:
                    return  # reading them is refused
                sizes[path] = session.count_lines_and_bytes(path, ENV_FILE_BYTES_MAX)
            lines += copies * sizes[path][0]
            size_bytes += copies * sizes[path][1]
        if lines > ENV_LINES_MAX or size_bytes > ENV_TOTAL_BYTES_MAX:
            message = (
                f"the env and label files of all services have more than {ENV_LINES_MAX:,} lines "
                f"or {ENV_TOTAL_BYTES_MAX:,} bytes"
            )
            hint = "split the project, or give each service only the variables that it needs"
            session.problems.add(service.mark, ("services", name), message, hint)
            raise LoadAborted
