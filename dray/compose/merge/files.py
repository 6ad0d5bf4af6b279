"""Merges several Compose files into one tree, resolving `include` and `extends`.

Later files override earlier ones. Each file is interpolated first, then its `include` and `extends`
are resolved, then the result is validated and its short syntax expanded.

`jobs:`, a draft section of the specification, becomes services. A job accepts every key of a
service. Its schedule trigger becomes `x-dray.schedule`; without a trigger it runs only on request.
"""

from __future__ import annotations

import posixpath
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from dray.compose.canonical.long_syntax import expand_short_syntax, fill_defaults
from dray.compose.checks.references import check_individual_entries
from dray.compose.merge.extends import ServiceFile, resolve_extends
from dray.compose.merge.overlay import (
    deduplicate_lists,
    merge_section_entry,
    merge_trees,
    remove_reset_paths,
)
from dray.compose.merge.paths import make_absolute, resolve_paths
from dray.compose.parse.tree import LoadAborted, MarkedDict, MarkedList, SourceMark, UnreadableFile
from dray.compose.parse.yaml_text import Document
from dray.compose.schema.structure import check_section, check_structure, describe_value
from dray.compose.session import LoadSession
from dray.compose.types import KeyPath
lazy from dray.model import ONLY_BY_HAND

INCLUDE_DEPTH_MAX: Final = 20  # files that include one another in a row
_INCLUDED_SECTIONS: Final = ("services", "volumes", "networks", "secrets", "configs", "models")

_X_DRAY_KEY = "x-dray"


@dataclass(frozen=True, slots=True)
class LoadContext:
    """The directory and environment in which files are read.

    Attributes:
        base_directory: What relative paths are resolved against.
        environment: Values of variables.
        include_chain: Files that are being included, outermost first.
    """

    base_directory: str
    environment: Mapping[str, str]
    include_chain: tuple[str, ...] = ()


@dataclass(slots=True)
class _FileDocument:
    path: str
    scope: LoadContext
    document: Document
    mark: SourceMark = field(init=False)

    def __post_init__(self) -> None:
        self.mark = (self.path, 1, 1)


def load_merged_tree(
    session: LoadSession,
    paths: list[str],
    scope: LoadContext,
    mark: SourceMark | None = None,
    where: KeyPath = (),
) -> MarkedDict:
    """Return the tree of some files, later ones over earlier ones, with absolute paths.

    Args:
        session: Where files are read and problems go.
        scope: What they are read against.
        mark: Where the files are named.
        where: The key that names them.

    Raises:
        LoadAborted: Something is wrong.
    """
    problems = session.problems
    tree = MarkedDict(None)
    for path in paths:
        for document in session.take_documents(path, mark, where):
            tree = _merge_document(session, tree, _FileDocument(path, scope, document))
    mark_unscheduled_jobs_manual(session, tree)
    fill_defaults(tree)
    check_individual_entries(tree, problems)
    problems.prune_rejected(tree)
    resolve_paths(session, tree, scope.base_directory)
    problems.prune_rejected(tree)
    _fill_values_from_environment(session, tree, scope.environment)
    return tree


def _merge_document(session: LoadSession, tree: MarkedDict, file: _FileDocument) -> MarkedDict:
    """Merge one more document into a tree."""
    root, problems = file.document.root, session.problems
    if not isinstance(root, MarkedDict):
        # Text may be an env file that was named by mistake, so it is not quoted.
        found = "a string" if isinstance(root, str) else describe_value(root)
        message = f"must be a mapping, not {found}"
        problems.add(getattr(root, "mark", None) or file.mark, "", message)
        raise LoadAborted
    if tree.mark is None:
        tree.mark = root.mark
    if session.request.interpolate:
        session.interpolate(root, file.scope.environment)
        problems.prune_rejected(root)
    move_jobs_to_services(session, file.document)
    _resolve_includes(session, root, file)
    remove_reset_paths(tree, file.document.reset_paths)
    services = root.get("services")
    if "services" in root and not isinstance(services, MarkedDict):
        check_section(root, "services", problems)
    if isinstance(services, MarkedDict):
        source = ServiceFile(
            file.path, file.scope.base_directory, services, file.document.reset_paths, is_main=True
        )
        resolve_extends(session, source, file.scope.environment)
    problems.prune_rejected(root)
    tree = merge_trees(tree, root, problems)
    problems.prune_rejected(tree)
    deduplicate_lists(tree)
    check_structure(tree, problems)
    problems.prune_rejected(tree)
    tree.drop("version")
    expand_short_syntax(session, tree)
    problems.prune_rejected(tree)
    deduplicate_lists(tree)
    return tree


# ---- include -------------------------------------------------------------------------------------


def _resolve_includes(session: LoadSession, root: MarkedDict, file: _FileDocument) -> None:
    """Load what a document includes and add its entries to the document."""
    if root.get("include") is None:
        root.drop("include")
        return
    if not check_section(root, "include", session.problems):
        _mark_sections_incomplete(session)
        session.problems.prune_rejected(root)
    entries: MarkedList = root.get("include") or MarkedList(None)
    for index, entry in enumerate(entries):
        mark = entries.get_mark(index)
        where: KeyPath = ("include", index)
        try:
            imported = _load_included_project(session, entry, file, mark, where)
        except UnreadableFile:
            _mark_sections_incomplete(session)
            continue
        for section in _INCLUDED_SECTIONS:
            if isinstance(imported.get(section), MarkedDict):
                _import_section(session, imported, root, section, file)
    root.drop("include")


def _mark_sections_incomplete(session: LoadSession) -> None:
    """Note that anything may be defined in a file that cannot be included."""
    for section in _INCLUDED_SECTIONS:
        session.problems.suppress_missing_errors_under((section,))


def _load_included_project(
    session: LoadSession,
    entry: str | MarkedDict,
    file: _FileDocument,
    mark: SourceMark | None,
    where: KeyPath,
) -> MarkedDict:
    scope, home = file.scope, session.home
    details = entry if isinstance(entry, MarkedDict) else MarkedDict(mark)
    paths = _as_list(details.get("path") if isinstance(entry, MarkedDict) else entry)
    paths = [make_absolute(path, scope.base_directory, home) for path in paths]
    if not paths:
        if not session.problems.is_rejected_or_incomplete((*where, "path")):
            session.problems.add(mark, where, "has no path", "add `path:`")
        raise UnreadableFile
    chain = (*scope.include_chain, file.path)
    if paths[0] in chain:
        shown = " -> ".join([*chain[chain.index(paths[0]) :], paths[0]])
        session.problems.add(mark, where, f"files include one another in a cycle: {shown}")
        raise LoadAborted
    if len(chain) > INCLUDE_DEPTH_MAX:
        message = f"files include one another more than {INCLUDE_DEPTH_MAX} deep"
        session.problems.add(mark, where, message)
        raise LoadAborted
    directory = posixpath.dirname(paths[0])
    if details.get("project_directory"):
        directory = make_absolute(details["project_directory"], scope.base_directory, home)
    env_files = [path for path in _as_list(details.get("env_file")) if path != "/dev/null"]
    if "env_file" in details:
        env_paths = [make_absolute(path, scope.base_directory, home) for path in env_files]
    else:
        default = posixpath.join(directory, ".env")
        env_paths = [default] if session.is_file(default) else []
    environment = session.with_env_files(scope.environment, env_paths, mark, where)
    return load_merged_tree(session, paths, LoadContext(directory, environment, chain), mark, where)


def _as_list(value: object) -> list[str]:
    if value is None:
        return []
    return [value] if isinstance(value, str) else list(value)  # type: ignore[call-overload]


def _import_section(
    session: LoadSession, imported: MarkedDict, root: MarkedDict, section: str, file: _FileDocument
) -> None:
    """Add one section of an included project; the including document wins."""
    if root.get(section) is None:
        root.put(section, MarkedDict(imported.get_mark(section)), imported.get_mark(section))
    target = root[section]
    if not isinstance(target, MarkedDict):
        return
    for name in list(imported[section]):
        if name not in target:
            target.copy_entry(name, imported[section])
            continue
        remove_reset_paths(
            imported, [path for path in file.document.reset_paths if path[:2] == (section, name)]
        )
        merged = merge_section_entry(
            imported[section].get(name), target[name], section, name, session.problems
        )
        target[name] = merged


# ---- variables without a value -------------------------------------------------------------------


def _fill_values_from_environment(
    session: LoadSession, tree: MarkedDict, environment: Mapping[str, str]
) -> None:
    """Give `- NAME` entries and configs and secrets from variables their values."""
    for service in (tree.get("services") or {}).values():
        values = service.get("environment")
        if isinstance(values, MarkedList):
            for index, item in enumerate(values):
                if "=" not in item and item in environment:
                    session.charge_size_budget(
                        0, values.get_mark(index), "", len(environment[item])
                    )
                    values[index] = f"{item}={environment[item]}"
    for section in ("configs", "secrets"):
        for name, entry in (tree.get(section) or {}).items():
            variable = entry.get("environment")
            if isinstance(variable, str) and variable in environment:
                session.charge_size_budget(
                    0, entry.mark, (section, name), len(environment[variable])
                )
                session.contents_from_variables[section, name] = environment[variable].encode()


def move_jobs_to_services(session: LoadSession, document: Document) -> None:
    """Move the jobs of a document to its services."""
    root, problems = document.root, session.problems
    if "jobs" not in root:
        return
    if not check_section(root, "jobs", problems):
        problems.prune_rejected(root)
    jobs, services = root.get("jobs"), root.get("services")
    if services is None:
        services = MarkedDict(root.get_mark("jobs"))
        root.put("services", services, root.get_mark("jobs"), root.key_mark("jobs"))
    for name in (
        list(jobs) if isinstance(jobs, MarkedDict) and isinstance(services, MarkedDict) else ()
    ):
        if name in services:
            message = "is also the name of a service"
            problems.add(jobs.key_mark(name), ("jobs", name), message, "rename one of them")
            continue
        services.copy_entry(name, jobs)
        session.job_names.add(name)
        _convert_triggers_to_schedule(session, services[name], name)
    root.drop("jobs")
    document.reset_paths += [
        ("services", *path[1:]) for path in document.reset_paths if path[:1] == ("jobs",)
    ]


def _convert_triggers_to_schedule(session: LoadSession, job: MarkedDict, name: str) -> None:
    triggers = job.get("triggers")
    if isinstance(triggers, MarkedDict):
        if triggers.get("manual") in (False, "false"):
            message = "is not supported: any user who can deploy the project can run it"
            path = ("jobs", name, "triggers", "manual")
            session.problems.add(triggers.get_mark("manual"), path, message, "remove it")
        if triggers.get("schedule"):
            extensions = job.get(_X_DRAY_KEY)
            if extensions is None:
                extensions = MarkedDict(job.get_mark("triggers"))
                job.put(_X_DRAY_KEY, extensions, job.get_mark("triggers"), job.key_mark("triggers"))
            if isinstance(extensions, MarkedDict) and "schedule" in extensions:
                path, mark = ("jobs", name, "triggers", "schedule"), triggers.get_mark("schedule")
                message = "conflicts with x-dray.schedule, which also sets the time"
                session.problems.add(mark, path, message, "remove one of them")
            elif isinstance(extensions, MarkedDict):
                extensions.copy_entry("schedule", triggers)
    job.drop("triggers")


def mark_unscheduled_jobs_manual(session: LoadSession, tree: MarkedDict) -> None:
    """Mark the jobs that have no trigger in any file as manual."""
    services = tree.get("services")
    if not isinstance(services, MarkedDict):
        return
    for name in session.job_names:
        job = services.get(name)
        if not isinstance(job, MarkedDict):
            continue
        extensions = job.get(_X_DRAY_KEY)
        if extensions is None:
            extensions = MarkedDict(job.mark)
            job.put(_X_DRAY_KEY, extensions, job.mark)
        if isinstance(extensions, MarkedDict) and "schedule" not in extensions:
            extensions.put("schedule", ONLY_BY_HAND, job.mark)
